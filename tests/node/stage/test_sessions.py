"""Opening, closing and losing sessions: memory is reserved exactly, and always released."""

import asyncio
import gc
import secrets
import threading
from typing import Any

import grpc.aio
import pytest

from dsd_core.address import Address
from dsd_core.errors import DsdError, OutOfCapacity, ProtocolError, Refused, TimedOut
from dsd_core.membership.ids import PeerId, public_bytes_of
from dsd_core.network.identity import Identity
from dsd_core.network.rpc import shared_channels
from dsd_core.network.rpc.shared_channels import SharedChannels
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.network.status import abort, error_of
from dsd_core.network.transport import Secure
from dsd_core.release import PROTOCOL_VERSION
from dsd_core.wire.v1 import stage_pb2, stage_pb2_grpc
from dsd_engine.pytorch import kv_cache
from dsd_node.rpc import stage as service
from dsd_node.rpc.promised_sessions import EarlyStreams
from dsd_node.stage import session as served_session
from dsd_node.stage.downstream import Downstream
from testbed.simulation.world import simulated
from tests.conftest import LAYERS, POSITIONS, InProcessNode, InProcessSwarm, TinyModel, dial, eventually
from tests.node.conftest import RawSession, close_session, failure_of, open_raw, refusal, session_fields

PROMPT = [5, 6, 7, 8]
NOWHERE: dict[str, Any] = {"downstream": "127.0.0.1:1", "downstream_peer": public_bytes_of(Identity.ephemeral().peer_id)}


async def describe(node: InProcessNode, version: int = PROTOCOL_VERSION) -> Any:
    async with dial(node) as channel:
        return await stage_stub(channel).Describe(stage_pb2.DescribeRequest(protocol_version=version), timeout=5)


# -- describing --------------------------------------------------------------------------------------------------------


async def test_describe_reports_the_layers_model_and_dtype(two_stages: InProcessSwarm, target: TinyModel) -> None:
    first, last = [await describe(node) for node in two_stages.nodes]
    assert (first.first_layer, first.end_layer, last.first_layer, last.end_layer) == (0, 2, 2, LAYERS)
    for said in (first, last):
        assert said.protocol_version == PROTOCOL_VERSION
        assert said.model == str(target)
        assert said.manifest_hash.hex() == target.source.manifest_hash
        assert (said.num_layers, said.hidden_size, said.max_positions) == (LAYERS, 32, POSITIONS)
        assert said.vocab_size == target.source.vocab_size
        assert said.dtype == stage_pb2.DATA_TYPE_FLOAT32


@pytest.mark.parametrize("version", [0, PROTOCOL_VERSION - 1])
async def test_a_caller_of_an_earlier_protocol_is_told_to_update(one_stage: InProcessSwarm, version: int) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await describe(one_stage.nodes[0], version)
    error = error_of(caught.value, "")
    assert type(error) is Refused
    assert str(error).endswith(f"this machine speaks {version}; update DSD on this machine")


# -- memory ------------------------------------------------------------------------------------------------------------


async def test_a_session_reserves_exactly_the_kv_bytes_of_its_capacity(new_swarm: InProcessSwarm, target: TinyModel) -> None:
    node = await new_swarm.start(target, range(1, 3))
    async with dial(node) as channel:
        stub = stage_stub(channel)
        request = stage_pb2.OpenSessionRequest(session_id=bytes(16), **session_fields(node, 100), **NOWHERE)
        opened = await stub.OpenSession(request)
        # Keys and values of two layers, two heads of eight floats each.
        assert opened.reserved_bytes == node.engine.span.kv_bytes(100) == 100 * 2 * 2 * 2 * 8 * 4
        assert node.engine.reserved_bytes == opened.reserved_bytes
        await stub.CloseSession(stage_pb2.CloseSessionRequest(session_id=bytes(16)))
        assert (node.sessions, node.engine.reserved_bytes) == (0, 0)


