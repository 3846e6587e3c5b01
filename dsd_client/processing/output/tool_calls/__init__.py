"""The parsers of generated tool calls.

Start at `parser.py`, which splits a streamed completion into content and calls. `arguments.py` converts each family's argument
syntax to JSON. `dsd_engine/chat/tool_formats.py` detects a model's format.
"""
