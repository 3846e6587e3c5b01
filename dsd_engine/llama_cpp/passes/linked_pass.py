"""The parent's side of a pass with late inputs, or of one that supplies them (`worker/linked_pass.py`)."""

from collections.abc import Callable, Sequence

from dsd_core.wire.hidden import DType, HiddenStates
from dsd_engine.llama_cpp.ipc.linked_pass import LinkedPass
from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.llama_cpp.passes.session_frame import Run, SessionFrame
from dsd_engine.model.late_inputs import InputsMissing


def linked_pass(kind: str, runs: Sequence[Run], vocab_size: int) -> LinkedPass | None:
    """Return how a pass of a lone frame uses links, or None. Raises InputsMissing if late inputs would serve several passes."""
    if not runs or runs[-1].first.index is None:
        return None
    frame = runs[-1].frame
    late, feeds, arrival = frame.rows.late, frame.rows.feeds, frame.arrival
    session = late.source if late else feeds
    if session is None:
        return None
    if runs[-1].count < len(arrival.ids):
        if late:
            raise InputsMissing
        return None
    place = kind, session.session_id.hex(), arrival.parents[0], len(arrival.ids), feeds.link if feeds else 0
    return LinkedPass(*place, late.source.link, late.wait, vocab_size, late.end_tokens) if late else LinkedPass(*place)


def take_late_inputs(frame: SessionFrame, reply: Message, readout: Callable[[], Message] | None) -> Message | None:
    """Complete a frame with the inputs that its pass is computing, and return the `readout`, which depends on them."""
    arrived_at, tokens, *states = reply.arrays
    hidden = HiddenStates(DType.FLOAT32, len(tokens), states[0].shape[1], states[0].tobytes()) if states else None
    late = frame.rows.late
    assert late is not None, "the frame has waited for its inputs"
    late.on_arrival(tokens.tolist(), hidden, arrived_at.item())
    frame.fill(reply.arrays[-1])
    return readout() if readout else None
