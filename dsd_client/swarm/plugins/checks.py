"""Wraps each kind of plug-in, so that a session sees either a valid result or PluginFailed."""

import inspect
import threading
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from numbers import Integral, Real
from typing import Any

import numpy as np

from dsd_core.errors import PluginFailed, UsageError
from dsd_core.speculation.acceptance.protocols import AcceptanceRule, ImportanceSignal, VerifiedDraft
from dsd_core.speculation.drafting.contexts import Candidates, Contexts, Drafter
from dsd_core.speculation.events import DraftedToken
from dsd_core.speculation.ids import TokenId
from dsd_core.system.caller_errors import MAX_DETAIL_CHARACTERS


def plugin_name(plugin: object) -> str:
    """Return the name of a function, or of an object's class."""
    return plugin.__name__ if inspect.isroutine(plugin) else type(plugin).__name__


def require_plugin(argument: str, plugin: object, method: str = "__call__") -> None:
    """Raise UsageError unless `plugin` is an object whose `method` is a plain function."""
    if isinstance(plugin, type):
        raise UsageError(f"{argument} is the class {plugin.__name__}", "pass an instance of it")
    function = getattr(plugin, method, None)
    if not callable(function):
        raise UsageError(f"{argument} is of type {type(plugin).__name__}", f"it must have a method {method}")
    if inspect.iscoroutinefunction(plugin) or inspect.iscoroutinefunction(function):
        raise UsageError(f"{argument} is async", "write a plain function, which gets a thread of its own")


def call_plugin(subject: str, function: Callable[..., object], *arguments: object) -> Any:
    """Return the result of a plug-in's function. Its exception becomes the `__cause__` of a PluginFailed."""
    try:
        return function(*arguments)
    except BaseException as error:  # A SystemExit would end the event loop, and a DsdError could blame a node.
        if isinstance(error, KeyboardInterrupt) and threading.current_thread() is threading.main_thread():
            raise  # The user has pressed Ctrl-C while `bench` imports the plug-in.
        detail = traceback.format_exception_only(error)[0].partition("\n")[0][:MAX_DETAIL_CHARACTERS]
        raise PluginFailed(f"{subject} raised {detail}", "see its traceback, which is this error's __cause__") from error


@dataclass(frozen=True, slots=True)
class CheckedRule:
    rule: AcceptanceRule

    def __call__(self, draft: VerifiedDraft, importance: float, /) -> bool:
        subject = f"the acceptance rule {plugin_name(self.rule)}"
        returned = call_plugin(subject, self.rule, draft, importance)
        if not isinstance(returned, bool | np.bool_):
            raise PluginFailed(f"{subject} returned {_shown(returned)}", "it must return True or False")
        return bool(returned)


@dataclass(frozen=True, slots=True)
class CheckedSignal:
    signal: ImportanceSignal

    def __call__(self, draft: VerifiedDraft, /) -> float:
        subject = f"the importance signal {plugin_name(self.signal)}"
        returned = call_plugin(subject, self.signal, draft)
        if not _is_probability(returned):
            raise PluginFailed(f"{subject} returned {_shown(returned)}", "it must return a number from 0 to 1")
        return float(returned)


class CheckedDrafter:
    """One session's `Guesser` over a program's drafter. Candidates beyond `count` are left out."""

    def __init__(self, drafter: Drafter, vocab_size: int) -> None:
        self._drafter = drafter
        self._vocab_size = vocab_size
        self._subject = f"the drafter {plugin_name(drafter)}"

    def guess(self, contexts: Contexts, count: int) -> tuple[Candidates, ...]:
        returned = call_plugin(self._subject, self._drafter.guess, contexts, count)
        guesses = self._listed(returned)
        if len(guesses) != len(contexts.tails):
            cause = f"{self._subject} returned {len(guesses)} lists for {len(contexts.tails)} contexts"
            raise PluginFailed(cause, "it must return one for each of contexts.tails, even if that is empty")
        return tuple(tuple(map(self._checked, self._listed(guess)[:count])) for guess in guesses)

    def close(self) -> None:
        """Leave the drafter open, since it belongs to the program."""

    def _listed(self, returned: object) -> Sequence[object]:
        if not isinstance(returned, list | tuple):
            remedy = "it must return a list that holds a list of DraftedToken for each context"
            raise PluginFailed(f"{self._subject} returned {_shown(returned)} in place of a list", remedy)
        return returned

    def _checked(self, drafted: object) -> DraftedToken:
        if not isinstance(drafted, DraftedToken):
            raise PluginFailed(f"{self._subject} returned {_shown(drafted)} as a draft", "it must be a DraftedToken")
        token: Any = drafted.token
        if isinstance(token, bool) or not isinstance(token, Integral) or not 0 <= int(token) < self._vocab_size:
            remedy = f"it must be an id of the target's vocabulary, from 0 to {self._vocab_size - 1}"
            raise PluginFailed(f"{self._subject} returned {_shown(token)} as a token", remedy)
        if not _is_probability(drafted.confidence):
            cause = f"{self._subject} returned {_shown(drafted.confidence)} as a confidence"
            raise PluginFailed(cause, "it must be a number from 0 to 1")
        return DraftedToken(TokenId(int(token)), float(drafted.confidence))


def _is_probability(value: Any) -> bool:
    """Test whether `value` is a number in [0, 1]. NaN is not."""
    return isinstance(value, Real) and not value < 0 and bool(value <= 1)


def _shown(value: object) -> str:
    """Describe an invalid result. Only a number is quoted, since anything else may hold a user's text."""
    return str(value) if value is None or isinstance(value, Real) else f"a value of type {type(value).__name__}"