@simulated
async def test_streams_may_arrive_before_their_session_opens(one_stage: InProcessSwarm) -> None:
    """Streams and the OpenSession request travel separately."""
    node = one_stage.nodes[0]
    async with open_raw([node]) as session:
        expected = await session.greedy(PROMPT, 1)
    async with dial(node) as channel:
        session = RawSession([stage_stub(channel)], secrets.token_bytes(16))
        session.frames = session.stubs[0].StreamFrames()
        session.answers = session.stubs[0].StreamVerdicts(stage_pb2.StreamVerdictsRequest(session_id=session.session_id))
        await session.send_run(PROMPT, 0)
        await eventually(lambda: session.session_id in node.service._early_streams)
        assert node.sessions == 0
        assert await refusal(node, session_id=bytes(16)) is None
        await close_session(node, bytes(16))
        assert session.session_id in node.service._early_streams, "another session's opening is not this one's"
        assert await refusal(node, session_id=session.session_id) is None
        assert [(await session.verdict()).choice] == expected
        session.frames.cancel()


async def test_memory_of_early_streams_is_bounded(one_stage: InProcessSwarm, monkeypatch: pytest.MonkeyPatch) -> None:
    """No memory is reserved for them yet. A client that opens its session first is still served."""
    node, frame = one_stage.nodes[0], stage_pb2.Frame(tokens=[2**32 - 1] * 20_000)
    floods = [stage_pb2.StreamFramesRequest(session_id=secrets.token_bytes(16), frame=frame) for _ in range(5)]
    room = node.service._early_streams._budget
    monkeypatch.setattr(room, "total", 9 * floods[0].ByteSize())
    async with dial(node) as channel:
        waiting = [stage_stub(channel).StreamFrames() for _ in floods]
        for frames, flood in zip(waiting[:4], floods, strict=False):
            await frames.write(flood)
        await eventually(lambda: room.free == 5 * floods[0].ByteSize())
        await waiting[4].write(floods[4])
        refused = await failure_of(waiting[4])
        assert isinstance(refused, OutOfCapacity)
        assert refused.retry_after is not None, "what waits will not wait for long"
        async with open_raw([node]) as session:
            assert len(await session.greedy(PROMPT, 2)) == 2
        for frames in waiting:
            frames.cancel()
    await eventually(lambda: room.free == room.total)


async def test_an_upstream_stage_may_send_early_frames_for_many_sessions() -> None:
    """The next stage sees the frames of many clients as coming from one peer. Other peers get as much capacity."""
    openings, a_mebibyte_and_its_nodes = EarlyStreams(), 33 << 15
    peers = [PeerId("the stage before"), PeerId("another")] * 30
    waiting = [
        asyncio.create_task(openings.wait_opened(secrets.token_bytes(16), peer, a_mebibyte_and_its_nodes)) for peer in peers
    ]
    await asyncio.sleep(0)
    assert not any(task.done() for task in waiting)
    for task in waiting:
        task.cancel()
    await asyncio.wait(waiting)


@pytest.mark.usefixtures("impatient")
async def test_an_early_stream_is_refused_if_its_session_never_opens(one_stage: InProcessSwarm) -> None:
    node = one_stage.nodes[0]
    async with dial(node) as channel:
        frames, session_id = stage_stub(channel).StreamFrames(), secrets.token_bytes(16)
        await frames.write(stage_pb2.StreamFramesRequest(session_id=session_id))
        assert type(await failure_of(frames)) is Refused
        await eventually(lambda: session_id not in node.service._early_streams)


async def test_closing_a_session_releases_memory_on_every_stage(new_swarm: InProcessSwarm, target: TinyModel) -> None:
    nodes = [await new_swarm.start(target, span) for span in (range(2), range(2, LAYERS))]
    async with open_raw(nodes) as session:
        await session.greedy(PROMPT, 2)
        assert new_swarm.sessions == 2
        await close_session(nodes[0], session.session_id)
        assert nodes[0].engine.reserved_bytes == 0
        await new_swarm.is_free()
        assert isinstance(await session.failure(), DsdError)
        assert isinstance(await session.verdict_failure(), DsdError)


