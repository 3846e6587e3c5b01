"""Finds the functions of llama.cpp that DSD calls, in the tables of signatures that its modules declare."""

import ast
import importlib
import re
from functools import cache
from pathlib import Path

from dsd_engine import llama_cpp

FUNCTION_NAME = re.compile(r"(llama|ggml|gguf|mtmd)_\w+")
SINCE_1_0 = ("llama_set_embeddings_layer_inp",)
"""DSD does without these on earlier releases."""


@cache
def called_functions() -> dict[str, int]:
    """Return the number of arguments that DSD passes to each function."""
    package, found = Path(llama_cpp.__file__).parent, {}
    for file in sorted(package.rglob("*.py")):
        module = ".".join([llama_cpp.__name__, *file.relative_to(package).with_suffix("").parts])
        tables = (node for node in ast.walk(ast.parse(file.read_text("utf-8"))) if isinstance(node, ast.Dict))
        for key, signature in (entry for table in tables for entry in zip(table.keys, table.values, strict=True)):
            if isinstance(signature, ast.Tuple) and FUNCTION_NAME.fullmatch(name := _value_of(key, module)):
                found[name] = sum(map(_count_of, signature.elts)) - 1  # The first is the result's type.
    return found


def _count_of(types: ast.expr) -> int:
    """Return how many types an element of a signature stands for. It is a single one, or repeats some, as in `*[P] * 2`."""
    match types:
        case ast.Starred(ast.BinOp(ast.List(repeated), ast.Mult(), ast.Constant(times))):
            return len(repeated) * times
    return 1


def _value_of(key: ast.expr | None, module: str) -> str:
    """Return a key that is a literal or a module's constant as text, and "" for any other."""
    if isinstance(key, ast.Name) and key.id.isupper():
        return str(getattr(importlib.import_module(module), key.id))
    return str(key.value) if isinstance(key, ast.Constant) else ""
