"""Finds where a chat's messages can be cut, and estimates their length, without rendering them."""

import json
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import accumulate, islice
from typing import Any

MESSAGE_TOKENS, MESSAGE_CHARACTERS = 5, 16
"""The approximate number of tokens of a message's tags, and the characters of text that take as many."""
SUSPECT_CHARACTERS_PER_TOKEN = 8
"""Messages with more characters than this per token of context are unlikely to fit. Prose has about four."""
MANY_MESSAGES = 512
"""The count from which a template's quadratic time makes a closer estimate worth a call to the tokenizer."""
SAMPLE_MESSAGES, SAMPLE_CHARACTERS = 64, 256
SUSPECT_CONTEXTS = 1.4
"""The closer estimate aims at so many context lengths: a little more than those from which a prompt is refused early."""
TAIL_GROWTH, TAIL_STEPS = 4, 8
"""Each end of a chat is so many times the last, and its length is rounded up by at most one part in so many."""

Message = dict[str, Any]


class Turns:
    """The places at which a shortened chat may start. Only messages before `end`, if that is given, may be dropped."""

    def __init__(self, messages: Sequence[Message], end: int | None = None) -> None:
        self._messages = messages
        roles = [message["role"] for message in messages[:end]]
        last_user = self._last_user = max((index for index, role in enumerate(roles) if role == "user"), default=-1)
        starts = [index for index, role in enumerate(roles) if role == "user" or (role == "assistant" and index > last_user)]
        self.starts = starts or [0]
        """The indices of the user's messages, and of the steps after the last one."""

    def kept_from(self, start: int) -> list[Message]:
        """Return the messages from `start` on, the system messages and the last user message. A result goes with its call."""
        kept, calls = list[Message](), set[str | None]()
        for index, message in enumerate(self._messages):
            is_kept = index >= start or index == self._last_user or message["role"] == "system"
            if is_kept and (message["role"] != "tool" or message.get("tool_call_id") in calls):
                kept.append(message)
                calls.update(call.get("id") for call in message.get("tool_calls") or ())
        return kept

    def suspect_characters(self, context: int, encode: Callable[[str], Sequence[int]]) -> int:
        """Return how many characters of the chat are likely to exceed `context` by far. Later turns do not change it."""
        if len(self._messages) < MANY_MESSAGES:
            return SUSPECT_CHARACTERS_PER_TOKEN * context
        spoken = (message["content"][:SAMPLE_CHARACTERS] for message in self._messages if message["role"] != "system")
        sample = "".join(islice(spoken, SAMPLE_MESSAGES))
        characters = len(sample) + SAMPLE_MESSAGES * MESSAGE_CHARACTERS
        tokens = len(encode(sample)) + SAMPLE_MESSAGES * MESSAGE_TOKENS
        return int(SUSPECT_CONTEXTS * context * characters / tokens)

    def tails(self, characters: int) -> Iterator[list[Message]]:
        """Yield ever longer ends of the chat, from one of at least `characters` on, but not the whole.

        They start at round offsets, and so stay the same for some turns, which keeps their tokens in the cache.
        """
        offsets = list(accumulate(map(text_size, self._messages), initial=0))
        places = [offsets[start] for start in self.starts]
        while characters < offsets[-1]:
            grid = max(1, characters // TAIL_STEPS)
            if (turn := bisect_right(places, (offsets[-1] - characters) // grid * grid) - 1) <= 0:
                return
            yield self.kept_from(self.starts[turn])
            characters *= TAIL_GROWTH


def text_size(message: Mapping[str, Any]) -> int:
    """Return about how many characters dropping a message saves, without its reasoning and its images."""
    if message["role"] == "system":
        return 0
    calls = json.dumps([call["function"] for call in message["tool_calls"]]) if message.get("tool_calls") else ""
    return MESSAGE_CHARACTERS + len(message["content"]) + len(calls)
