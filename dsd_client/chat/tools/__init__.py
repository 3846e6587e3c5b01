"""Tool calling: call formats, their grammars, and the parsers of generated calls."""
