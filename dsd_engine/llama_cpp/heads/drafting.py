"""The parent's side of drafting with the head (`worker/sampler.py`, which describes the messages)."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from numpy.typing import NDArray

from dsd_core.speculation.frames import HeadDrafts
from dsd_core.speculation.ids import ROOT, TreeTokenId
from dsd_core.speculation.sampling.history import History
from dsd_engine.llama_cpp.heads.head import LlamaHead
from dsd_engine.llama_cpp.heads.taps import BatchTaps
from dsd_engine.llama_cpp.ipc.draft_head import TappedPart
from dsd_engine.llama_cpp.ipc.messages import PARTIAL, Message
from dsd_engine.llama_cpp.ipc.replies import Drafted
from dsd_engine.llama_cpp.kv_cache.branches import Row, SessionTree
from dsd_engine.model.interface import TreeRows
from dsd_engine.model.sampler import SampleRequest


@dataclass(slots=True)
class _Frame:
    session: int
    """The id of its sampler in the worker."""
    rows: TreeRows
    request: SampleRequest
    missing_rows: int


class BatchDrafting:
    """Tells the worker what its head must know of a batch's tapped frames, and delivers the drafts."""

    def __init__(self, head: LlamaHead, taps: BatchTaps) -> None:
        self._head = head
        self._taps = taps
        self._frames: dict[SessionTree, _Frame] = {}
        self._complete: dict[int, _Frame] = {}
        """The frames whose last rows are in the latest pass, by session."""

    def begin(self, owner: SessionTree, session: int, rows: TreeRows, request: SampleRequest) -> None:
        if rows.taps is None:
            self._head.skip_from(rows.kv_cache, min(rows.positions.tolist()))
        else:
            self._frames[owner] = _Frame(session, rows, request, len(rows.ids))

    def parts(self, rows: Sequence[Row]) -> tuple[list[TappedPart], list[NDArray[Any]]]:
        """Describe each tapped frame's part of a pass, and return the taps that it has brought, too."""
        parts, received, self._complete = [], [], {}
        for owner, frame in self._frames.items():
            own = {place: row.index for place, row in enumerate(rows) if row.branches is owner and row.index is not None}
            if not own:
                continue
            frame.missing_rows -= len(own)
            if not frame.missing_rows:
                self._complete[frame.session] = frame
            parts.append(self._part(frame, own))
            received.append(self._taps.received(owner, list(own.values())))
        return parts, received

    def finish(self, follow: Callable[[Message | None], Message]) -> None:
        """Wait for the drafts of the latest pass, and deliver them. `follow` is that of `WorkerProcess`."""
        reply = follow(None)
        while reply.kind == PARTIAL:
            reply = follow(self._mask(**reply.fields))
        drafted = Drafted(**reply.fields)
        work = drafted.seconds, self._head.is_batched, drafted.range_size
        for session, after, steps in drafted.drafts:
            candidates = tuple([tuple(map(tuple, step)) for step in steps])
            self._complete[session].request.on_drafts(HeadDrafts(TreeTokenId(after), candidates, *work))

    def clear(self) -> None:
        self._frames, self._complete = {}, {}

    def _part(self, frame: _Frame, indices_by_place: dict[int, int]) -> TappedPart:
        rows = frame.rows
        columns = rows.ids.tolist(), rows.parents.tolist(), rows.tokens.tolist(), rows.positions.tolist()
        described = list(zip(*columns, strict=True))
        head_session, skipped_from = self._head.resume(rows.kv_cache)
        return TappedPart(
            session=frame.session,
            head_session=head_session,
            skipped_from=skipped_from,
            rows=[(place, *described[index]) for place, index in indices_by_place.items()],
            is_last=not frame.missing_rows,
            freed=list(rows.freed),
            keep=rows.keep or ROOT,
            depth=frame.request.head_depth,
            has_grammar=frame.request.grammar_mask is not None,
            feeds_next=rows.feeds is not None,
        )

    def _mask(self, session: int, after: int, tokens: Sequence[int]) -> Message:
        """Return the grammar's mask for the tree token `after` followed by `tokens`, or no array if drafting must stop."""
        frame = self._complete[session]
        asked_ids = [frame.rows.ids.item(index) for index in frame.rows.asked]
        history = History.of(frame.request.histories[asked_ids.index(after)]).with_drafts(tokens)
        mask = frame.request.mask_after(history, is_draft=True)
        return Message("mask", {}, [] if mask is None else [mask])
