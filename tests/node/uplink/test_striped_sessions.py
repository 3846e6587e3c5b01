"""Sessions whose frames cross a long link in pieces, between real stages on loopback."""

import asyncio
import secrets
from contextlib import asynccontextmanager
from dataclasses import replace
from unittest.mock import NonCallableMock

import pytest
import pytest_asyncio

from dsd_core.address import Address
from dsd_core.errors import Code, ProtocolError, Refused, TimedOut
from dsd_core.network.links.paths import RelayAddress
from dsd_core.network.rpc.shared_channels import SharedChannel
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.wire.v1 import stage_pb2
from dsd_node.rpc.stage import StageService
from dsd_node.stage import inbox
from dsd_node.uplink import links, reassembly, schedule, striped_link
from dsd_node.uplink.schedule import UplinkSchedule
from dsd_node.uplink.striped_link import CONNECTIONS
from dsd_node.uplink.window import FIRST_WINDOW_BYTES
from testbed.emulation.faulty_link import FaultyLink
from testbed.simulation.world import simulated
from tests.conftest import dial, eventually, swarm_of
from tests.node.conftest import close_session, open_raw

PROMPT = [5 + index % 40 for index in range(100)]


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    """Split even the tiny model's frames into many pieces."""
    monkeypatch.setattr(schedule, "MIN_PIECE_BYTES", 200)
    monkeypatch.setattr(schedule, "PIECES_PER_WINDOW", 1 << 20)


@pytest_asyncio.fixture(loop_scope="session")
async def two_stages(target):
    """Two stages that know no link yet."""
    async with swarm_of(target, 2) as swarm:
        yield swarm


@asynccontextmanager
async def distant(swarm):
    """Yield the nodes, of which the second is behind a long link, and that link. The first has measured it."""
    first, second = swarm.nodes
    async with FaultyLink(Address.parse(second.address), delay=0.006) as link:
        nodes = [first, replace(second, address=str(link.address))]
        async with open_raw(nodes) as session:
            await eventually(lambda: not next_stage(first).is_undecided)
            for node in swarm.nodes:
                await close_session(node, session.session_id)
        await swarm.is_free()
        yield nodes, link


def next_stage(node):
    (stage,) = node.service.uplink._stages.values()
    return stage


def connections_up(node):
    return sum(connection.is_up for connection in next_stage(node).striped.schedule.connections)


@pytest.mark.faults("sessions")
async def test_concurrent_sessions_share_the_connections_and_decode_exactly(two_stages, target):
    async def decode(prompt):
        async with open_raw(nodes) as session:
            await eventually(lambda: connections_up(nodes[0]) == CONNECTIONS)
            target.greedy(prompt, 6).assert_same(await session.greedy(prompt, 6))
            assert nodes[1].service.sessions.running[session.session_id].pieces.limit > reassembly.MAX_WAITING_PIECES + 50

    async with distant(two_stages) as (nodes, link):
        await asyncio.gather(*(decode(PROMPT[start:]) for start in range(3)))
        assert link.dialled == CONNECTIONS + 4, "the test itself dials once for each session"
        await two_stages.is_free()
        await eventually(lambda: connections_up(nodes[0]) == 0)


@pytest.mark.faults("sessions")
async def test_a_first_session_moves_to_pieces_in_the_middle_of_its_answer(two_stages, target):
    first, second = two_stages.nodes
    async with (
        FaultyLink(Address.parse(second.address), delay=0.006) as link,
        open_raw([first, replace(second, address=str(link.address))]) as session,
    ):
        target.greedy(PROMPT[:8], 30).assert_same(await session.greedy(PROMPT[:8], 30))
        assert second.service.sessions.running[session.session_id].pieces.limit > reassembly.MAX_WAITING_PIECES


@pytest.mark.parametrize("kind", [Address, RelayAddress])
@pytest.mark.parametrize(("session_id", "stay_open"), [(b"session", True), (b"", False)])
@simulated
async def test_only_connections_that_have_carried_no_session_close_at_once(kind, session_id, stay_open):
    def channel():
        return NonCallableMock(SharedChannel, is_relayed=kind is RelayAddress)

    own = channel()
    link = striped_link.StripedLink(channel(), lambda: [own], 0.05, lambda: 0)
    link._keep_streaming = lambda *_: asyncio.Event().wait()
    flow = link.open_flow(session_id)
    await asyncio.sleep(0)
    link.close_flow(flow)
    await asyncio.wait([link._running], timeout=0.05 if stay_open else 5)
    assert own.close.called != stay_open
    await link.close()


