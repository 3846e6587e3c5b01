"""Tool calling: the grammars that constrain a call, and the parsers of generated calls.

Start at `parser.py`, which splits a streamed completion into content and calls. `arguments.py` converts each family's argument
syntax to JSON. `grammar.py` makes a call match its tool's schema by constrained decoding. `functions.py` turns Python functions
into tools, and `results.py` their results into text. `system_prompt.py` describes tools to a model whose template does not.
`dsd_engine/chat/tool_formats.py` detects a model's format.
"""
