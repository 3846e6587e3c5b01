"""The KV cache memory of one draft model: a limit in bytes that its sessions share, and each caller's cached prefixes.

A draft model that is a hybrid or has a sliding window may read a system prompt once more in the second chat.
"""

import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Protocol

from dsd_core.errors import OutOfCapacity
from dsd_core.speculation.drafting.window import ContextWindow
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.prefix import common_prefix
from dsd_engine.model.host_memory import available_bytes
from dsd_engine.model.interface import SessionKvCache, Span, tokens_within
from dsd_engine.model.swapping import SwappingSpan

UNPLANNED_BYTES = 1 << 30
"""The limit if no node has planned one: 9,000 tokens of Qwen3-0.6B, and 32,000 or more of most other drafters."""
ROUNDING_TOKENS = 256
"""A backend may round the sum of all KV caches up by this much."""
MIN_SHARE_TOKENS = 1024
"""No session is cut down below this for another. The later one then drafts without the model."""
MAX_PREFIXES = 16
REWRITTEN_TOKENS = 32
"""The end of a session's first context that the next turn may lack: the opening of the answer, and its first tokens."""
PREFIX_HOST_SHARE = 1 / 8
"""The share of the available host memory for the prefixes that llama.cpp swaps out. The rest may be in a node's plan."""
ASSUMED_HOST_BYTES = 8 << 30
"""The available host memory of a machine that does not report it."""


class Holder(Protocol):
    """A session with a KV cache."""

    @property
    def nbytes(self) -> int: ...

    def evict(self) -> None:
        """Free the KV cache. The session then prefills a window that fits its share."""


@dataclass(frozen=True, slots=True, eq=False)
class DraftPrefix:
    """An ended session's prefix: `kv_cache` holds `tokens`, with which the visible part of `window` begins."""

    caller: str
    window: ContextWindow
    tokens: Sequence[TokenId]
    kv_cache: SessionKvCache
    kept_at: float = field(default_factory=time.monotonic)
    prompt_tokens: int = sys.maxsize
    """The length of the session's first context."""

    def is_superseded_by(self, text: Sequence[TokenId]) -> bool:
        """Test whether `text` is the conversation's next turn, with or without the last answer."""
        return common_prefix(self.window.text, text) >= max(self.prompt_tokens - REWRITTEN_TOKENS, REWRITTEN_TOKENS)


class DrafterMemory:
    """A session may take what the others leave, and at least an equal share. Not thread-safe."""

    def __init__(self, span: Span, limit: int = sys.maxsize) -> None:
        self._span = span
        self._limit = limit - (span.kv_bytes(ROUNDING_TOKENS + 1) - span.kv_bytes(1))
        self._min_share = min(self._limit, span.kv_bytes(MIN_SHARE_TOKENS))
        self._tokens_within = lru_cache(maxsize=64)(partial(tokens_within, span))
        self.sessions: set[Holder] = set()
        self._prefixes: list[DraftPrefix] = []
        """The oldest comes first."""

    def max_tokens(self, session: Holder) -> int:
        """Return the most tokens that a session may hold now."""
        left = self._limit - sum(other.nbytes for other in self.sessions if other is not session)
        return self._tokens_within(max(left, self._share))

    def make_room(self, session: Holder, tokens: int, prefix: DraftPrefix | None = None) -> None:
        """Evict until a session can hold `tokens` tokens, but spare the `prefix` that it continues. Raises OutOfCapacity."""
        others = sorted(self.sessions - {session}, key=lambda other: other.nbytes)
        on_device = [] if isinstance(self._span, SwappingSpan) else [each for each in self._prefixes if each is not prefix]
        left = self._limit - self._span.kv_bytes(tokens)
        while sum(other.nbytes for other in others) + sum(each.kv_cache.nbytes for each in on_device) > left:
            if on_device:
                self._drop(on_device.pop(0))
            elif others and others[-1].nbytes > self._share:
                others.pop().evict()
            else:
                raise OutOfCapacity("other requests use all of the drafter's memory", "ask later")

    def keep(self, prefix: DraftPrefix) -> None:
        self._prefixes = [each for each in (*self._prefixes, prefix) if not each.kv_cache.closed]
        budget = self._host_budget()
        while len(self._prefixes) > MAX_PREFIXES or self._earlier_bytes > budget:
            self._drop(self._prefixes[0])

    def expire(self, seconds: float) -> None:
        """Drop the prefixes that are older than `seconds`."""
        while self._prefixes and time.monotonic() - self._prefixes[0].kept_at > seconds:
            self._drop(self._prefixes[0])

    def forget(self, is_deleted: Callable[[str], bool]) -> None:
        """Drop the prefixes whose caller `is_deleted`."""
        for prefix in [each for each in self._prefixes if is_deleted(each.caller)]:
            self._drop(prefix)

    def best_prefix(self, caller: str | None, text: Sequence[TokenId]) -> DraftPrefix | None:
        """Return the caller's prefix that has most in common with `text`. No other caller can probe it by timing."""
        own = (each for each in reversed(self._prefixes) if each.caller == caller and not each.kv_cache.closed)
        return max(own, key=lambda each: common_prefix(each.window.text, text), default=None)

    def open(
        self, session: Holder, tokens: int, prefix: DraftPrefix | None, kept: int, *, supersedes: bool = False
    ) -> SessionKvCache:
        """Return a KV cache for `tokens` tokens that holds the first `kept` of `prefix`, if any. Raises OutOfCapacity.

        A session that `supersedes` the prefix leaves nothing of it, or one agent's old turns would evict all other prefixes.
        """
        if prefix is not None and supersedes and not kept:
            self._drop(prefix)
        if prefix is None or not kept:
            self.make_room(session, tokens)
            return self._span.reserve(tokens)
        self.make_room(session, tokens, prefix)
        # Agents share a system prompt, and must not destroy each other's conversations for it.
        if not supersedes and len(prefix.tokens) - kept > MIN_SHARE_TOKENS and isinstance(self._span, SwappingSpan):
            return self._span.copy(prefix.kv_cache, range(1, kept + 1), tokens)
        self._span.resume(prefix.kv_cache, kept, tokens)
        self._prefixes.remove(prefix)
        return prefix.kv_cache

    @property
    def _share(self) -> int:
        return max(self._limit // max(1, len(self.sessions)), self._min_share)

    @property
    def _earlier_bytes(self) -> int:
        """The bytes of all prefixes but the latest, which is still on the device."""
        return sum(each.kv_cache.nbytes for each in self._prefixes[:-1])

    def _host_budget(self) -> float:
        if not isinstance(self._span, SwappingSpan):
            return self._limit
        available = available_bytes()
        return PREFIX_HOST_SHARE * (ASSUMED_HOST_BYTES if available is None else available + self._earlier_bytes)

    def _drop(self, prefix: DraftPrefix) -> None:
        self._prefixes.remove(prefix)
        prefix.kv_cache.close()
