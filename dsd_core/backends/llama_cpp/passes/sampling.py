"""The parent's side of sampling in the worker (`worker/sampler.py`, which describes the messages)."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import count
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.backends.llama_cpp.ipc.messages import Message, error_of
from dsd_core.backends.llama_cpp.kv_cache.branches import Row, SessionTree
from dsd_core.decoding.choice.history import History, HistoryLike
from dsd_core.decoding.drafting.shortlist import Shortlist
from dsd_core.decoding.frames import Candidate, Verdict
from dsd_core.decoding.ids import TokenId, TreeTokenId
from dsd_core.errors import DsdError, UsageError
from dsd_core.model.interface import Output, SessionKvCache, TreeRows
from dsd_core.model.sampler import Sampler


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
    histories: Mapping[int, HistoryLike]
    """The history of each asked row, by its index in the frame."""
    samples: dict[int, Any] = field(default_factory=dict)
    error: DsdError | None = None


class BatchSampling:
    """Has one worker reduce the logits of a batch's frames, across the forward passes that compute them."""

    def __init__(self) -> None:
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
        self._frames[owner] = _Frame(session, rows, dict(zip(rows.asked, request.histories, strict=True)))

    def request(self, rows: Sequence[Row]) -> tuple[tuple[NDArray[Any]], dict[str, Any]]:
        """Return the arrays and keywords that turn the `compute` request of a pass into a `sample` request."""
        plan: list[int] = []
        fields: dict[str, Any] = {}
        if self._closed:
            fields["closed"], self._closed = self._closed, []
        self._asked = [(self._frames[row.branches], row.index) for row in rows if row.is_asked and row.index is not None]
        for frame, index in self._asked:
            session, history = frame.session, frame.histories[index]
            if not session.is_announced:
                fields.setdefault("opened", []).append([session.id, sampler_fields(session.sampler)])
                session.is_announced = True
            kept, added = _advance(session, History.of(history)) if session.sampler.rule.params.counts_tokens else (0, [])
            has_grammar = frame.rows.sampling is not None and frame.rows.sampling.grammar_mask is not None
            plan += [session.id, frame.rows.positions.item(index) + 1, has_grammar, kept, len(added), *added]
            if has_grammar:
                fields["sequel"] = self._masks
        return (np.array(plan, np.int64),), fields

    def _masks(self) -> Message:
        """Return the masks of the latest request's rows. A grammar that has become too complex fails only its own frame."""
        numbers: dict[bytes, int] = {}
        chosen = []
        for frame, index in self._asked:
            assert frame.rows.sampling is not None, "the frame asks for sampling"
            try:
                mask = None if frame.error else frame.rows.sampling.mask_after(frame.histories[index])
            except UsageError as error:
                mask, frame.error = None, error
            chosen.append(-1 if mask is None else numbers.setdefault(mask.tobytes(), len(numbers)))
        return Message("masks", {}, [np.array(chosen, np.int64), *(np.frombuffer(mask, np.uint8) for mask in numbers)])

    def take(self, reply: Message) -> None:
        """Distribute the reply to the latest request to the frames."""
        values, errors, at = reply.arrays[0], reply.fields.get("errors", {}), 0
        for number, (frame, index) in enumerate(self._asked):
            if errors and str(number) in errors:
                frame.error = error_of(errors[str(number)])
                continue
            length = int(values.item(at))
            encoded, at = values[at + 1 : at + 1 + length], at + 1 + length
            if frame.session.sampler.draft_vocab_size is None:
                frame.samples[index] = _verdict(frame.rows.ids.item(index), encoded.tolist())
            else:
                tokens, scores = encoded.reshape(2, -1)
                frame.samples[index] = Shortlist(tokens.astype(np.int64), scores.astype(np.float32))

    def add_to(self, owner: SessionTree, output: Output) -> Output:
        """Return a finished frame's output with its samples in place of logits, or raise the error of one of its rows."""
        if (frame := self._frames.get(owner)) is None:
            return output
        if frame.error is not None:
            raise frame.error
        return Output(None, None, output.taps, [frame.samples[index] for index in frame.rows.asked])

    def clear(self) -> None:
        self._frames, self._asked = {}, []

    def release(self, kv_cache: SessionKvCache) -> None:
        """Forget a session. The worker learns of it with the next request."""
        session = self._sessions.pop(kv_cache, None)
        if session is not None and session.is_announced:
            self._closed.append(session.id)


def sampler_fields(sampler: Sampler) -> dict[str, Any]:
    """Return a sampler as JSON values. The worker gets masks instead of its grammar."""
    rule = sampler.rule
    own = {name: getattr(rule, name) for name in ("choice_index", "top_count", "answer_at", "scored_tokens")}
    drafting = {"draft_vocab_size": sampler.draft_vocab_size, "skipped": sampler.skipped}
    return {"params": asdict(rule.params), "rule": own, **drafting}


def _advance(session: _Session, history: History) -> tuple[int, list[int]]:
    """Record a session's next history, and return how many tokens of the previous one it keeps, and those that it adds."""
    kept, session.history = history.common_prefix(session.history), history
    return kept, history[kept:].tolist()


def _verdict(row: int, values: Sequence[float]) -> Verdict:
    choice, margin, entropy, scored, *top = values
    candidates = [Candidate(TokenId(int(top[at])), top[at + 1], top[at + 2]) for at in range(0, len(top), 3)]
    optional = [None if math.isnan(value) else value for value in (entropy, scored)]
    return Verdict(TreeTokenId(row), TokenId(int(choice)), margin, tuple(candidates), *optional)
