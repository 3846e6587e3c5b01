"""The part of the model interface that only spans with recurrent layers have.

Such a span resumes from a few checkpoints, and replays the tokens after them from saved inputs. `Span.compute` does that by
itself. Callers use these methods to split a long replay into chunks, and to learn what was recomputed.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Protocol

from dsd_engine.model.interface import SessionKvCache, Span


class CheckpointingCache:
    """A `SessionKvCache` that can return only to some of its positions, such as the ends of prompts."""

    is_tool_step = False
    """Whether the session's prompt ends with a tool's result. It then leaves the checkpoint of the last question in place."""
    boundaries: Sequence[int] = ()
    """The token counts at which later prompts are likely to branch off. The first, which ends the tools and the system prompt,
    keeps its checkpoint however long the conversation gets."""


class ReplayingCache(CheckpointingCache, ABC):
    """A `SessionKvCache` with recurrent state."""

    prompt_tokens = 0
    """The length that the session's latest prompt will have once all of it has arrived, or 0 if that is unknown."""

    @abstractmethod
    def to_replay(self, row: int) -> range:
        """Return the positions to recompute before a child of tree token `row`; none if that is unknown. Thread-safe."""


class Replayer(Protocol):
    """The part of a `Span` whose sessions have a `ReplayingCache`."""

    @property
    def rollback_rows(self) -> int:
        """The most drafts after a frame's first row that can be rejected without a replay. Thread-safe."""

    def replay(self, kv_cache: SessionKvCache, row: int, rows: int) -> None:
        """Recompute up to `rows` of the positions in `to_replay(node)`, treating `row` as the last committed token."""


def replayer_of(span: Span) -> Replayer | None:
    return getattr(span, "replayer", None)


def rewind_tokens_of(span: Span) -> int | None:
    """Return the tokens at the end of a cached prefix that a prompt may change without a checkpoint, or None if any may."""
    return getattr(span, "rewind_tokens", None)


def to_replay(kv_cache: SessionKvCache, row: int) -> range:
    """Return the positions that any kind of KV cache must recompute before a child of tree token `row`."""
    return kv_cache.to_replay(row) if isinstance(kv_cache, ReplayingCache) else range(0)
