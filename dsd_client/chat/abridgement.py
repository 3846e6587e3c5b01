"""Shortens a long chat to one step of each form, so that trying its template does not cost a second full rendering.

A step is an assistant's message with all that follows until the next. An agent's history repeats a few forms hundreds of times.
"""

import re
from collections.abc import Hashable, Iterator, Sequence
from itertools import pairwise

from dsd_client.chat.normalisation import Message

LATEST_STEPS = 2
"""The steps at the end that always stay, since templates treat the latest question and answer specially."""
END_CHARACTERS = 64
PLAIN_TEXT = re.compile(r"[A-Za-z0-9_]+(?: [A-Za-z0-9_]+)*")
"""Text that survives `trim` and `tojson`."""


class Abridgement:
    """The `messages` that represent a chat, and a test that a prompt also has the others."""

    def __init__(self, messages: Sequence[Message]) -> None:
        steps = _steps(messages)
        self.messages: list[Message] = []
        self._omitted: list[Sequence[Message]] = []
        forms = set()
        for index, step in enumerate(steps):
            form = _form(step)
            if form in forms and index < len(steps) - LATEST_STEPS:
                self._omitted.append(step)
            else:
                self.messages += step
            forms.add(form)

    def is_rest_in(self, prompt: str) -> bool:
        """Return whether the omitted steps appear in order, which they do not if a template keeps only the latest turns."""
        start = 0
        for step in self._omitted:
            places = [prompt.find(text, start) for text in _traces(step)]
            if -1 in places:
                return False
            start = max(places, default=start - 1) + 1
        return True


def _steps(messages: Sequence[Message]) -> list[Sequence[Message]]:
    """Split a chat before each assistant's message, but not between a call and its result, which alone would need repairs."""
    starts, called_at = [0], dict[str | None, int]()
    for index, message in enumerate(messages):
        if message["role"] == "assistant":
            starts.append(index)
            called_at |= {call.get("id"): index for call in message.get("tool_calls") or ()}
        elif message["role"] == "tool":
            while starts[-1] > called_at.get(message.get("tool_call_id"), index):
                starts.pop()
    return [messages[start:stop] for start, stop in pairwise([*starts, len(messages)])]


def _form(step: Sequence[Message]) -> Hashable:
    """Return all about a step that a repair could change: roles, blank fields, and the shape and order of call ids."""
    ids = [call.get("id") or "" for message in step for call in message.get("tool_calls") or ()]
    form: list[Hashable] = [(len(each), each.isalnum()) for each in ids]
    for message in step:
        answered = message.get("tool_call_id")
        form.append(len(message.get("tool_calls") or ()))
        form += message["role"], ids.index(answered) if answered in ids else len(answered or "") + len(ids)
        form += [(name, not value or (isinstance(value, str) and value.isspace())) for name, value in message.items()]
    return tuple(form)


def _traces(step: Sequence[Message]) -> Iterator[str]:
    """Yield the name of each call, and some words from the end of each other message."""
    for message in step:
        if calls := message.get("tool_calls"):
            yield from (call["function"]["name"] for call in calls)
        elif end := (message.get("content") or "")[-END_CHARACTERS:].strip():
            yield max(PLAIN_TEXT.findall(end), key=len, default=end)
