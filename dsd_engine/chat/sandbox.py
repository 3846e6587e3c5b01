"""Chat template rendering that matches transformers without importing it.

A template ships with the model file and is untrusted code, so it runs in jinja2's sandbox.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import deepcopy
from datetime import datetime
from functools import lru_cache
from traceback import walk_tb
from types import BuiltinMethodType
from typing import Any, NoReturn

from jinja2 import Template, TemplateError, TemplateSyntaxError, nodes
from jinja2.exceptions import SecurityError
from jinja2.ext import Extension, loopcontrols
from jinja2.parser import Parser
from jinja2.runtime import LoopContext
from jinja2.sandbox import MAX_RANGE, ImmutableSandboxedEnvironment
from jinja2.utils import Namespace

from dsd_core.errors import ErrorText, UnsupportedModel, UsageError

Message = Mapping[str, Any]


def render(
    template: str,
    messages: Sequence[Message],
    *,
    tools: Sequence[Mapping[str, Any]] | None = None,
    documents: Sequence[Mapping[str, Any]] | None = None,
    add_generation_prompt: bool = False,
    names_line: bool = False,
    **variables: Any,
) -> str:
    """Render a conversation as prompt text. `variables` supplies `bos_token` and other template variables.

    Raises UsageError if the template rejects the messages, and UnsupportedModel if it does not compile. With `names_line`,
    both are a UsageError for the template's author.
    """
    if not messages:
        raise UsageError("there are no messages", "write one")
    compiled = None if names_line else _compiled(template)
    try:
        # The template may change lists and messages, so it gets copies.
        return (compiled or _environment().from_string(template)).render(
            messages=[AssignableMessage(_copied(_normalise_message(message))) for message in messages],
            add_generation_prompt=add_generation_prompt,
            **_copied({"tools": tools, "documents": documents, **variables}),
        )
    except Exception as error:  # A template may raise anything, such as TypeError when it adds a string to a list.
        if names_line:  # jinja2 adds the template's lines to the traceback.
            lines = [line for frame, line in walk_tb(error.__traceback__) if frame.f_code.co_filename == "<template>"]
            line = error.lineno if isinstance(error, TemplateSyntaxError) else lines[-1] if lines else None
            raise UsageError(f"{f'line {line}: ' if line else ''}{_one_line(error)}") from error
        raise UsageError(f"the model's chat template does not allow these messages: {_one_line(error)}") from error


def _copied(value: Any) -> Any:
    """Return a deep copy. For JSON values this is several times as fast as `deepcopy`."""
    if type(value) is dict:
        return {name: item if type(item) is str else _copied(item) for name, item in value.items()}
    return list(map(_copied, value)) if type(value) is list else deepcopy(value)


@lru_cache(maxsize=8)
def _compiled(template: str) -> Template:
    try:
        return _environment().from_string(template)
    except (TemplateSyntaxError, SyntaxError, RecursionError) as error:  # SyntaxError: a `break` outside a loop
        reason = f"line {error.lineno}: {error.message}" if isinstance(error, TemplateSyntaxError) else error
        message = ErrorText(f"the model's chat template cannot be read ({_one_line(reason)})", "take another file of the model")
        raise UnsupportedModel(message) from error


def _environment() -> ImmutableSandboxedEnvironment:
    environment = Sandbox(trim_blocks=True, lstrip_blocks=True, extensions=[GenerationTag, loopcontrols])
    environment.filters["tojson"] = _to_json
    environment.globals["raise_exception"] = _raise_exception
    environment.globals["strftime_now"] = _strftime_now
    environment.globals["dict"] = _make_dict
    environment.globals["namespace"] = PlainNamespace
    return environment


class Sandbox(ImmutableSandboxedEnvironment):
    """A jinja2 sandbox that also allows list `append` and `pop`, which templates written for llama.cpp use (Kimi K2)."""

    def getattr(self, obj: Any, attribute: str) -> Any:
        """Look up `message.role` and the like without the AttributeError that jinja2 raises and catches for each."""
        if isinstance(obj, dict) and not hasattr(obj, attribute) and attribute in obj:
            return obj[attribute]
        return super().getattr(obj, attribute)

    def is_safe_attribute(self, obj: Any, attr: str, value: Any) -> bool:
        if type(obj) is list and attr in ("append", "pop"):
            return len(obj) < MAX_RANGE
        if type(obj) in (str, LoopContext, PlainNamespace):  # None of jinja2's slow tests of types applies to these.
            return not attr.startswith("_")
        return super().is_safe_attribute(obj, attr, value)

    def is_safe_callable(self, obj: Any) -> bool:
        """Check a callable as Jinja does, and bound a list whose `append` a template has kept in a variable."""
        owner = obj.__self__ if isinstance(obj, BuiltinMethodType) else None
        return not (type(owner) is list and len(owner) >= MAX_RANGE) and super().is_safe_callable(obj)


class AssignableMessage(dict[str, Any], Namespace):
    """A dictionary that takes `{% set message.content = ... %}` as in llama.cpp. jinja2 allows that only for a Namespace."""

    __getattribute__ = object.__getattribute__


class GenerationTag(Extension):
    """Support for `{% generation %}`, which marks assistant text for training and does not change the output."""

    tags = {"generation"}  # noqa: RUF012

    def parse(self, parser: Parser) -> nodes.Node:
        line = next(parser.stream).lineno
        body = parser.parse_statements(("name:endgeneration",), drop_needle=True)
        return nodes.Scope(body, lineno=line)  # As in transformers, variables set in the block are local to it.


class PlainNamespace(Namespace):
    """A jinja2 Namespace that rejects names starting with an underscore, which could escape the sandbox."""

    def __init__(*args: Any, **attributes: Any) -> None:  # so that `namespace(self=...)` is an attribute like any other
        self, *given = args
        attributes = dict(*given, **attributes)
        _refuse_private(attributes)
        Namespace.__init__(self, attributes)

    def __setitem__(self, name: str, value: Any) -> None:
        _refuse_private([name])
        super().__setitem__(name, value)


def _refuse_private(names: Iterable[str]) -> None:
    private = [name for name in names if str(name).startswith("_")]
    if private:
        raise SecurityError(f"a template may not set {private[0]!r}")


def _make_dict(*args: Any, **items: Any) -> dict[Any, Any]:
    """Build a dictionary for a template without exposing the attributes of the `dict` type."""
    return dict(*args, **items)


def _to_json(
    value: Any,
    ensure_ascii: bool = False,
    indent: int | None = None,
    separators: tuple[str, str] | None = None,
    sort_keys: bool = False,
) -> str:
    """Serialise a value as JSON without escaping `<` and `&`, unlike jinja2's `tojson` filter."""
    if isinstance(value, Iterator):  # the result of `map` or `select`
        value = list(value)
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys)


def _raise_exception(message: str) -> NoReturn:
    raise TemplateError(message)


def _strftime_now(form: str) -> str:
    return datetime.now().strftime(form)


REASONING = ("reasoning_content", "thinking", "reasoning")
"""The message keys that may hold reasoning. Templates read one of the first two."""


def _normalise_message(message: Message) -> dict[str, Any]:
    """Drop a message's None values, which many templates would print, and copy its reasoning to the keys that they read."""
    fields = {name: value for name, value in message.items() if value is not None}
    reasoning = next((fields[name] for name in REASONING if name in fields), None)
    if reasoning is None:
        return fields
    return {"thinking": reasoning, **fields, "reasoning_content": reasoning}


def _one_line(error: object) -> str:
    return " ".join(str(error).split())
