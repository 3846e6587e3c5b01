"""Constrained decoding with llguidance: compiles JSON schemas to grammars, and computes the tokens allowed next."""

from llguidance import __version__ as RELEASE

__all__ = ["RELEASE"]
