"""The parent's handle to a draft head in the worker process (`worker/head_context.py`)."""

import itertools
from bisect import bisect_left
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field

import numpy as np
from numpy.typing import NDArray

from dsd_core.backends.llama_cpp.heads.taps import from_bfloat16
from dsd_core.backends.llama_cpp.ipc.messages import Message
from dsd_core.backends.llama_cpp.kv_cache.session_kv import LlamaSessionCache
from dsd_core.backends.llama_cpp.worker.head_context import MAX_HEAD_ROWS
from dsd_core.decoding.choice.token_mask import TokenMask, are_allowed
from dsd_core.decoding.frames import HeadInfo
from dsd_core.decoding.images import is_image_token
from dsd_core.errors import DsdError, UnsupportedModel
from dsd_core.gguf.draft_heads import HeadFile
from dsd_core.model.draft_head import BestLogits, HeadInput
from dsd_core.model.interface import SessionKvCache


@dataclass(slots=True)
class _Session:
    id: int
    positions: list[int] = field(default_factory=list)
    """The target's position for each of the head's cells. The head numbers its cells without gaps, as llama.cpp requires."""
    pending: list[HeadInput] = field(default_factory=list)
    """The inputs after those cells. They wait for a full pass, or for the next draft."""
    drafted: int = 0
    """The number of draft steps whose cells follow. The next inputs overwrite them."""
    block: list[BestLogits] = field(default_factory=list)
    """What a head that drafts blocks has computed for the latest step and those after it."""
    is_swapped_out: bool = False
    """Whether the target's prefix was in host memory when the worker was last told."""


class LlamaHead:
    """A head run by llama.cpp. Implements `DraftHead`."""

    def __init__(self, file: HeadFile, ask: Callable[..., Message]) -> None:
        """`ask` sends a request to the worker that has loaded the head."""
        self.layers = tuple(sorted(set(file.layers)))
        self.info = HeadInfo(file.kind, file.inner_layers)
        self._order = [self.layers.index(layer) for layer in file.layers]
        self._streams, self._block = file.streams, file.block
        self._width = (file.tap_width - file.unread_width) // file.streams
        self._position_bytes = file.position_bytes
        self._ask = ask
        self._sessions: dict[SessionKvCache, _Session] = {}
        self._ids = itertools.count()

    def check(self) -> None:
        """Draft once, so that a head that llama.cpp cannot run fails at startup. Raises UnsupportedModel or PeerLost."""
        session = _Session(next(self._ids))
        states = np.ones((2, len(self._order) * self._width), np.float32)
        if not self._decode(session, 0, np.zeros(2, np.int32), states, count=1):
            raise UnsupportedModel("a trial draft gave no finite logits", "choose another head", "pass --draft-head off")
        self._ask("head release", closed=[session.id], idle=[])

    def truncate(self, kv_cache: SessionKvCache, position: int) -> None:
        if session := self._sessions.get(kv_cache):
            del session.positions[bisect_left(session.positions, position) :]
            session.pending = [row for row in session.pending if row.position < position]

    def extend(self, kv_cache: SessionKvCache, inputs: Sequence[HeadInput]) -> None:
        self.release_unused()
        self.truncate(kv_cache, inputs[0].position)
        session = self._sessions.get(kv_cache) or self._open(kv_cache)
        session.pending += inputs
        while len(session.pending) > MAX_HEAD_ROWS:
            self._decode_pending(session)

    def best_logits(self, kv_cache: SessionKvCache, draft: int | None, count: int, mask: TokenMask | None) -> BestLogits | None:
        session = self._sessions[kv_cache]
        if self._block is not None:
            return self._next_in_block(session, draft, count, mask)
        if draft is None:
            return next(iter(self._decode_pending(session, count, mask)), None)
        start = len(session.positions) + session.drafted
        session.drafted += 1
        return next(iter(self._decode(session, start, np.array([draft], np.int32), count=count, mask=mask)), None)

    def copy(self, source: SessionKvCache, target: SessionKvCache, length: int) -> None:
        if (original := self._sessions.get(source)) is None:
            return
        session = self._open(target)
        session.positions, session.pending = list(original.positions), list(original.pending)
        self.truncate(target, length)
        if session.positions:
            self._ask("head copy", source=original.id, session=session.id, length=len(session.positions))

    def release_unused(self) -> None:
        """Free the cells of closed sessions, and swap out those whose prefix the target has swapped out."""
        closed = [self._sessions.pop(kv_cache).id for kv_cache in list(self._sessions) if kv_cache.closed]
        idle = []
        for kv_cache, session in self._sessions.items():
            is_swapped_out = isinstance(kv_cache, LlamaSessionCache) and kv_cache.stored is not None
            if is_swapped_out and not session.is_swapped_out:
                idle.append(session.id)
            session.is_swapped_out = is_swapped_out
        if closed or idle:
            with suppress(DsdError):  # a dead worker has freed them too
                self._ask("head release", closed=closed, idle=idle)

    def nbytes(self, kv_cache: SessionKvCache) -> int:
        """Return the bytes that the head holds for a session."""
        session = self._sessions.get(kv_cache)
        return len(session.positions) * self._position_bytes + sum(len(row.taps) for row in session.pending) if session else 0

    def _open(self, kv_cache: SessionKvCache) -> _Session:
        session = self._sessions[kv_cache] = _Session(next(self._ids))
        return session

    def _next_in_block(self, session: _Session, draft: int | None, count: int, mask: TokenMask | None) -> BestLogits | None:
        """Compute a block for the first step, and answer the later ones from it."""
        assert self._block is not None
        predecessor = 0
        if draft is None:
            session.block = self._decode_pending(session, count, mask)
        elif session.block:
            before = session.block.pop(0)
            if self._block.follows_best and draft != before.tokens[before.logits.argmax()]:
                session.block = []
            predecessor = int(np.argmax(before.tokens == draft))
        if not session.block:
            return None
        tokens, logits = session.block[0]
        if self._block.candidates:
            logits = logits[predecessor]
        kept = np.argsort(tokens)
        if mask is not None:
            kept = kept[are_allowed(mask, tokens[kept])]
        return BestLogits(tokens[kept], logits[kept])

    def _decode_pending(self, session: _Session, count: int = 0, mask: TokenMask | None = None) -> list[BestLogits]:
        """Decode as many pending inputs as fit in a pass."""
        rows, session.pending = session.pending[:MAX_HEAD_ROWS], session.pending[MAX_HEAD_ROWS:]
        start, session.drafted = len(session.positions), 0
        session.positions += [row.position for row in rows]
        tokens = np.array([0 if is_image_token(row.next_token) else row.next_token for row in rows], np.int32)
        tapped = from_bfloat16(b"".join(row.taps for row in rows)).reshape(len(rows), len(self.layers), -1, self._width)
        states = tapped[:, self._order, : self._streams].mean(axis=2).reshape(len(rows), -1)
        return self._decode(session, start, tokens, states, count=count, mask=mask)

    def _decode(
        self, session: _Session, start: int, *arrays: NDArray[np.generic], count: int, mask: TokenMask | None = None
    ) -> list[BestLogits]:
        """Decode rows, and return the `count` best logits after the last one, or for each position of a block. 0 gives none."""
        arrays += () if mask is None else (mask,)
        fields = {"drafts": count > 0, "count": count, "masked": mask is not None, "block": self._block and asdict(self._block)}
        reply = self._ask("head decode", *arrays, session=session.id, start=start, **fields)
        if not reply.fields["ok"]:
            session.positions.clear()
        return list(map(BestLogits, reply.arrays[::2], reply.arrays[1::2]))