@pytest.mark.faults("sessions")
async def test_a_near_link_that_is_slow_gets_a_window_that_starts_small(two_stages, target, monkeypatch):
    monkeypatch.setattr(links, "LAN_ROUND_TRIP", 0.05)
    first, second = two_stages.nodes
    async with FaultyLink(Address.parse(second.address), bandwidth=125_000) as link:
        found = []
        for _ in range(2):
            async with open_raw([first, replace(second, address=str(link.address))]) as session:
                await eventually(lambda: not next_stage(first).is_undecided)
                found.append(striped := next_stage(first).striped)
                assert striped.schedule.window.nbytes < FIRST_WINDOW_BYTES / 2
                target.greedy(PROMPT, 4).assert_same(await session.greedy(PROMPT, 4))
            await two_stages.is_free()
    assert found[0] is found[1]


async def test_a_lan_keeps_one_connection(two_stages, target, monkeypatch):
    monkeypatch.setattr(links, "LAN_ROUND_TRIP", 1.0)  # A busy test machine delays every ping.
    monkeypatch.setattr(links, "SLOW_BYTES_PER_SECOND", links.RATE_PIECE_BYTES)
    first, second = two_stages.nodes
    async with (
        FaultyLink(Address.parse(second.address)) as link,
        open_raw([first, replace(second, address=str(link.address))]) as session,
    ):
        await eventually(lambda: not next_stage(first).is_undecided)
        target.greedy(PROMPT, 4).assert_same(await session.greedy(PROMPT, 4))
        assert next_stage(first).striped is None
        assert link.dialled == 2


@pytest.mark.faults("sessions")
async def test_a_stage_gets_whole_frames_only_while_it_refuses_pieces(target, monkeypatch):
    """The stage refuses like one that is loading its layers."""
    stream_pieces, refuses = StageService.StreamPieces, True

    async def stream_or_refuse(self, requests, context):
        if refuses:
            raise Refused("this node is still loading its layers", code=Code.LOADING)
        async for answer in stream_pieces(self, requests, context):
            yield answer

    async def is_striped_after_an_answer():
        async with open_raw(nodes) as session:
            await eventually(lambda: not next_stage(nodes[0]).is_checking)
            target.greedy(PROMPT, 2).assert_same(await session.greedy(PROMPT, 2))
        await swarm.is_free()
        return next_stage(nodes[0]).striped is not None

    monkeypatch.setattr(StageService, "StreamPieces", stream_or_refuse)
    async with swarm_of(target, 2) as swarm, distant(swarm) as (nodes, _):
        assert not await is_striped_after_an_answer()
        refuses = False
        assert await is_striped_after_an_answer()
        refuses = True
        async with open_raw(nodes) as session:
            await eventually(lambda: next_stage(nodes[0]).striped.is_refused)
            for node in swarm.nodes:
                await close_session(node, session.session_id)
        assert not await is_striped_after_an_answer()


