"""Synthetic requests of agents, chats and batch jobs. All have one caller, as at a gateway without API keys.

The agents follow published traces of coding agents: a step adds a median of 875 tokens and gets 214, and a task grows from
12,000 to 80,000 tokens in 33 steps. Tool results start 89 % of the steps. Before the others, a person pauses for a median of
86 s, and for 21 minutes at the 90th percentile (uw-syfi/TraceLab, and vLLM's blog of 2026-05-06). The rest is made up.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from random import Random

HOURS = 4
PREFILL_TOKENS_PER_SECOND, DECODE_TOKENS_PER_SECOND = 1000, 30
PAUSE_SECONDS, PAUSE_SPREAD = 86, 2.1
"""The median of a person's pauses, and the standard deviation of their logarithm."""


@dataclass(frozen=True, slots=True)
class Request:
    """A prompt of `prompt_tokens`, which starts with a beginning that others share, and goes on with its conversation."""

    at: float
    beginning: str
    beginning_tokens: int
    conversation: str
    prompt_tokens: int
    answer_tokens: int


class Traces:
    """Generates the requests of HOURS hours from a seed."""

    def __init__(self, seed: int, hours: float = HOURS) -> None:
        self._random = Random(seed)
        self._end = hours * 3600
        self._names = map(str, count())

    def agent(self) -> Iterator[Request]:
        """Yield the steps of one task after another."""
        at = self._pause()
        while at < self._end:
            task, tokens = next(self._names), 12_000
            for _ in range(self._random.randint(5, 60)):
                answer = self._tokens(214, 0.9)
                yield Request(at, "agent", 11_000, task, tokens, answer)
                added = min(20_000, self._tokens(875, 1.1))
                is_tool_step = self._random.random() < 0.89
                at += _seconds(added, answer) + (2 if is_tool_step else self._pause())
                tokens += answer + added
            at += self._pause()

    def chats(self, per_hour: float) -> Iterator[Request]:
        """Yield conversations of four turns on average. Every fifth starts with a document."""
        for at in self._arrivals(per_hour):
            chat, has_document = next(self._names), self._random.random() < 0.2
            tokens = 600 + self._tokens(8000 if has_document else 100, 0.7)
            for _ in range(1 + int(self._random.expovariate(1 / 3.5))):
                answer = self._tokens(400, 0.6)
                yield Request(at, "chat", 600, chat, tokens, answer)
                at += _seconds(0, answer) + self._pause()
                tokens += answer + self._tokens(60, 0.8)

    def questions(self, per_hour: float) -> Iterator[Request]:
        """Yield two to six separate questions about each document."""
        for at in self._arrivals(per_hour):
            document, tokens = next(self._names), self._tokens(10_000, 0.6)
            for _ in range(self._random.randint(2, 6)):
                yield Request(at, document, tokens, next(self._names), tokens + 20 + self._tokens(40, 0.5), 300)
                at += _seconds(0, 300) + self._pause()

    def batch(self, row_tokens: int, samples: int = 1) -> Iterator[Request]:
        """Yield rows as fast as they are prefilled, during the middle half of the time. Each is sent `samples` times."""
        at = self._end / 4
        while at < self._end * 3 / 4:
            row, tokens = next(self._names), 160 + self._tokens(row_tokens, 0.4)
            at += _seconds(tokens, 0)
            for _ in range(samples):
                at += _seconds(0, 20)
                yield Request(at, "batch", 150, row, tokens, 20)

    def _arrivals(self, per_hour: float) -> Iterator[float]:
        at = 0.0
        while (at := at + self._random.expovariate(per_hour / 3600)) < self._end:
            yield at

    def _pause(self) -> float:
        return self._random.lognormvariate(math.log(PAUSE_SECONDS), PAUSE_SPREAD)

    def _tokens(self, median: int, spread: float) -> int:
        return 5 + round(self._random.lognormvariate(math.log(median), spread))


def _seconds(prefilled: int, generated: int) -> float:
    return prefilled / PREFILL_TOKENS_PER_SECOND + generated / DECODE_TOKENS_PER_SECOND
