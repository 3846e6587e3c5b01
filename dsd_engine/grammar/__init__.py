"""Constrained decoding with llguidance: compiles JSON schemas to grammars, and computes the tokens allowed next.

Start at `schema.py`, which gives the grammar of a structured output. `normalize.py` simplifies a schema, and `json_syntax.py`
compiles it to Lark rules. `matcher.py` computes the allowed tokens at any point of a token tree. `harmless.py` checks an
untrusted grammar before it is compiled. The grammars of tool calls are in `dsd_client/chat/tools/`.
"""

from llguidance import __version__ as RELEASE

__all__ = ["RELEASE"]
