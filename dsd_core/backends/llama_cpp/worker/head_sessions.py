"""The sessions of the worker's draft head, and the requests that manage them. Drafts come with a pass (`sampler.py`).

    head open       layout, block: the fields of `TapLayout`, and those of `Block` for a head that drafts blocks
    head extend     session, positions, tokens; their taps, uint8 [rows, bytes]
    head step       session, draft -> the logits float32 [n], and their ids unless they are 0, 1, ...; or no array
    head copy       source, session, length: starts a session with the first inputs of another
    head size       session -> cells, pending_bytes
    head release    closed: sessions to free; idle: sessions to swap out to host memory
"""

from dsd_core.backends.llama_cpp.ipc.messages import Message, RequestHandler
from dsd_core.backends.llama_cpp.worker.head_context import HeadContext
from dsd_core.backends.llama_cpp.worker.head_session import HeadInput, HeadSession, TapLayout
from dsd_core.gguf.head_block import Block


class HeadSessions:
    """The head's sessions by the ids that the parent has given them. `attach` and `head open` come first."""

    def __init__(self) -> None:
        self._sessions: dict[int, HeadSession] = {}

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
            self._sessions[session_id] = HeadSession(self._context, session_id, self._layout, self._block)
        return self._sessions[session_id]

    def _open(self, request: Message) -> Message:
        self._layout = TapLayout(*request.fields["layout"])
        self._block = Block(**request.fields["block"]) if request.fields["block"] else None
        return Message("done")

    def _extend(self, request: Message) -> Message:
        fields, taps = request.fields, map(bytes, request.arrays[0])
        self.session(fields["session"]).extend(list(map(HeadInput, fields["positions"], taps, fields["tokens"])))
        return Message("done")

    def _step(self, request: Message) -> Message:
        logits = self.session(request.fields["session"]).next_logits(request.fields["draft"])
        return Message("logits", {}, [array for array in logits or () if array is not None])

    def _copy(self, request: Message) -> Message:
        fields = request.fields
        self.session(fields["session"]).copy_from(self.session(fields["source"]), fields["length"])
        return Message("done")

    def _size(self, request: Message) -> Message:
        session = self.session(request.fields["session"])
        pending_bytes = sum(len(row.taps) for row in session.pending)
        return Message("size", {"cells": len(session.positions), "pending_bytes": pending_bytes})

    def _release(self, request: Message) -> Message:
        for session_id in request.fields["closed"]:
            self._sessions.pop(session_id, None)
            self._context.cells.free(session_id)
        for session_id in request.fields["idle"]:
            self._context.cells.swap_out(session_id)
        return Message("done")