async def test_the_error_of_an_abandoned_job_is_not_logged(one_stage: InProcessSwarm, caplog: pytest.LogCaptureFixture) -> None:
    engine, may_fail = one_stage.nodes[0].engine, threading.Event()

    def fail() -> None:
        may_fail.wait(60)
        raise MemoryError

    job = asyncio.create_task(engine.run(fail))
    await asyncio.sleep(0)
    job.cancel()
    may_fail.set()
    await engine.run(lambda: None)
    del job
    gc.collect()
    assert "never retrieved" not in caplog.text


async def test_a_cancelled_close_still_releases_all_memory(one_stage: InProcessSwarm) -> None:
    """The call is cancelled while the close waits for the scheduler."""
    [node] = one_stage.nodes
    async with open_raw([node]) as session, node.engine.held_up():
        closing = asyncio.create_task(node.service.sessions.close(session.session_id, served_session.session_ended()))
        await asyncio.sleep(0)
        closing.cancel()
        await asyncio.wait([closing])
        assert one_stage.reserved_bytes > 0
    await one_stage.is_free()
    await eventually(lambda: node.service._quotas.free_bytes == node.service._quotas.total_bytes)


async def test_closing_an_unknown_session_is_harmless(one_stage: InProcessSwarm) -> None:
    await close_session(one_stage.nodes[0], secrets.token_bytes(16))
    await close_session(one_stage.nodes[0], b"")


async def test_ending_the_frame_stream_closes_the_session(four_stages: InProcessSwarm) -> None:
    async with open_raw(four_stages.nodes) as session:
        await session.greedy(PROMPT, 2)
        await session.frames.done_writing()
        await session.frames
        await four_stages.is_free()


async def test_a_client_disconnect_frees_every_stage(four_stages: InProcessSwarm) -> None:
    async with open_raw(four_stages.nodes) as session:
        await session.greedy(PROMPT, 3)
        assert four_stages.sessions == 4
    await four_stages.is_free()


@simulated
async def test_an_idle_session_is_closed(new_swarm: InProcessSwarm, target: TinyModel) -> None:
    node = await new_swarm.start(target, range(LAYERS))
    watch = asyncio.create_task(node.service.sessions.close_idle(every=0.02))
    try:
        async with open_raw([node], idle_seconds=1) as idle, open_raw([node], idle_seconds=60) as busy:
            await busy.greedy(PROMPT, 2)
            await eventually(lambda: node.sessions == 1)
            error = await idle.verdict_failure()
            assert type(error) is TimedOut
            assert "1 idle seconds" in str(error)
            await busy.send_run([9], 0)
            await busy.verdict()
    finally:
        watch.cancel()
        await asyncio.wait([watch])


@simulated
async def test_a_session_without_a_first_frame_times_out_early(new_swarm: InProcessSwarm, target: TinyModel) -> None:
    node = await new_swarm.start(target, range(LAYERS))
    watch = asyncio.create_task(node.service.sessions.close_idle(every=0.02))
    try:
        async with open_raw([node], idle_seconds=600) as silent, open_raw([node], idle_seconds=600) as begun:
            await begun.greedy(PROMPT, 2)
            await asyncio.sleep(served_session.FIRST_FRAME_SECONDS - 1)
            assert isinstance(await silent.verdict_failure(), TimedOut)
            await begun.send_run([9], 0)
            await begun.verdict()
    finally:
        watch.cancel()
        await asyncio.wait([watch])


@simulated
async def test_a_session_with_frames_is_not_idle(new_swarm: InProcessSwarm, target: TinyModel) -> None:
    node = await new_swarm.start(target, range(LAYERS))
    watch = asyncio.create_task(node.service.sessions.close_idle(every=0.02))
    try:
        async with open_raw([node], idle_seconds=1) as session:
            for _ in range(6):
                await session.send_run([9], 0)
                await session.verdict()
                await asyncio.sleep(0.25)
    finally:
        watch.cancel()
        await asyncio.wait([watch])


