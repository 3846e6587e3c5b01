"""The parent's side of sampling in the worker (`worker/sampler.py`, which describes the messages)."""

import math
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field
from itertools import count
from typing import Any

import numpy as np

from dsd_core.errors import DsdError, UsageError
from dsd_core.speculation.drafting.shortlist import Shortlist
from dsd_core.speculation.frames import Candidate, Verdict
from dsd_core.speculation.ids import ROOT, TokenId, TreeTokenId
from dsd_core.speculation.sampling.history import History, HistoryLike
from dsd_engine.llama_cpp.heads.drafting import BatchDrafting
from dsd_engine.llama_cpp.ipc.messages import PARTIAL, Message, error_of
from dsd_engine.llama_cpp.ipc.replies import Sampled
from dsd_engine.llama_cpp.kv_cache.branches import Row, SessionTree
from dsd_engine.model.interface import Output, SessionKvCache, TreeRows
from dsd_engine.model.sampler import Sampler, SampleRequest


@dataclass(slots=True)
class _Session:
    """A copy of the worker's state for a session, so that only changes are sent."""

    id: int
    sampler: Sampler
    history: History
    is_announced: bool = False


@dataclass(slots=True)
class _Frame:
    session: _Session
    rows: TreeRows
    request: SampleRequest
    samples: dict[int, Any] = field(default_factory=dict)
    error: DsdError | None = None


class BatchSampling:
    """Has one worker reduce the logits of a batch's frames, across the forward passes that compute them."""

    def __init__(self, drafting: BatchDrafting | None) -> None:
        self._drafting = drafting
        self.is_drafting = False
        """Whether the worker still runs the head for the latest pass. `finish` must then precede any other request."""
        self._sessions: dict[SessionKvCache, _Session] = {}
        self._ids = count()
        self._closed: list[int] = []
        """The sessions that the worker may forget."""
        self._frames: dict[SessionTree, _Frame] = {}
        self._asked: list[tuple[_Frame, int]] = []
        """The frame and the index in it of each row that the latest request samples."""

    @property
    def is_wanted(self) -> bool:
        return bool(self._frames)

    def begin(self, owner: SessionTree, rows: TreeRows) -> None:
        """Add a frame with a request to sample."""
        request = rows.sampling
        assert request is not None, "the frame asks for sampling"
        session = self._sessions.get(rows.kv_cache)
        if session is None or session.sampler.rule is not request.sampler.rule:
            self.release(rows.kv_cache)
            session = self._sessions[rows.kv_cache] = _Session(next(self._ids), request.sampler, History())
        self._frames[owner] = _Frame(session, rows, request)
        if self._drafting is not None:
            self._drafting.begin(owner, session.id, rows, request)

    def readout(self, rows: Sequence[Row]) -> Message:
        """Return what the worker needs at the end of a pass of `rows`. Call this while it computes them."""
        fields = self._session_changes()
        plan: list[int] = []
        masks: dict[bytes, int] = {}
        self._asked = [(self._frames[row.branches], row.index) for row in rows if row.is_asked and row.index is not None]
        for frame, index in self._asked:
            session, history = frame.session, frame.request.histories[frame.rows.asked.index(index)]
            kept, added = _advance(session, History.of(history)) if session.sampler.rule.params.counts_tokens else (0, [])
            row_id, position = frame.rows.ids.item(index), frame.rows.positions.item(index) + 1
            may_skip = frame.rows.may_be_skipped(index)
            plan += [session.id, row_id, frame.rows.parents.item(index) if may_skip else ROOT, frame.rows.tokens.item(index)]
            plan += [position, _mask_number(frame, index, history, masks), kept, len(added), *added]
        parts, taps = self._drafting.parts(rows) if self._drafting is not None else ([], [])
        if parts:
            fields["tapped"] = parts
        return Message("readout", fields, [np.array(plan, np.int64), *taps, *[np.frombuffer(mask, np.uint8) for mask in masks]])

    def take(self, reply: Message) -> None:
        """Distribute the reply to the latest request to the frames."""
        self.is_drafting = reply.kind == PARTIAL
        values, errors, at = reply.arrays[0], Sampled(**reply.fields).errors, 0
        for number, (frame, index) in enumerate(self._asked):
            if errors and str(number) in errors:
                frame.error = error_of(errors[str(number)])
                continue
            length = int(values.item(at))
            encoded, at = values[at + 1 : at + 1 + length], at + 1 + length
            if frame.session.sampler.draft_vocab_size is not None:
                tokens, scores = encoded.reshape(2, -1)
                frame.samples[index] = Shortlist(tokens.astype(np.int64), scores.astype(np.float32))
            elif length:
                frame.samples[index] = _verdict(frame.rows.ids.item(index), encoded.tolist())

    def finish(self, follow: Callable[[Message | None], Message]) -> None:
        """Wait for the head's drafts of the latest pass, and deliver them."""
        assert self._drafting is not None, "only a head goes on after the samples"
        self.is_drafting = False
        self._drafting.finish(follow)

    def output(self, owner: SessionTree) -> Output:
        """Return a finished frame's samples, or raise the error of one of its rows."""
        frame = self._frames[owner]
        if frame.error is not None:
            raise frame.error
        return Output(None, None, None, [frame.samples[index] for index in frame.rows.asked if index in frame.samples])

    def clear(self) -> None:
        self._frames, self._asked = {}, []
        if self._drafting is not None:
            self._drafting.clear()

    def release(self, kv_cache: SessionKvCache) -> None:
        """Forget a session. The worker learns of it with the next request."""
        session = self._sessions.pop(kv_cache, None)
        if session is not None and session.is_announced:
            self._closed.append(session.id)

    def _session_changes(self) -> dict[str, Any]:
        """Return the fields that tell the worker of closed and new sessions."""
        fields: dict[str, Any] = {}
        if self._closed:
            fields["closed"], self._closed = self._closed, []
        for frame in self._frames.values():
            if not frame.session.is_announced:
                fields.setdefault("opened", []).append([frame.session.id, sampler_fields(frame.session.sampler)])
                frame.session.is_announced = True
        return fields


