"""Imports the plug-ins that the command line of `bench` names as MODULE:NAME. No setting, request or peer reaches this."""

import importlib
import os
import re
import sys
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from dsd_client.cli.bench.modes import Mode
from dsd_client.swarm.conversation_options import ConversationOptions
from dsd_client.swarm.plugins.checks import call_plugin, require_plugin
from dsd_core.errors import PluginFailed, UsageError

_REFERENCE = re.compile(r"(\w+(?:\.\w+)*):(\w+)")


@dataclass(frozen=True, slots=True)
class Plugin:
    reference: str
    """The plug-in's MODULE:NAME."""
    value: Any


@dataclass(frozen=True, slots=True)
class Plugins:
    """The user's own rules of acceptance, signal of importance and drafter."""

    rules: Sequence[Plugin] = ()
    importance: Plugin | None = None
    drafter: Plugin | None = None

    @classmethod
    def load(cls, rules: Sequence[str], importance: str | None, drafter: str | None) -> "Plugins":
        """Import each reference. Raises UsageError if one names no plug-in, and PluginFailed if its code raises."""
        return cls(
            [_load("--rule", rule) for rule in dict.fromkeys(rules)],
            None if importance is None else _load("--importance", importance),
            None if drafter is None else _load("--own-drafter", drafter, "guess"),
        )

    def variants(self, mode: Mode) -> list[Mode]:
        """Return `mode` with each rule. A signal without a rule is tried with adaptive acceptance."""
        signal: ConversationOptions = {"importance": self.importance.value} if self.importance else {}
        if self.importance and not self.rules:
            return [mode.variant(self.importance.reference, {"acceptance": "adaptive", **signal})]
        return [mode.variant(rule.reference, {"acceptance": rule.value, **signal}) for rule in self.rules]

    def as_json(self) -> dict[str, Any]:
        return {
            "rules": [rule.reference for rule in self.rules],
            "importance": self.importance and self.importance.reference,
            "drafter": self.drafter and self.drafter.reference,
        }


@contextmanager
def showing_tracebacks() -> Iterator[None]:
    """Print the traceback of a plug-in that fails, which its author needs. A command otherwise ends with only one line."""
    try:
        yield
    except PluginFailed as failure:
        if failure.__cause__ is not None:
            traceback.print_exception(failure.__cause__)
        raise


def _load(flag: str, reference: str, method: str = "__call__") -> Plugin:
    """Return the object that `reference` names, or an instance of it if it is a class."""
    parts = _REFERENCE.fullmatch(reference)
    if parts is None:
        raise UsageError(f"{flag} {reference!r} is not MODULE:NAME", "for the function rule in ideas.py, write ideas:rule")
    module_name, name = parts.groups()
    if os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())  # Last, so that a file here cannot replace a module that DSD imports later.
    module = call_plugin(f"the module {module_name}", _import, module_name)
    if module is None:
        raise UsageError(f"there is no module {module_name} for {flag}", "run this in its directory, or set PYTHONPATH")
    if not hasattr(module, name):
        place = getattr(module, "__file__", None) or "Python itself"
        remedy = f"correct {flag}, or rename your file if that is another module"
        raise UsageError(f"the module {module_name}, from {place}, has no {name}", remedy)
    value = getattr(module, name)
    if isinstance(value, type):
        value = call_plugin(f"{reference}()", value)
    require_plugin(f"{flag} {reference}", value, method)
    return Plugin(reference, value)


def _import(name: str) -> object | None:
    """Return a module, or None if it does not exist. An import that fails inside it raises."""
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if f"{name}.".startswith(f"{error.name}."):
            return None
        raise
