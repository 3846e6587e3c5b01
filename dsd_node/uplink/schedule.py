"""Decides which piece leaves next on a link, and on which connection. This module has no clock and does no I/O.

Drafts go before prompts, and sessions of one kind take turns. While the window is full, each kind may still have half a window
in flight, so that drafts never wait for a prompt, and a prompt never starves.
"""

import heapq
import math
from collections import deque
from dataclasses import dataclass, field

from dsd_node.uplink.reassembly import MAX_PIECE_BYTES, MAX_WAITING_PIECES
from dsd_node.uplink.window import CongestionWindow

PIECES_PER_WINDOW, MIN_PIECE_BYTES = 16, 4 << 10
"""The size of a piece: two for each connection fill the window. Smaller ones would cost more CPU time."""
OVERDUE_ROUND_TRIPS = 2.5
"""The age at which a piece is sent again on another connection. TCP itself repairs most losses within two round trips."""
ASK_SECONDS = 0.05
"""The interval at which a session that has reached its receiver's limit asks for a new one."""


@dataclass(order=True, slots=True)
class FramePiece:
    """A part of a serialized frame. One without `data` only asks for the receiver's limit."""

    index: int
    frame_bytes: int = field(default=0, compare=False)
    data: bytes = field(default=b"", compare=False)
    is_prompt: bool = field(default=False, compare=False)
    is_queued: bool = field(default=False, compare=False)
    is_delivered: bool = field(default=False, compare=False)


@dataclass(eq=False, slots=True)
class SessionFlow:
    """The pieces of one session."""

    session_id: bytes
    unsent: list[FramePiece] = field(default_factory=list)
    """A heap, so that a piece which is sent again goes first."""
    next_index: int = 0
    limit: int = MAX_WAITING_PIECES
    """The index from which the receiver drops pieces, as far as it is known."""
    ask_at: float = 0.0
    delivered_bytes: int = 0

    def first(self) -> FramePiece | None:
        """Return the earliest piece that has still to be sent."""
        while self.unsent and self.unsent[0].is_delivered:
            heapq.heappop(self.unsent)
        return self.unsent[0] if self.unsent else None

    def queue(self, piece: FramePiece) -> None:
        if piece.data and not (piece.is_queued or piece.is_delivered):
            piece.is_queued = True
            heapq.heappush(self.unsent, piece)


@dataclass(slots=True)
class _Sent:
    flow: SessionFlow
    piece: FramePiece
    at: float
    in_flight: int
    """The link's bytes in flight, including this piece."""
    is_written_off: bool = False


@dataclass(eq=False, slots=True)
class UplinkConnection:
    """One TCP connection's pieces in flight, oldest first."""

    is_up: bool = False
    sent: deque[_Sent] = field(default_factory=deque)
    nbytes: int = 0

    @property
    def is_usable(self) -> bool:
        return self.is_up and not (self.sent and self.sent[0].is_written_off)


