"""Tool definitions: the grammars that constrain a call, and Python functions as tools.

Start at `grammar.py`, which makes a call match its tool's schema by constrained decoding. `functions.py` turns Python functions
into tools, and `results.py` their results into text. `system_prompt.py` describes tools to a model whose template does not.
Generated calls are parsed in `dsd_client/processing/output/tool_calls/`.
"""
