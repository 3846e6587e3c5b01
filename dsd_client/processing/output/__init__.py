"""Parses a streamed completion into reasoning, content and tool calls.

Start at `output_parser.py`. `output_format.py` says which syntax a model writes, and `output_structure.py` validates structured
output. The formats themselves are detected in `dsd_engine/chat/`.
"""
