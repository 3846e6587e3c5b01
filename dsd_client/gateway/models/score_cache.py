"""Caches prompt log-probabilities by prefix.

The stages' prefix caches hold no logits, so they cannot spare the scoring of a token. But a harness sends the same few-shot
examples with every question, and the same question with every choice.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
from numpy.typing import NDArray

from dsd_client.processing.results import PromptScores
from dsd_client.swarm.client import SwarmClient

MAX_PROMPTS, MAX_LOG_PROBS = 256, 1 << 18
"""Limits on the cached prompts and on their log-probabilities in all. The oldest prompts are evicted first."""
TTL_SECONDS = 300.0
"""Lifetime of a cached prompt."""
MIN_AWAITED_TOKENS = 32
"""A prompt waits for one that is being scored if that spares it at least this many tokens."""

OnWait = Callable[[str | None], None]


@dataclass(slots=True, eq=False)
class _Entry:
    """A prompt, whose `scores` are None until it has been scored."""

    caller: str
    logprobs: int
    tokens: NDArray[np.int64]
    scores: PromptScores | None = None
    expires_at: float = float("inf")
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    wait_reason: str | None = None
    listeners: list[OnWait] = field(default_factory=list)
    """The callbacks that learn of a wait for a machine: this prompt's own, and those of the prompts that wait for it."""

    def report_wait(self, reason: str | None) -> None:
        if reason != self.wait_reason:
            self.wait_reason = reason
            for listener in self.listeners:
                listener(reason)

    async def wait_for(self, other: "_Entry") -> None:
        """Wait until `other` has ended, and report its waits as this prompt's."""
        if other.ended.is_set():
            return
        other.listeners.append(self.report_wait)
        self.report_wait(other.wait_reason)
        try:
            await other.ended.wait()
        finally:
            if not other.ended.is_set():
                other.listeners.remove(self.report_wait)
        self.report_wait(None)

    def shared_tokens(self, other: "_Entry") -> int:
        """Return the number of leading tokens whose scores `other` may take from this prompt."""
        if (self.caller, self.logprobs) != (other.caller, other.logprobs):
            return 0
        length = min(len(self.tokens), len(other.tokens))
        differing = np.flatnonzero(self.tokens[:length] != other.tokens[:length])
        return int(differing[0]) if differing.size else length


class ScoreCache:
    """Scores prompts through a client, reusing the scores of the longest prefix that the same caller has sent before."""

    def __init__(self, client: SwarmClient, now: Callable[[], float] = time.monotonic) -> None:
        self._client = client
        self._now = now
        self._entries: list[_Entry] = []

    async def score(
        self,
        prompt: Sequence[int],
        *,
        logprobs: int,
        caller: str,
        on_prefill: Callable[[int, int], None] | None = None,
        on_wait: OnWait = lambda reason: None,
    ) -> PromptScores:
        """Return what `Client.score` does for the whole prompt."""
        if not self._client.caches_prefixes:
            return await self._client.score(prompt, logprobs=logprobs, caller=caller, on_prefill=on_prefill, on_wait=on_wait)
        self._evict()
        entry, earlier = _Entry(caller, logprobs, np.array(prompt, np.int64)), list(self._entries)
        entry.listeners.append(on_wait)
        self._entries.append(entry)
        try:
            start, known = await _longest_prefix(entry, earlier)
            scores = await self._client.score(
                prompt, logprobs=logprobs, start=start, caller=caller, on_prefill=on_prefill, on_wait=entry.report_wait
            )
            if known is not None:
                cached = start - 1 if start == len(prompt) else scores.cached_tokens
                scores = replace(scores, tokens=known.tokens[:start] + scores.tokens[start:], cached_tokens=cached)
            entry.scores, entry.expires_at = scores, self._now() + TTL_SECONDS
            return scores
        finally:
            entry.listeners.clear()
            entry.ended.set()
            self._evict()

    def _evict(self) -> None:
        """Drop failed and expired prompts, and the oldest ones beyond the limits."""
        now, kept, log_probs = self._now(), list[_Entry](), 0
        for entry in reversed(self._entries):
            log_probs += len(entry.tokens) * (1 + entry.logprobs)
            if len(kept) == MAX_PROMPTS or log_probs > MAX_LOG_PROBS:
                break
            if entry.expires_at > now and (entry.scores is not None or not entry.ended.is_set()):
                kept.append(entry)
        self._entries = kept[::-1]


async def _longest_prefix(entry: _Entry, earlier: Sequence[_Entry]) -> tuple[int, PromptScores | None]:
    """Return the first position of `entry` that needs scoring, and the scores of a prompt that has all before it.

    An entry only ever waits for an earlier one, so no two wait for each other.
    """
    shared = {other: other.shared_tokens(entry) for other in earlier}

    def best_scored() -> tuple[int, PromptScores | None]:
        scored = [(tokens, other.scores) for other, tokens in shared.items() if other.scores is not None and tokens > 1]
        return max(scored, key=lambda pair: pair[0], default=(1, None))

    best = max(shared, key=shared.__getitem__, default=None)
    if best is not None and shared[best] >= best_scored()[0] + MIN_AWAITED_TOKENS:
        await entry.wait_for(best)
    return best_scored()