@pytest.mark.parametrize("fault", ["reset", "silence"])
async def test_the_pieces_of_failed_connections_take_the_others(two_stages, target, monkeypatch, fault):
    last = Address.parse(two_stages.nodes[1].address)
    async with FaultyLink(last, delay=0.006) as faulty, distant(two_stages) as (nodes, _):
        monkeypatch.setattr(links, "parallel_paths", lambda chosen, _, count: (chosen, faulty.address) * (count // 2))
        async with open_raw(nodes) as session:
            await eventually(lambda: connections_up(nodes[0]) == CONNECTIONS)
            connections = next_stage(nodes[0]).striped.schedule.connections
            faulty.stall()
            decoding = asyncio.create_task(session.greedy(PROMPT, 6))
            await eventually(lambda: all(connection.sent for connection in connections[1::2]))
            if fault == "reset":
                faulty.cut()
            target.greedy(PROMPT, 6).assert_same(await decoding)


async def test_a_link_that_delivers_nothing_ends_the_session(two_stages, monkeypatch):
    monkeypatch.setattr(striped_link, "SILENCE_SECONDS", 0.4)
    async with distant(two_stages) as (nodes, link), open_raw(nodes) as session:
        link.black_hole()
        await session.send_run(PROMPT, 0)
        assert isinstance(await session.failure(), TimedOut)


@pytest.mark.faults("sessions")
async def test_a_slow_stage_holds_back_its_own_session_only(two_stages, target, monkeypatch):
    monkeypatch.setattr(inbox, "MAX_QUEUED_ROWS", 1)
    async with distant(two_stages) as (nodes, _), open_raw(nodes, capacity=512) as slow, open_raw(nodes) as other:
        served, may_go_on = nodes[1].service.sessions.running[slow.session_id], asyncio.Event()
        compute_chunk = served._compute_chunk

        async def held(part):
            await may_go_on.wait()
            return await compute_chunk(part)

        served._compute_chunk, parent = held, 0
        for part in range(4):
            parent = (await slow.send_run(PROMPT, parent, wanted=[-1] if part == 3 else []))[-1]
            await asyncio.sleep(0.05)
        target.greedy(PROMPT, 3).assert_same(await other.greedy(PROMPT, 3))
        assert 0 < len(served.pieces._waiting) <= reassembly.MAX_WAITING_PIECES
        may_go_on.set()
        target.greedy(PROMPT * 4, 1).assert_same([(await slow.verdict()).choice])


async def test_rejected_drafts_are_dropped_while_they_wait_for_the_link(two_stages, target, monkeypatch):
    async with distant(two_stages) as (nodes, _), open_raw(nodes) as session:
        tip = (await session.send_run(PROMPT, 0))[-1]
        await session.verdict()
        first, second = (node.service.sessions.running[session.session_id] for node in nodes)
        with monkeypatch.context() as full_link:
            full_link.setattr(UplinkSchedule, "has_room_for_drafts", lambda *_: False)
            good, bad, child = ids = [tip + 1, tip + 2, tip + 3]
            await session.send(nodes=ids, parents=[tip, tip, bad], tokens=[7, 8, 9], wants_verdict=[True] * 3, keep=tip)
            await eventually(lambda: first._computed_to == child)
            first.prune([bad])
        next_stage(nodes[0]).striped._send_due()
        verdict = await session.verdict()
        assert (verdict.node, [verdict.choice]) == (good, target.greedy([*PROMPT, 7], 1).token_ids)
        assert [row in second._tree for row in ids] == [True, False, False]


async def limit_after(node, **piece):
    async with dial(node) as channel:
        call = stage_stub(channel).StreamPieces(iter([stage_pb2.StreamPiecesRequest(**piece)]), timeout=5)
        return [answer.limit async for answer in call]


async def test_only_the_upstream_stage_can_feed_a_session(two_stages, target):
    async with distant(two_stages) as (nodes, _), open_raw(nodes) as session:
        for session_id in (session.session_id, secrets.token_bytes(16)):  # The caller even owns the first one.
            assert await limit_after(nodes[1], session_id=session_id, frame_bytes=3, data=b"bad") == [0]
        target.greedy(PROMPT, 3).assert_same(await session.greedy(PROMPT, 3))


async def test_a_malformed_piece_ends_its_own_session_only(one_stage, target):
    async with open_raw(one_stage.nodes) as bad, open_raw(one_stage.nodes) as good:
        await bad.frames.write(stage_pb2.StreamFramesRequest(session_id=bad.session_id, continues_in_pieces=True))
        await limit_after(one_stage.nodes[0], session_id=bad.session_id, frame_bytes=3, data=b"\xff\xff\xff")
        assert isinstance(await bad.failure(), ProtocolError)
        target.greedy(PROMPT, 3).assert_same(await good.greedy(PROMPT, 3))


async def test_a_frame_on_the_stream_after_the_change_to_pieces_is_refused(one_stage):
    async with open_raw(one_stage.nodes) as session:
        await session.frames.write(stage_pb2.StreamFramesRequest(session_id=session.session_id, continues_in_pieces=True))
        await session.send_run(PROMPT, 0)
        assert isinstance(await session.failure(), ProtocolError)
