"""The frames that a stage taps, and the taps that it accepts from the previous stage."""

from types import SimpleNamespace

import pytest

from dsd_core.activations.formats import Activations
from dsd_core.errors import ProtocolError
from dsd_core.speculation.frames import MAX_HEAD_DEPTH, Frame, FrameRow, HeadInfo
from dsd_core.wire.hidden import DType, HiddenStates, hidden_to_wire
from dsd_core.wire.v1 import stage_pb2
from dsd_engine.model.interface import Taps
from dsd_node.stage.session_taps import SessionTaps

LAYERS, TAPS = 8, (2, 4, 7)
EAGLE3 = SimpleNamespace(info=HeadInfo("eagle3", TAPS), layers=TAPS)
MTP = SimpleNamespace(info=HeadInfo("mtp"), layers=(LAYERS,))
ROWS = (FrameRow(1, 0, 5), FrameRow(2, 1, 6))


def span(start, stop, head=None, width=4):
    layers = range(start, stop)
    return SimpleNamespace(layers=layers, ends=stop == LAYERS, draft_head=head, hidden_size=width, states=DType.FLOAT32)


async def read(stage, *, depth=3, taps=TAPS, frame_depth=None, tensor=None):
    session = SessionTaps.of(stage_pb2.OpenSessionRequest(head_depth=depth, taps=taps), stage, LAYERS)
    message = stage_pb2.Frame(taps=tensor and hidden_to_wire(tensor))
    frame, found = await session.read(Frame(ROWS, 1, frame_depth), message, stage, Activations.FP32)
    return found and (frame.head_depth, found)


async def test_a_frame_is_tapped_only_if_its_session_and_the_frame_ask_for_it():
    assert await read(span(0, 3), frame_depth=5) == (5, Taps(TAPS))
    assert await read(span(0, 3), frame_depth=0) is None
    assert await read(span(0, 3), frame_depth=5, depth=0) is None
    assert await read(span(0, 3), frame_depth=5, taps=()) is None
    assert await read(span(0, 3), depth=2**32 - 1) == (MAX_HEAD_DEPTH, Taps(TAPS))


async def test_a_request_for_another_head_is_ignored():
    assert await read(span(0, 8, EAGLE3)) == (3, Taps(TAPS))
    assert await read(span(0, 8, EAGLE3), taps=(2, 4, 6)) is await read(span(0, 8, MTP)) is await read(span(0, 8)) is None


async def test_behind_a_stage_that_drops_taps_only_mtp_drafts():
    assert await read(span(3, 8, MTP), taps=()) == (3, Taps((LAYERS,)))
    assert await read(span(3, 8, EAGLE3)) is None


async def test_incoming_taps_must_have_the_agreed_shape():
    tensor = HiddenStates(DType.BFLOAT16, 2, 8, bytes(32))
    assert await read(span(5, 8, EAGLE3), tensor=tensor) == (3, Taps(TAPS, tensor))
    for wrong in ((DType.FLOAT16, 2, 8, bytes(32)), (DType.BFLOAT16, 1, 16, bytes(32)), (DType.BFLOAT16, 2, 8, bytes(1 << 20))):
        with pytest.raises(ProtocolError):
            await read(span(5, 8, EAGLE3), tensor=HiddenStates(*wrong))
    with pytest.raises(ProtocolError, match="taps at most 8 layers from 1 to 7"):
        await read(span(0, 3), taps=range(1, 10))