def sampler_fields(sampler: Sampler) -> dict[str, Any]:
    """Return a sampler as JSON values. The worker gets masks instead of its grammar."""
    rule = sampler.rule
    own = {name: getattr(rule, name) for name in ("choice_index", "top_count", "answer_at", "scored_tokens")}
    drafting = {"draft_vocab_size": sampler.draft_vocab_size, "skipped": sampler.skipped}
    return {"params": asdict(rule.params), "rule": own, **drafting}


def _mask_number(frame: _Frame, index: int, history: HistoryLike, masks: dict[bytes, int]) -> int:
    """Add a row's mask to the distinct `masks`, and return its number, or -1. A grammar fails only its own frame."""
    try:
        mask = None if frame.error else frame.request.mask_after(history, is_draft=frame.rows.is_draft(index))
    except UsageError as error:
        mask, frame.error = None, error
    return -1 if mask is None else masks.setdefault(mask.tobytes(), len(masks))


def _advance(session: _Session, history: History) -> tuple[int, list[int]]:
    """Record a session's next history, and return how many tokens of the previous one it keeps, and those that it adds."""
    kept, session.history = history.common_prefix(session.history), history
    return kept, history[kept:].tolist()


def _verdict(row: int, values: Sequence[Any]) -> Verdict:
    choice, margin, entropy, scored, *top = values
    candidates = tuple(map(Candidate, map(TokenId, map(int, top[::3])), top[1::3], top[2::3]))
    optional = None if math.isnan(entropy) else entropy, None if math.isnan(scored) else scored
    return Verdict(TreeTokenId(row), TokenId(int(choice)), margin, candidates, *optional)
