"""The sessions of the worker's draft head, and the requests that manage them. Drafts come with a pass (`../sampler.py`).

    head open       layout, block, ranges: the fields of `TapLayout`, of `Block` for a head that drafts blocks, and of each
                    `TokenRange`; is_batched: whether sessions share their steps
    head extend     session, positions, tokens; their taps, uint8 [rows, bytes]
    head step       steps: each session with its draft; kept: a range
                    -> array_counts, and each session's arrays, which are the logits float32 [n] and their ids unless those are
                    0, 1, ...; or none
    head copy       source, session, length: starts a session with the first inputs of another
    head size       session -> cells, pending_bytes
    head release    closed: sessions to free; idle: sessions to swap out to host memory
"""

import time
from collections.abc import Sequence

from dsd_core.speculation.drafting.vocabulary_ranges import ProductShare, TokenRange
from dsd_engine.llama_cpp.ipc.draft_head import HeadInput, TapLayout
from dsd_engine.llama_cpp.ipc.messages import Message, RequestHandler
from dsd_engine.llama_cpp.ipc.replies import HeadSize, HeadSteps, reply_with
from dsd_engine.llama_cpp.worker.heads.context import HeadContext
from dsd_engine.llama_cpp.worker.heads.drafter import Chain, draft_together
from dsd_engine.llama_cpp.worker.heads.session import HeadSession
from dsd_engine.weights.gguf.head_block import Block

MAX_BATCH = 16
"""The most sessions in a step. From 32 rows on, llama.cpp would upload an LM head in host memory to the GPU for each step."""


class HeadSessions:
    """The head's sessions by the ids that the parent has given them. `attach` and `head open` come first."""

    def __init__(self) -> None:
        self._sessions: dict[int, HeadSession] = {}
        self._product_share = ProductShare()

    def attach(self, context: HeadContext) -> None:
        self._context = context

    def answers(self) -> dict[str, RequestHandler]:
        return {
            "head open": self._open,
            "head extend": self._extend,
            "head step": self._step,
            "head copy": self._copy,
            "head size": self._size,
            "head release": self._release,
        }

    def session(self, session_id: int) -> HeadSession:
        """Return a session, which is empty if its id is new."""
        if session_id not in self._sessions:
            self._sessions[session_id] = HeadSession(self._context, session_id, self._layout, self._block, self._ranges)
        return self._sessions[session_id]

    def draft(self, chains: Sequence[Chain]) -> int:
        """Draft the chains of a pass. Return the most logits that a step has computed for a session, or 0 if that was all."""
        began, kept = time.perf_counter(), self._widest_range(chains) if self._ranges else None
        for start in range(0, len(chains), self._batch):
            draft_together(chains[start : start + self._batch], kept)
        now = time.perf_counter()
        if chains and (previous := chains[0].drafter.drafted_at) is not None and self._ranges:
            self._product_share.add(now - began, now - previous, kept)
        for chain in chains:
            chain.drafter.drafted_at = now
        return kept.size if kept else 0

    def _widest_range(self, chains: Sequence[Chain]) -> TokenRange | None:
        """Return the range that suits all sessions. A step reads its rows of the LM head once, however many use them."""
        chosen = [chain.drafter.head.range_choice.best(self._product_share.value) for chain in chains]
        return None if None in chosen else max(filter(None, chosen), default=None)

    def _open(self, request: Message) -> Message:
        self._layout = TapLayout(*request.fields["layout"])
        self._block = Block(**request.fields["block"]) if request.fields["block"] else None
        self._ranges = list(map(TokenRange._make, request.fields["ranges"]))
        self._batch = MAX_BATCH if request.fields["is_batched"] else 1
        return Message("done")

    def _extend(self, request: Message) -> Message:
        fields, taps = request.fields, map(bytes, request.arrays[0])
        self.session(fields["session"]).extend(list(map(HeadInput, fields["positions"], taps, fields["tokens"])))
        return Message("done")

    def _step(self, request: Message) -> Message:
        steps = [(self.session(session_id), draft) for session_id, draft in request.fields["steps"]]
        kept = TokenRange(*request.fields["kept"]) if request.fields["kept"] else None
        found = [[array for array in logits or () if array is not None] for logits in HeadSession.step_together(steps, kept)]
        return reply_with(HeadSteps(list(map(len, found))), *[array for arrays in found for array in arrays])

    def _copy(self, request: Message) -> Message:
        fields = request.fields
        self.session(fields["session"]).copy_from(self.session(fields["source"]), fields["length"])
        return Message("done")

    def _size(self, request: Message) -> Message:
        session = self.session(request.fields["session"])
        pending_bytes = sum(len(row.taps) for row in session.pending)
        return reply_with(HeadSize(len(session.positions), pending_bytes))

    def _release(self, request: Message) -> Message:
        for session_id in request.fields["closed"]:
            self._sessions.pop(session_id, None)
            self._context.cells.free(session_id)
        for session_id in request.fields["idle"]:
            self._context.cells.swap_out(session_id)
        return Message("done")
