"""The parent's handle to a draft head in the worker process (`worker/heads/sessions.py`)."""

import itertools
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass

import numpy as np

from dsd_core.errors import DsdError, PeerLost, UnsupportedModel
from dsd_core.speculation.drafting.vocabulary_ranges import TokenRange
from dsd_core.speculation.frames import HeadInfo
from dsd_engine.llama_cpp.heads.step_check import step_fault
from dsd_engine.llama_cpp.ipc.bfloat16 import to_bfloat16
from dsd_engine.llama_cpp.ipc.draft_head import HeadInput, HeadLogits, TapLayout
from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.llama_cpp.ipc.replies import HeadSize, HeadSteps
from dsd_engine.llama_cpp.kv_cache.session_kv import LlamaSessionCache
from dsd_engine.model.interface import SessionKvCache
from dsd_engine.model.load_attempt import raise_if_abandoned
from dsd_engine.weights.gguf.draft_heads import HeadFile

log = logging.getLogger(__name__)

TRIAL_ROWS = 2
PLAIN_STEPS = "it drafts for one session at a time and over the whole vocabulary, which is slower"


class StepCheckCrashed(UnsupportedModel):
    """The check of a head's batched and trimmed steps has ended the worker. The next one runs plain steps."""


@dataclass(slots=True)
class _Session:
    id: int
    skipped_from: int | None = None
    """The lowest position that was computed without taps since the worker was last told."""
    is_swapped_out: bool = False
    """Whether the target's prefix was in host memory when the worker was last told."""


class LlamaHead:
    """A head run by llama.cpp. Implements `DraftHead`."""

    def __init__(self, file: HeadFile, ask: Callable[..., Message]) -> None:
        """`ask` sends a request to the worker that has loaded the head."""
        self.layers = tuple(sorted(set(file.layers)))
        self.info = HeadInfo(file.kind, file.inner_layers)
        self._file = file
        self._ask = ask
        self._sessions: dict[SessionKvCache, _Session] = {}
        self._ids = itertools.count()
        self._ranges: Sequence[TokenRange] = ()
        self.step_fault: str | None = None
        """The fault of the head's batched or trimmed steps on this device, or "". It is None until they are checked."""

    def start(self) -> None:
        """Describe the head to a new worker, and draft once. The first time, also check its batched and trimmed steps.

        Raises UnsupportedModel or PeerLost if llama.cpp cannot draft, and StepCheckCrashed if it needs another worker.
        """
        self._open()
        logits = self._try_steps([0], 1, None)[0][0]
        if logits is None or not np.isfinite(logits.values.max()):
            raise UnsupportedModel("a trial draft gave no finite logits", "choose another head", "pass --draft-head off")
        if self.step_fault is not None or self._file.block:
            return
        try:
            self._ranges = self._usable_ranges()
            self.step_fault = step_fault(self._try_steps, self._ranges)
        except PeerLost as error:
            raise_if_abandoned()
            self.step_fault = f"its batched or trimmed steps failed ({error.cause})"
            raise StepCheckCrashed(self.step_fault) from error
        finally:
            if self.step_fault:
                log.warning("in the draft head's self-test, %s; %s", self.step_fault, PLAIN_STEPS)
        self._open()

    @property
    def is_batched(self) -> bool:
        """Whether the sessions of a pass share their steps."""
        return self.step_fault == ""

    def _open(self) -> None:
        file = self._file
        order = [self.layers.index(layer) for layer in file.layers]
        layout = TapLayout(order, file.streams, (file.tap_width - file.unread_width) // file.streams)
        block, ranges = file.block and asdict(file.block), self._ranges if self.is_batched else ()
        self._ask("head open", layout=layout, block=block, ranges=ranges, is_batched=self.is_batched)

    def _usable_ranges(self) -> Sequence[TokenRange]:
        """Return the file's ranges, or none if the graph computes all logits anyway, because it scales or caps them."""
        ranges = self._file.ranges
        trimmed = self._try_steps([0], 1, ranges[0])[0][0] if ranges else None
        return () if trimmed is not None and trimmed.tokens is None else ranges

    def _try_steps(self, sessions: Sequence[int], steps: int, kept: TokenRange | None) -> list[list[HeadLogits | None]]:
        """Return the logits of new sessions' steps, for inputs that depend on their numbers alone."""
        ids, width = [next(self._ids) for _ in sessions], len(self.layers) * self._file.tap_width
        for session_id, number in zip(ids, sessions, strict=True):
            states = np.random.default_rng(number).standard_normal((TRIAL_ROWS + number, width), np.float32)
            self.extend(session_id, [HeadInput(at, taps.tobytes(), number) for at, taps in enumerate(to_bfloat16(states))])
        found: list[list[HeadLogits | None]] = []
        for step in range(steps):
            drafts = [step * TRIAL_ROWS + number if step else None for number in sessions]
            has_failed = bool(found) and any(logits is None for logits in found[-1])
            found.append(found[-1] if has_failed else self.step(list(zip(ids, drafts, strict=True)), kept))
        self._ask("head release", closed=ids, idle=[])
        return found

    def id_of(self, kv_cache: SessionKvCache) -> int:
        """Return the id of the head's session for one of the span's."""
        if kv_cache not in self._sessions:
            self._sessions[kv_cache] = _Session(next(self._ids))
        return self._sessions[kv_cache].id

    def skip_from(self, kv_cache: SessionKvCache, position: int) -> None:
        """Note that tokens from `position` on are computed without taps. A paused head so costs no request."""
        if session := self._sessions.get(kv_cache):
            session.skipped_from = position if session.skipped_from is None else min(position, session.skipped_from)

    def resume(self, kv_cache: SessionKvCache) -> tuple[int, int | None]:
        """Return what the worker must know with a tapped frame: the session's id, and from where it has skipped tokens."""
        session_id = self.id_of(kv_cache)
        session = self._sessions[kv_cache]
        skipped_from, session.skipped_from, session.is_swapped_out = session.skipped_from, None, False
        return session_id, skipped_from

    def extend(self, session_id: int, inputs: Sequence[HeadInput]) -> None:
        """Run `HeadSession.extend` without a pass of the target, to check the head."""
        positions, taps, tokens = zip(*inputs, strict=True)
        rows = np.frombuffer(b"".join(taps), np.uint8).reshape(len(inputs), -1)
        self._ask("head extend", rows, session=session_id, positions=positions, tokens=tokens)

    def step(self, steps: Sequence[tuple[int, int | None]], kept: TokenRange | None = None) -> list[HeadLogits | None]:
        """Run `HeadSession.step_together` on sessions and their drafts without a pass of the target, to check the head."""
        reply = self._ask("head step", steps=steps, kept=kept)
        arrays, counts = map(np.array, reply.arrays), HeadSteps(**reply.fields).array_counts
        return [HeadLogits(*itertools.islice(arrays, count)) if count else None for count in counts]

    def copy(self, source: SessionKvCache, target: SessionKvCache, length: int) -> None:
        if original := self._sessions.get(source):
            length = length if original.skipped_from is None else min(length, original.skipped_from)
            self._ask("head copy", source=original.id, session=self.id_of(target), length=length)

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
        if (session := self._sessions.get(kv_cache)) is None:
            return 0
        size = HeadSize(**self._ask("head size", session=session.id).fields)
        cells = min(size.cells, self._file.cells or size.cells)
        return cells * self._file.position_bytes + size.pending_bytes
