"""Prints the public API of the importable DSD, of any release, with one line for each thing that a program may rely on.

`f(x)` is a keyword, `f(x@1)` a position, and `f(+x)` a required argument. With `--docstrings` it prints the names that
the docstrings of the exports quote, since docs/PYTHON.md promises those too.
"""

import inspect
import re
import sys
import typing
from enum import Enum

import dsd_client
from dsd_core import errors


def returned_by(function):
    """Return the class of the items that a call returns or yields."""
    return typing.get_args(typing.get_type_hints(function)["return"])[0]


def members(name, owner):
    for base in owner.__mro__:
        if base.__module__.startswith("dsd_"):
            for member in (*vars(base), *inspect.get_annotations(base)):
                if not member.startswith("_"):
                    yield from callable_or_value(f"{name}.{member}", getattr(owner, member, None))


def callable_or_value(name, value):
    yield f"{name} = {value.value}" if isinstance(value, Enum) else name
    if not (inspect.isfunction(value) or inspect.ismethod(value)):
        return
    for position, parameter in enumerate(inspect.signature(value).parameters.values()):
        if typing.get_origin(parameter.annotation) is typing.Unpack:
            yield from (f"{name}({option})" for option in typing.get_args(parameter.annotation)[0].__annotations__)
        elif parameter.name != "self" and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            yield f"{name}({parameter.name})"
            if parameter.kind is not parameter.KEYWORD_ONLY:
                yield f"{name}({parameter.name}@{position})"
            if parameter.default is parameter.empty:
                yield f"{name}(+{parameter.name})"


def public_api():
    offered = {name: getattr(dsd_client, name) for name in {*dsd_client.__all__, *getattr(dsd_client, "_HOMES", ())}}
    for name, kind in vars(errors).items():
        if isinstance(kind, type) and issubclass(kind, errors.DsdError):
            offered[f"errors.{name}"] = kind
            yield f"errors.{name}.exit_code = {kind.exit_code}"
    for name, value in offered.items():
        yield from callable_or_value(name, value.__init__ if isinstance(value, type) else value)
        if isinstance(value, type):
            yield from members(name, value)
            for call in {"conversation", "peers"} & vars(value).keys():
                yield from members(f"{name}.{call}.result", returned_by(getattr(value, call)))


def names_in_docstrings():
    """Return the words that `help()` shows in backticks for the exported classes and their members."""
    classes = [value for name in dsd_client.__all__ if isinstance(value := getattr(dsd_client, name), type)]
    described = [*classes, *(member for kind in classes for name, member in vars(kind).items() if not name.startswith("_"))]
    quoted = re.findall(r"`([^`]+)`", " ".join(each.__doc__ or "" for each in described))
    return sorted(set(re.findall(r"\w+", " ".join(quoted))))


if __name__ == "__main__":
    print(*(names_in_docstrings() if "--docstrings" in sys.argv else public_api()), sep="\n")
