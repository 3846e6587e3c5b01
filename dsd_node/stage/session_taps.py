"""A session's use of the draft head on any stage: which frames are tapped, and the taps that arrive with them."""

from bisect import bisect_left
from dataclasses import dataclass, replace

from dsd_core.speculation.frames import MAX_HEAD_DEPTH, Frame
from dsd_core.wire.activations import Activations
from dsd_core.wire.heads import TAP_DTYPE, tap_format, tap_layers_from_wire
from dsd_core.wire.v1 import stage_pb2
from dsd_engine.model.draft_head import head_of, passes_taps
from dsd_engine.model.interface import Span, Taps
from dsd_node.stage.compression import decode_hidden


@dataclass(frozen=True, slots=True)
class SessionTaps:
    """The default depth of a session's frames, and the layers that are tapped for them. By default it uses no head."""

    depth: int = 0
    layers: tuple[int, ...] = ()

    @classmethod
    def of(cls, request: stage_pb2.OpenSessionRequest, span: Span, num_layers: int) -> "SessionTaps":
        """Read a new session's settings. A request for a head that this stage lacks is ignored. Raises ProtocolError."""
        layers = tap_layers_from_wire(request.taps, num_layers=num_layers)
        if not span.ends:
            return cls(request.head_depth, layers if passes_taps(span) else ())
        head = head_of(span)
        return cls(request.head_depth, head.layers) if head and head.info.taps == layers else cls()

    def resolve(self, frame: Frame) -> tuple[Frame, Taps | None]:
        """Return the frame with its depth resolved, and the request for its taps unless it is not tapped."""
        if not self.depth or not self.layers or frame.head_depth == 0:
            return frame, None
        if (depth := min(frame.head_depth or self.depth, MAX_HEAD_DEPTH)) != frame.head_depth:
            frame = replace(frame, head_depth=depth)
        return frame, Taps(self.layers)

    async def read(
        self, frame: Frame, message: stage_pb2.Frame, span: Span, received: Activations
    ) -> tuple[Frame, Taps | None]:
        """Resolve a frame as `resolve` does, with the taps of the earlier stages. Raises ProtocolError."""
        frame, taps = self.resolve(frame)
        width = span.hidden_size * bisect_left(self.layers, span.layers.start)
        if taps is None or not width:
            return frame, taps
        if not message.HasField("taps"):  # Only drafts depend on them, so the frame is computed all the same.
            return frame, None
        states = await decode_hidden(message.taps, tap_format(received), len(frame.nodes), width, TAP_DTYPE)
        return frame, Taps(self.layers, states)


NO_TAPS = SessionTaps()