async def test_closing_a_session_clears_its_token_tree(one_stage: InProcessSwarm) -> None:
    (node,) = one_stage.nodes
    async with open_raw([node]) as session:
        await session.greedy(PROMPT, 2)
        (served,) = node.service.sessions.running.values()
        assert served._tree.held
        await close_session(node, session.session_id)
        await eventually(lambda: not served._tree.held)


@simulated
async def test_the_heap_is_trimmed_once_after_the_last_session_closes(
    new_swarm: InProcessSwarm, target: TinyModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    given_back: list[int] = []
    node = await new_swarm.start(target, range(LAYERS))
    monkeypatch.setattr(service, "trim_heap", lambda: given_back.append(node.sessions))
    watch = asyncio.create_task(node.service.trim_heap(every=0.02))
    try:
        async with open_raw([node]) as left_open:
            async with open_raw([node]) as closed:
                await closed.greedy(PROMPT, 2)
            await eventually(lambda: node.sessions == 1)
            await asyncio.sleep(0.1)
            await left_open.greedy(PROMPT, 2)
            assert given_back == []
        await eventually(lambda: given_back == [0])
        await asyncio.sleep(0.1)
        assert given_back == [0]
    finally:
        watch.cancel()
        await asyncio.wait([watch])


# -- refusals ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("capacity", [0, POSITIONS + 1, 2**32 - 1])
async def test_a_capacity_of_zero_or_beyond_the_context_length_is_refused(one_stage: InProcessSwarm, capacity: int) -> None:
    assert type(await refusal(one_stage.nodes[0], capacity=capacity)) is (Refused if capacity else ProtocolError)
    assert one_stage.sessions == 0


async def test_all_positions_may_be_reserved(one_stage: InProcessSwarm) -> None:
    assert await refusal(one_stage.nodes[0], session_id=bytes(16), capacity=POSITIONS) is None
    await close_session(one_stage.nodes[0], bytes(16))


async def test_a_duplicate_session_id_is_refused_and_the_first_session_goes_on(one_stage: InProcessSwarm) -> None:
    node = one_stage.nodes[0]
    async with open_raw([node]) as session:
        assert type(await refusal(node, session_id=session.session_id)) is Refused
        assert len(await session.greedy(PROMPT, 2)) == 2
    await one_stage.is_free()


@pytest.fixture
def slow_to_reserve(one_stage: InProcessSwarm, monkeypatch: pytest.MonkeyPatch) -> None:
    """So that openings overtake each other."""
    engine = one_stage.nodes[0].engine
    reserve = engine.reserve

    async def slowly(slots: int) -> kv_cache.KvStore:
        await asyncio.sleep(0.1)
        return await reserve(slots)

    monkeypatch.setattr(engine, "reserve", slowly)


@pytest.mark.usefixtures("slow_to_reserve")
async def test_only_one_of_several_concurrent_opens_with_one_id_succeeds(one_stage: InProcessSwarm) -> None:
    node, session_id = one_stage.nodes[0], secrets.token_bytes(16)
    answers = await asyncio.gather(*(refusal(node, session_id=session_id) for _ in range(8)))
    assert sorted(type(answer).__name__ for answer in answers) == ["NoneType"] + ["Refused"] * 7
    await close_session(node, session_id)
    await one_stage.is_free()


async def test_a_session_is_refused_while_device_memory_is_short(
    one_stage: InProcessSwarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(kv_cache, "available_bytes", lambda device: 1000)
        assert type(await refusal(one_stage.nodes[0], session_id=bytes(16), capacity=100)) is OutOfCapacity
    assert one_stage.sessions == 0
    assert await refusal(one_stage.nodes[0], session_id=bytes(16), capacity=100) is None
    await close_session(one_stage.nodes[0], bytes(16))


async def test_downstream_channels_are_limited_and_only_open_sessions_count(
    new_swarm: InProcessSwarm, target: TinyModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_channels, "MAX_CHANNELS", 2)
    node = await new_swarm.start(target, range(2))

    async def opening(port: int, **changes: Any) -> DsdError | None:
        request = NOWHERE | {"downstream": f"127.0.0.1:{port}", "sampling": None, "session_id": port.to_bytes(16)} | changes
        return await refusal(node, **request)

    for port in (1, 2, 3):
        assert type(await opening(port, capacity=10**6)) is Refused
    for port in (1, 2, 3):
        assert await opening(port) is None
        await close_session(node, port.to_bytes(16))
    assert await opening(1) is None
    assert await opening(2) is None
    assert type(await opening(3)) is OutOfCapacity
    assert await opening(1, session_id=bytes(16)) is None
    await close_session(node, (2).to_bytes(16))
    assert await opening(3) is None
    for session_id in (1, 3, 0):
        await close_session(node, session_id.to_bytes(16))
    await new_swarm.is_free()


class Full(stage_pb2_grpc.StageServiceServicer):
    async def StreamFrames(self, request_iterator: Any, context: Any) -> None:  # type: ignore[override]
        await abort(context, OutOfCapacity("no memory", retry_after=2.5))


async def test_a_downstream_refusal_is_forwarded_with_its_retry_hint() -> None:
    server, transport = grpc.aio.server(), Secure.from_data_dir(None)
    stage_pb2_grpc.add_StageServiceServicer_to_server(Full(), server)
    address = Address("127.0.0.1", transport.listen(server, Address("127.0.0.1", 0)))
    await server.start()
    channels = SharedChannels(transport)
    downstream = Downstream(address, await channels.to(address, transport.peer_id), bytes(16))
    with pytest.raises(OutOfCapacity, match=f"^the stage at {address}: no memory$") as caught:
        await downstream.watch()
    assert caught.value.retry_after == 2.5
    downstream.close()
    await channels.close()
    await server.stop(None)


@pytest.mark.parametrize(
    ("stage", "request_", "kind"),
    [
        (1, {"session_id": bytes(15)}, ProtocolError),
        (1, {"session_id": b""}, ProtocolError),
        (1, {"reserved_tokens": 0}, ProtocolError),
        (1, {"reserved_tokens": 9, "max_tokens": 8}, ProtocolError),
        (1, {"max_tokens": 0}, ProtocolError),
        (1, {"first_layer": 0, "end_layer": 0}, ProtocolError),
        (1, {"sampling": None}, ProtocolError),
        (1, {"downstream": "127.0.0.1:1"}, ProtocolError),
        (1, {"downstream": "127.0.0.1:1", "sampling": None}, ProtocolError),
        (1, {"sampling": stage_pb2.Sampling(temperature=-1)}, ProtocolError),
        (1, {"sampling": stage_pb2.Sampling()}, ProtocolError),
        (0, {}, ProtocolError),
        (0, {"sampling": None}, ProtocolError),
        (0, {"downstream": "127.0.0.1:1"}, ProtocolError),
        (0, NOWHERE | {"downstream": "nowhere", "sampling": None}, ProtocolError),
        (0, NOWHERE | {"downstream_peer": bytes(32), "sampling": None}, ProtocolError),
        (0, NOWHERE | {"downstream_peer": b"short", "sampling": None}, ProtocolError),
        (0, NOWHERE | {"upstream_peer": b"short", "sampling": None}, ProtocolError),
    ],
)
async def test_invalid_open_requests_are_refused_with_a_typed_error(
    two_stages: InProcessSwarm, stage: int, request_: dict[str, Any], kind: type[DsdError]
) -> None:
    assert type(await refusal(two_stages.nodes[stage], **request_)) is kind
    await two_stages.is_free()