class UplinkSchedule:
    """The state of one link. After every change, and regularly while it `is_busy`, send what `take` returns."""

    def __init__(self, connections: int, round_trip: float, *, is_slow: bool = False) -> None:
        self.window = CongestionWindow(round_trip, is_slow=is_slow)
        self.connections = [UplinkConnection() for _ in range(connections)]
        self.flows: list[SessionFlow] = []
        """The open flows, least recently served first."""
        self.prompt_bytes = self._draft_bytes = 0
        """The bytes in flight of each kind, without those that have been written off."""

    @property
    def is_busy(self) -> bool:
        """Whether any piece has still to be delivered."""
        return self._in_flight > 0 or any(flow.first() for flow in self.flows)

    def has_undelivered(self, flow: SessionFlow) -> bool:
        sent = (each.piece for connection in self.connections for each in connection.sent if each.flow is flow)
        return any(piece.data and not piece.is_delivered for piece in (*flow.unsent, *sent))

    def add_frame(self, flow: SessionFlow, content: bytes, *, is_prompt: bool) -> None:
        """Queue a serialized frame, in pieces of equal size."""
        most = min(max(self.window.nbytes // PIECES_PER_WINDOW, MIN_PIECE_BYTES), MAX_PIECE_BYTES)
        size = math.ceil(len(content) / math.ceil(len(content) / most))
        for start in range(0, len(content), size):
            flow.queue(FramePiece(flow.next_index, len(content), content[start : start + size], is_prompt))
            flow.next_index += 1

    def has_room_for_drafts(self, other_window: int = 0) -> bool:
        """Return whether a draft may leave. `other_window` is the largest among the uplink's links that carry a prompt."""
        return self._in_flight < self.window.nbytes or self._draft_bytes < max(self.window.nbytes, other_window) / 2

    def take(self, now: float, other_window: int = 0) -> list[tuple[UplinkConnection, SessionFlow, FramePiece]]:
        """Return the pieces that leave now, each with its connection."""
        patience = OVERDUE_ROUND_TRIPS * self.window.expected_seconds
        for connection in self.connections:
            if connection.is_usable and connection.sent and now - connection.sent[0].at > patience:
                self._write_off(connection)
        usable, leaving = [connection for connection in self.connections if connection.is_usable], []
        while usable and (chosen := self._next_piece(now, other_window)):
            flow, piece = chosen
            connection = min(usable, key=lambda connection: connection.nbytes)
            self._count(connection, piece, +1)
            connection.sent.append(_Sent(flow, piece, now, self._in_flight))
            leaving.append((connection, flow, piece))
        return leaving

    def on_acknowledged(self, connection: UplinkConnection, limit: int, now: float) -> None:
        """Record the answer to the oldest piece in flight on a connection."""
        sent = connection.sent.popleft()
        flow, piece = sent.flow, sent.piece
        if not sent.is_written_off:
            self._count(connection, piece, -1)
        self.window.on_acknowledged(max(now - sent.at, 1e-6), sent.in_flight, now)
        flow.limit = max(flow.limit, limit) if limit else 0  # Answers on different connections overtake each other.
        if piece.index >= limit:
            flow.queue(piece)
        elif not piece.is_delivered:
            piece.is_delivered = True
            flow.delivered_bytes += len(piece.data)

    def on_broken(self, connection: UplinkConnection) -> None:
        """Queue the pieces of a broken connection again."""
        self._write_off(connection)
        connection.sent.clear()
        connection.is_up = False

    @property
    def _in_flight(self) -> int:
        return self.prompt_bytes + self._draft_bytes

    def _next_piece(self, now: float, other_window: int) -> tuple[SessionFlow, FramePiece] | None:
        window, prompt = self.window, None
        for flow in self.flows:
            if (piece := flow.first()) is None:
                continue
            if piece.index >= flow.limit:
                if now >= flow.ask_at:
                    flow.ask_at = now + ASK_SECONDS
                    return flow, FramePiece(0)
            elif piece.is_prompt:
                prompt = prompt or flow
            elif self.has_room_for_drafts(other_window):
                return self._serve(flow)
        has_room = self._in_flight < window.nbytes or self.prompt_bytes < window.nbytes / 2
        return self._serve(prompt) if prompt and has_room and not window.is_draining(now) else None

    def _serve(self, flow: SessionFlow) -> tuple[SessionFlow, FramePiece]:
        self.flows.remove(flow)
        self.flows.append(flow)
        piece = heapq.heappop(flow.unsent)
        piece.is_queued = False
        return flow, piece

    def _write_off(self, connection: UplinkConnection) -> None:
        for sent in connection.sent:
            if not sent.is_written_off:
                sent.is_written_off = True
                self._count(connection, sent.piece, -1)
                sent.flow.queue(sent.piece)

    def _count(self, connection: UplinkConnection, piece: FramePiece, sign: int) -> None:
        nbytes = sign * len(piece.data)
        connection.nbytes += nbytes
        if piece.is_prompt:
            self.prompt_bytes += nbytes
        else:
            self._draft_bytes += nbytes
