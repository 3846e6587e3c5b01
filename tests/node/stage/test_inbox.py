"""A session's inbox: its bounds, and how it merges the frames of a prompt."""

import asyncio
from dataclasses import replace

import pytest

from dsd_core.speculation.frames import NO_TIME, Frame, FrameRow
from dsd_core.speculation.ids import ROOT
from dsd_core.wire.hidden import DType, HiddenStates
from dsd_node.stage.inbox import MAX_QUEUED_BYTES, MAX_QUEUED_FRAMES, MAX_QUEUED_ROWS, InboundFrame, Inbox, SharedBytes
from testbed.simulation.world import simulated


def a_frame(number, nbytes=0):
    hidden = HiddenStates(DType.FLOAT32, 1, nbytes // 4, bytes(nbytes)) if nbytes else None
    return InboundFrame(Frame((), ROOT), hidden, NO_TIME, False, number)


def part(start, stop, *, ends=False, **fields):
    """Positions [start, stop) of a prompt. The hidden state of each row is its id."""
    ids = range(start + 1, stop + 1)
    rows = tuple(FrameRow(row, row - 1, 0, ends and row == stop) for row in ids)
    hidden = HiddenStates(DType.FLOAT32, len(rows), 1, b"".join(row.to_bytes(4) for row in ids))
    return InboundFrame(Frame(rows, stop), hidden, NO_TIME, False, 0.0, **fields)


async def filled(*frames, shared=None):
    inbox = Inbox(shared)
    async with asyncio.timeout(10):
        for frame in frames:
            await inbox.put(frame)
    return inbox


async def is_blocked(inbox, frame):
    putting = asyncio.create_task(inbox.put(frame))
    await asyncio.sleep(0)
    return putting.cancel()


@pytest.mark.parametrize(("nbytes", "room"), [(0, MAX_QUEUED_FRAMES), (MAX_QUEUED_BYTES // 4, 4), (2 * MAX_QUEUED_BYTES, 1)])
@simulated
async def test_a_full_inbox_blocks_the_sender_and_keeps_frame_order(nbytes, room):
    inbox = await filled(*(a_frame(number, nbytes) for number in range(room)))
    async with asyncio.timeout(10):
        bringing = asyncio.create_task(inbox.put(a_frame(room, nbytes)))
        await asyncio.sleep(0.01)
        assert not bringing.done()
        for number in range(room + 1):
            assert inbox.first().at == number
            assert inbox.consume(0) == 1
            await bringing


@pytest.mark.parametrize("rows", [16, 512])
async def test_a_prompt_is_bounded_by_its_rows_whatever_the_size_of_its_frames(rows):
    inbox = await filled(*(part(start, start + rows) for start in range(0, MAX_QUEUED_ROWS, rows)))
    assert await is_blocked(inbox, part(MAX_QUEUED_ROWS, MAX_QUEUED_ROWS + 1))


async def test_sessions_share_the_memory_for_large_passes_and_return_it():
    shared, frame = SharedBytes(MAX_QUEUED_BYTES), a_frame(0, MAX_QUEUED_BYTES)
    one, other = await filled(frame, frame, shared=shared), await filled(frame, shared=shared)
    assert await is_blocked(one, frame)
    assert await is_blocked(other, frame)
    one.close()
    assert not await is_blocked(other, frame)


@pytest.mark.parametrize("max_rows", [1, 7, 16, 20, 100])
async def test_a_prompt_is_taken_in_chunks_of_any_size(max_rows):
    inbox, whole = await filled(part(0, 16), part(16, 32), part(32, 45, ends=True)), part(0, 45, ends=True)
    for expected in whole.chunks(max_rows):
        found = inbox.peek(max_rows)
        assert (found.frame.nodes, found.hidden) == (expected.frame.nodes, expected.hidden)
        assert found.frame.keep >= found.frame.nodes[-1].id
        inbox.consume(len(found.frame.nodes))
    assert not inbox


@pytest.mark.parametrize(
    "frames",
    [
        (part(0, 8, ends=True), part(8, 16)),
        (part(0, 8), part(9, 16)),
        (part(0, 8), part(8, 16, is_indivisible=True)),
        (part(0, 8, is_indivisible=True), part(8, 16)),
        (part(0, 8), replace(a_frame(0), is_waiting=True, replay_to=3), part(8, 16)),
    ],
    ids=["after a verdict", "another branch", "before an image", "after an image", "a replay"],
)
async def test_only_frames_that_continue_a_prompt_are_merged(frames):
    inbox = await filled(*frames)
    async with asyncio.timeout(10):
        await inbox.gather(100, fixed_seconds=1000.0)
    assert len(inbox.peek(100).frame.nodes) == 8


@simulated
async def test_a_pass_waits_for_the_rows_that_the_sender_has_ready_and_no_others():
    inbox = await filled(part(0, 8, ready_rows=8))
    gathering = asyncio.create_task(inbox.gather(100, fixed_seconds=1000.0))
    await asyncio.sleep(0.01)
    assert not gathering.done()
    await inbox.put(part(8, 16, ready_rows=0))
    await asyncio.wait_for(gathering, 10)


async def test_a_pass_starts_without_rows_that_arrive_too_slowly():
    inbox = await filled(part(0, 8, ready_rows=1000))
    await asyncio.wait_for(inbox.gather(1000, fixed_seconds=0.02), 10)
    assert len(inbox.peek(1000).frame.nodes) == 8
