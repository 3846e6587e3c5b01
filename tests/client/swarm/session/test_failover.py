"""The output is unchanged when a stage dies, freezes or shuts down during a request."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import grpc.aio
import pytest
import pytest_asyncio

from dsd_client import Result
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.failover import sweep
from dsd_client.swarm.session.lane_source import LaneSource
from dsd_client.swarm.session.output_stream import AnswerStream
from dsd_core.address import Address
from dsd_core.errors import NoPeers, OutOfCapacity, PeerLost, PromptTooLong, Refused
from dsd_core.membership.ids import PeerId
from dsd_core.speculation.schedules import schedule
from dsd_core.speculation.schedules.replica_account import ReplicaAccount
from dsd_node.limits import retry_hints
from dsd_node.limits.admission import QUIET_SECONDS, preemption
from dsd_node.limits.quotas import Limits
from testbed.simulation.world import simulated
from tests.conftest import LAYERS, InProcessNode, InProcessSwarm, TinyModel, eventually
from tests.swarm_client import swarm_client

PROMPT = [5, 6, 7, 40, 41]
TOKENS = 80

Disturb = Callable[[AnswerStream], Awaitable[None]]


@pytest_asyncio.fixture(loop_scope="session")
async def replicas(target: TinyModel) -> AsyncIterator[InProcessSwarm]:
    """Two chains of two stages."""
    swarm = InProcessSwarm()
    for _ in range(2):
        await swarm.start(target, range(2))
        await swarm.start(target, range(2, LAYERS))
    yield swarm
    await swarm.stop()


def serving(swarm: InProcessSwarm, route: tuple[str, ...]) -> list[InProcessNode]:
    """The nodes of a route, in its order."""
    return [next(node for node in swarm.nodes if node.address == address) for address in route]


def slow_down(node: InProcessNode, seconds: float) -> None:
    """A frame takes so long at least."""
    compute = node.engine.compute

    async def computed(*given: Any, **named: Any) -> Any:
        await asyncio.sleep(seconds)
        return await compute(*given, **named)

    node.engine.compute = computed  # type: ignore[method-assign]


async def disturbed(client: SwarmClient, disturb: Disturb, *, at_chunks: tuple[int, ...] = (8,), **options: Any) -> Result:
    """An answer in the middle of which something happens."""
    async with client.conversation(positions=len(PROMPT) + TOKENS, **options) as answers:
        chunks = 0
        async for _ in answers.ask(PROMPT, max_new_tokens=TOKENS):
            chunks += 1
            if chunks in at_chunks:
                await disturb(answers)
        assert chunks >= max(at_chunks)
        return answers.result


# -- stages that die ---------------------------------------------------------------------------------------------------


@simulated
async def test_a_stage_unreachable_from_its_predecessor_is_replaced(replicas: InProcessSwarm, target: TinyModel) -> None:
    """The client reaches both stages and the last one just waits for frames, so only the first can detect the fault."""
    await replicas.nodes[2].kill()
    transport, out_of_reach = replicas.nodes[0].service._transport, list[Address]()
    dial = transport.channel

    def channel(address: Address, peer: PeerId) -> grpc.aio.Channel:
        out_of_reach.append(address)
        return dial(Address("127.0.0.1", 9) if address == out_of_reach[0] else address, peer)

    transport.channel = channel  # type: ignore[method-assign]
    async with swarm_client(replicas.addresses, str(target), "none") as client, asyncio.timeout(15):
        result = await client.generate(PROMPT, max_new_tokens=5)
    target.greedy(PROMPT, 5).assert_same(result.token_ids)
    assert len(set(out_of_reach)) == 2


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("standby", [0, 1])
@pytest.mark.parametrize("position", [0, 1])
@pytest.mark.parametrize("speculation", ["off", "blocking", "streaming"])
async def test_a_dead_stage_is_replaced_without_changing_the_output(
    replicas: InProcessSwarm, target: TinyModel, drafter: TinyModel, position: int, standby: int, speculation: str
) -> None:
    async with swarm_client(replicas.addresses, str(target), str(drafter), timeout=10) as client:

        async def kill(answers: AnswerStream) -> None:
            await serving(replicas, answers._conversation.route)[position].kill()

        result = await disturbed(client, kill, speculation=speculation, standby=standby)
        target.greedy(PROMPT, TOKENS).assert_same(result.token_ids)
        assert result.stats.reroutes == 1
        assert result.stats.new_tokens == TOKENS
    await replicas.is_free()


@pytest.mark.faults("sessions")
@simulated
async def test_failover_to_a_standby_lane_does_not_resend_the_prompt(replicas: InProcessSwarm, target: TinyModel) -> None:
    long = list(range(60, 260))
    async with (
        swarm_client(replicas.addresses, str(target), "none", timeout=10) as client,
        client.conversation(positions=400, speculation="off", standby=1) as answers,
    ):
        conversation, chunks, at_the_kill = answers._conversation, 0, 0
        async for _ in answers.ask(long, max_new_tokens=100):
            chunks += 1
            if chunks == 80:
                assert [node.sessions for node in replicas.nodes] == [1, 1, 1, 1], "a lane each"
                [standby] = [link for link in conversation._links.values() if link.route != conversation.route]
                at_the_kill = standby.bytes_sent
                await serving(replicas, conversation.route)[0].kill()
        target.greedy(long, 100).assert_same(answers.result.token_ids)
        assert answers.result.stats.reroutes == 1
        assert 0 < standby.bytes_sent - at_the_kill < 1500, "the prompt's two hundred tokens take more"
    await replicas.is_free()


@pytest.mark.faults("simulation")
@simulated
async def test_failover_repeats_until_no_pipeline_is_left(replicas: InProcessSwarm, target: TinyModel) -> None:
    reference = target.greedy(PROMPT, TOKENS)
    async with swarm_client(replicas.addresses, str(target), "none", timeout=0.5) as client:

        async def kill(answers: AnswerStream) -> None:
            ends = [node for node in replicas.nodes if not node.stopped]
            dying = serving(replicas, answers._conversation.route)[1 if len(ends) == 4 else 0]
            await dying.kill()

        with pytest.raises(NoPeers) as caught:
            await disturbed(client, kill, at_chunks=(8, 16, 24), speculation="off")
        assert len(caught.value.token_ids) >= 24
        assert list(caught.value.token_ids) == reference.token_ids[: len(caught.value.token_ids)]
        assert caught.value.text
    await replicas.is_free()


@pytest.mark.faults("sessions")
@simulated
async def test_the_client_waits_for_its_only_pipeline_to_recover(
    new_swarm: InProcessSwarm, target: TinyModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = await new_swarm.start(target, range(LAYERS))
    async with swarm_client(new_swarm.addresses, str(target), "none", timeout=10) as client:

        async def refuse_for_a_while(answers: AnswerStream) -> None:
            async def refuse(slots: int) -> Any:
                raise OutOfCapacity("no memory left")

            with monkeypatch.context() as patch:
                patch.setattr(node.engine, "reserve", refuse)
                [session] = node.service.sessions.running
                await node.service.sessions.close(session, PeerLost("reset"))
                await asyncio.sleep(0.3)

        result = await disturbed(client, refuse_for_a_while, speculation="off")
        target.greedy(PROMPT, TOKENS).assert_same(result.token_ids)
        assert result.stats.reroutes == 1
    await new_swarm.is_free()


# -- stages that freeze ------------------------------------------------------------------------------------------------


@pytest.mark.faults("sessions")
@pytest.mark.parametrize(("position", "standby"), [(0, 0), (1, 1)])
@simulated
async def test_a_frozen_stage_is_replaced_without_changing_the_output(
    replicas: InProcessSwarm, target: TinyModel, monkeypatch: pytest.MonkeyPatch, position: int, standby: int
) -> None:
    async with swarm_client(replicas.addresses, str(target), "none", timeout=10) as client:

        async def freeze(answers: AnswerStream) -> None:
            frozen = serving(replicas, answers._conversation.route)[position]

            async def for_ever(*_: object, **__: object) -> Any:
                await asyncio.sleep(3600)

            monkeypatch.setattr(frozen.engine, "compute", for_ever)

        result = await disturbed(client, freeze, speculation="off", standby=standby)
        target.greedy(PROMPT, TOKENS).assert_same(result.token_ids)
        assert result.stats.reroutes == 1
        assert result.stats.seconds < 10, "a round of a quick lane may take two seconds"
    await replicas.is_free()


# -- stages that are shut down -----------------------------------------------------------------------------------------


@pytest.mark.sampled("simulation")
@pytest.mark.parametrize(("position", "speculation"), [(0, "blocking"), (1, "streaming")])
@simulated
async def test_sessions_move_off_a_draining_stage(
    replicas: InProcessSwarm, target: TinyModel, drafter: TinyModel, position: int, speculation: str
) -> None:
    drained: list[asyncio.Task[None]] = []
    async with swarm_client(replicas.addresses, str(target), str(drafter), timeout=10) as client:

        async def drain(answers: AnswerStream) -> None:
            leaving = serving(replicas, answers._conversation.route)[position]
            drained.append(asyncio.create_task(leaving.service.sessions.drain()))

        result = await disturbed(client, drain, speculation=speculation, lookahead=2)
        target.greedy(PROMPT, TOKENS).assert_same(result.token_ids)
        assert result.stats.reroutes == 1
        async with asyncio.timeout(4):
            await drained[0]
        again = await client.generate(PROMPT, max_new_tokens=5)
        target.greedy(PROMPT, 5).assert_same(again.token_ids)
    await replicas.is_free()


@pytest.mark.faults("sessions")
@simulated
async def test_a_draining_node_refuses_new_sessions(new_swarm: InProcessSwarm, target: TinyModel) -> None:
    node = await new_swarm.start(target, range(LAYERS))
    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        await node.service.sessions.drain()
        with pytest.raises(Refused, match="is being shut down; join another"):
            await client.generate(PROMPT, max_new_tokens=5)


@pytest.mark.faults("simulation")
@simulated
async def test_a_drain_waits_for_the_last_session(new_swarm: InProcessSwarm, target: TinyModel) -> None:
    node = await new_swarm.start(target, range(LAYERS))
    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        async with client.conversation(positions=100, speculation="off") as answers:
            draining = asyncio.create_task(node.service.sessions.drain())
            async for _ in answers.ask(PROMPT, max_new_tokens=40):
                assert not draining.done()
            target.greedy(PROMPT, 40).assert_same(answers.result.token_ids)
        await eventually(draining.done)


@simulated
async def test_a_drain_waits_for_a_long_prompt(new_swarm: InProcessSwarm, target: TinyModel) -> None:
    node = await new_swarm.start(target, range(LAYERS))
    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        slow_down(node, 2 * QUIET_SECONDS)
        answering = asyncio.create_task(client.generate(PROMPT, max_new_tokens=1))
        await eventually(lambda: node.sessions == 1)
        await node.service.sessions.drain()
        await node.kill()
        target.greedy(PROMPT, 1).assert_same((await answering).token_ids)


# -- several lanes -----------------------------------------------------------------------------------------------------


@pytest.mark.faults("sessions")
@pytest.mark.parametrize(("asked", "had"), [(2, 2), (5, 2)])
@simulated
async def test_the_lane_count_is_capped_by_the_available_pipelines(
    replicas: InProcessSwarm, target: TinyModel, asked: int, had: int
) -> None:
    async with swarm_client(replicas.addresses, str(target), "none", timeout=10) as client:
        result = await client.generate(PROMPT, max_new_tokens=100, speculation="off", lanes=asked)
        target.greedy(PROMPT, 100).assert_same(result.token_ids)
        assert result.stats.lanes == had
        assert result.stats.reroutes == 0
    await replicas.is_free()


@pytest.mark.faults("simulation")
@simulated
async def test_a_resting_replica_whose_session_was_preempted_is_reopened_and_takes_over(
    new_swarm: InProcessSwarm, target: TinyModel, drafter: TinyModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ReplicaAccount, "pays", False)
    # A slowed node reports no time, and would be flooded.
    monkeypatch.setattr(schedule, "_reason_for_rounds", lambda *_: schedule.ScheduleReason.FASTEST)
    for _ in range(2):
        slow_down(await new_swarm.start(target, range(LAYERS)), seconds=0.5)
    idle_seconds: list[float] = []

    async def disturb(answers: AnswerStream) -> None:
        [leading] = serving(new_swarm, answers._conversation.route)
        [resting] = [node.service.sessions for node in new_swarm.nodes if node is not leading]
        await asyncio.sleep(2.0)
        [(session_id, session)] = resting.running.items()
        idle_seconds.append(session.idle_seconds)
        await resting.close(session_id, preemption())
        await eventually(lambda: len(resting.running) == 1)
        assert answers._conversation.session.answering
        await leading.kill()

    async with swarm_client(new_swarm.addresses, str(target), str(drafter), timeout=20) as client:
        result = await disturbed(client, disturb, at_chunks=(2,), lanes=2, lookahead=1)
    target.greedy(PROMPT, TOKENS).assert_same(result.token_ids)
    assert idle_seconds[0] > 1.0
    assert result.stats.reroutes == 1


@pytest.mark.faults("simulation")
@simulated
async def test_the_only_lane_may_be_replaced_by_a_pipeline_that_shares_a_stage(
    new_swarm: InProcessSwarm, target: TinyModel
) -> None:
    """Such a pipeline is useless as the second lane that was requested, but works as a replacement."""
    for layers in (range(2), range(2), range(2, LAYERS)):
        await new_swarm.start(target, layers)
    drained: list[asyncio.Task[None]] = []
    async with swarm_client(new_swarm.addresses, str(target), "none", timeout=10) as client:

        async def drain(answers: AnswerStream) -> None:
            drained.append(asyncio.create_task(serving(new_swarm, answers._conversation.route)[0].service.sessions.drain()))

        async def all_gone(_: AnswerStream) -> None:
            await eventually(drained[0].done)

        async def disturb(answers: AnswerStream) -> None:
            await (all_gone if drained else drain)(answers)

        result = await disturbed(client, disturb, at_chunks=(8, 60), speculation="off", lanes=2)
        target.greedy(PROMPT, TOKENS).assert_same(result.token_ids)
        assert result.stats.reroutes == 1
    await new_swarm.is_free()


@pytest.mark.faults("simulation")
@simulated
async def test_missing_lanes_are_searched_for_only_during_a_request(
    new_swarm: InProcessSwarm, target: TinyModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweep, "RETRY_SECONDS", 0.02)
    monkeypatch.setattr(sweep, "MAX_RETRY_SECONDS", 0.02)
    looks = Counter[str]()
    open_lane = LaneSource._attempt

    async def look(source: LaneSource, *others: Any, **wishes: Any) -> Any:
        looks[when] += 1
        return await open_lane(source, *others, **wishes)

    monkeypatch.setattr(LaneSource, "_attempt", look)
    await new_swarm.start(target, range(LAYERS))
    async with swarm_client(new_swarm.addresses, str(target), "none", timeout=10) as client:
        when = "opening"
        async with client.conversation(positions=300, speculation="off", lanes=8) as answers:
            for when in ("first answer", "second answer"):
                looks.clear()
                async for _ in answers.ask(PROMPT, max_new_tokens=TOKENS):
                    await asyncio.sleep(0.002)
                target.greedy(PROMPT, TOKENS).assert_same(answers.result.token_ids)
                assert looks[when] > 2
                when = "pause"
                await asyncio.sleep(0.3)
                assert looks["pause"] <= 1
            when = "refused question"
            with pytest.raises(PromptTooLong):
                await anext(answers.ask(PROMPT * 100, max_new_tokens=TOKENS))
            await asyncio.sleep(0.3)
            assert looks["refused question"] <= 1


@pytest.mark.faults("simulation")
@pytest.mark.parametrize("look_seconds", [0.0, 0.5], ids=["after a look", "during a look"])
@simulated
async def test_losing_a_lane_interrupts_the_backoff_of_the_standby_search(
    new_swarm: InProcessSwarm, target: TinyModel, monkeypatch: pytest.MonkeyPatch, look_seconds: float
) -> None:
    """The only pipeline cannot be its own lane's standby, but can replace that lane."""
    open_lane = LaneSource._attempt

    async def look(source: LaneSource, *others: Any, **wishes: Any) -> Any:
        try:
            return await open_lane(source, *others, **wishes)
        finally:
            await asyncio.sleep(look_seconds)

    monkeypatch.setattr(LaneSource, "_attempt", look)
    monkeypatch.setattr(sweep, "RETRY_SECONDS", 600.0)
    monkeypatch.setattr(sweep, "MAX_RETRY_SECONDS", 600.0)
    node = await new_swarm.start(target, range(LAYERS))

    async def reset(_: AnswerStream) -> None:
        await asyncio.sleep(0.2)  # the stand-in has been looked for
        [session] = node.service.sessions.running
        await node.service.sessions.close(session, PeerLost("reset"))

    async with swarm_client(new_swarm.addresses, str(target), "none", timeout=20) as client:
        slow_down(node, seconds=0.01)
        async with asyncio.timeout(15):
            result = await disturbed(client, reset, speculation="off", standby=1)
    target.greedy(PROMPT, TOKENS).assert_same(result.token_ids)
    assert result.stats.reroutes == 1


@pytest.mark.faults("sessions")
@simulated
async def test_a_request_for_two_lanes_waits_for_a_full_node_and_completes(
    new_swarm: InProcessSwarm, target: TinyModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Once the first lane is open, the failing search for a second one must not time the request out."""
    monkeypatch.setattr(retry_hints, "RETRY_SECONDS", 0.1)
    node = await new_swarm.start(target, range(LAYERS), Limits(kv_bytes=1 << 30, sessions=8))
    slow_down(node, seconds=0.06)
    async with swarm_client(new_swarm.addresses, str(target), "none", timeout=4) as client:
        async with client.conversation(positions=8):
            asking = asyncio.create_task(client.generate(PROMPT, max_new_tokens=TOKENS, speculation="off", lanes=2))
            await asyncio.sleep(0.3)
            assert not asking.done()
        target.greedy(PROMPT, TOKENS).assert_same((await asking).token_ids)
