"""Links that stall, corrupt data or break during a request. Every hop of the lane crosses one.

Whatever a link does, the committed tokens are the target's.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, aclosing
from typing import Any

import grpc.aio
import pytest
import pytest_asyncio

from dsd_client.cli.emulation.link import Way
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.failover import search
from dsd_client.swarm.peers import pipeline_finder
from dsd_client.swarm.peers.swarm import Swarm
from dsd_client.swarm.session.lane_source import LaneSource
from dsd_core.address import Address
from dsd_core.errors import DsdError, NoPeers
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_node.rpc import stage as service
from testbed.emulation.faulty_link import FaultyLink
from tests.conftest import LAYERS, InProcessSwarm, TinyModel, eventually
from tests.swarm_client import swarm_client

TOKENS = 40


@pytest_asyncio.fixture(loop_scope="session")
async def links(two_stages: InProcessSwarm) -> AsyncIterator[list[FaultyLink]]:
    async with AsyncExitStack() as stack:
        targets = [Address.parse(address) for address in two_stages.addresses]
        yield [await stack.enter_async_context(FaultyLink(target)) for target in targets]


@pytest_asyncio.fixture(loop_scope="session")
async def client(links: list[FaultyLink], target: TinyModel, drafter: TinyModel) -> AsyncIterator[SwarmClient]:
    async with swarm_client([str(link.address) for link in links], str(target), str(drafter)) as client:
        yield client


async def disturbed(
    client: SwarmClient, prompt: Sequence[int], disturb: Callable[[], None]
) -> tuple[list[int], DsdError | None]:
    """The tokens of an answer that is disturbed after its first chunk, and how it failed if it did."""
    token_ids: list[int] = []
    failure: DsdError | None = None
    hits = 0
    try:
        async with aclosing(client.stream(prompt, max_new_tokens=TOKENS)) as chunks:
            async for chunk in chunks:
                token_ids += chunk.token_ids
                if not hits:
                    disturb()
                    hits += 1
    except DsdError as error:
        failure = error
    assert hits == 1, "nothing was disturbed"
    assert failure is None or list(failure.token_ids) == token_ids
    return token_ids, failure


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("index", [0, 1])
async def test_a_stalled_link_does_not_change_the_output(
    client: SwarmClient, links: list[FaultyLink], two_stages: InProcessSwarm, target: TinyModel, prompt: list[int], index: int
) -> None:
    link, loop = links[index], asyncio.get_running_loop()

    def stall() -> None:
        link.stall()
        loop.call_later(0.5, link.resume)

    token_ids, error = await disturbed(client, prompt, stall)
    assert error is None
    target.greedy(prompt, TOKENS).assert_same(token_ids)


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("trouble", [FaultyLink.reset, FaultyLink.corrupt], ids=["reset", "corrupt"])
@pytest.mark.parametrize("index", [0, 1])
async def test_a_broken_link_never_commits_a_wrong_token(
    client: SwarmClient,
    links: list[FaultyLink],
    two_stages: InProcessSwarm,
    target: TinyModel,
    prompt: list[int],
    trouble: Callable[[FaultyLink], None],
    index: int,
) -> None:
    """The request either completes or fails with the text so far, and the nodes free its sessions."""
    token_ids, error = await disturbed(client, prompt, lambda: trouble(links[index]))
    assert token_ids == target.greedy(prompt, TOKENS).token_ids[: len(token_ids)]
    assert error is not None or len(token_ids) == TOKENS
    await eventually(lambda: two_stages.sessions == 0)
    again = await client.generate(prompt, max_new_tokens=8)
    assert again.token_ids == target.greedy(prompt, 8).token_ids


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("speculation", ["off", "streaming"])
async def test_opening_a_session_is_retried_when_the_connection_breaks(
    new_swarm: InProcessSwarm, target: TinyModel, drafter: TinyModel, prompt: list[int], speculation: str
) -> None:
    """There is no other pipeline, and no node is down."""
    node = await new_swarm.start(target, range(LAYERS))
    reserve, breaks = node.engine.reserve, 3

    async def break_and_reserve(slots: int) -> Any:
        nonlocal breaks
        if breaks:
            breaks -= 1
            link.reset()
        return await reserve(slots)

    node.engine.reserve = break_and_reserve  # type: ignore[method-assign]
    async with (
        FaultyLink(Address.parse(node.address)) as link,
        swarm_client([str(link.address)], str(target), str(drafter)) as client,
    ):
        result = await client.generate(prompt, max_new_tokens=TOKENS, speculation=speculation)
        target.greedy(prompt, TOKENS).assert_same(result.token_ids)
    assert not breaks
    await new_swarm.is_free()


async def test_a_session_is_closed_even_if_the_connection_breaks_during_the_close(
    new_swarm: InProcessSwarm, target: TinyModel
) -> None:
    """No frame stream has started, so the session cannot be closed by the end of one."""
    node = await new_swarm.start(target, range(LAYERS))

    def break_and_resume() -> None:
        link.reset()
        link.resume()

    async with FaultyLink(Address.parse(node.address)) as link:
        swarm = Swarm(Seeds.parse([str(link.address)]), Secure.from_data_dir(None))
        lane = await LaneSource(swarm, target.source.shape, ChoiceRule(SamplingParams()), 16).open_first()
        assert node.sessions == 1
        link.black_hole(Way.THERE)
        asyncio.get_running_loop().call_later(0.1, break_and_resume)
        await lane.close()
        assert node.sessions == 0
        await swarm.close()


async def test_opening_a_session_gives_up_when_the_connection_keeps_breaking(
    new_swarm: InProcessSwarm, target: TinyModel, prompt: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(search, "BLIP_SECONDS", 0.5)
    node = await new_swarm.start(target, range(LAYERS))
    reserve = node.engine.reserve

    async def break_and_reserve(slots: int) -> Any:
        link.reset()
        return await reserve(slots)

    node.engine.reserve = break_and_reserve  # type: ignore[method-assign]
    async with (
        FaultyLink(Address.parse(node.address)) as link,
        swarm_client([str(link.address)], str(target), "none") as client,
    ):
        with pytest.raises(NoPeers, match="went away"):
            await client.generate(prompt, max_new_tokens=TOKENS)
    await new_swarm.is_free()


async def test_probing_a_known_peer_is_retried_when_the_connection_breaks(
    new_swarm: InProcessSwarm, target: TinyModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = await new_swarm.start(target, range(LAYERS))
    breaks = 0

    def check_once_it_broke(protocol: int) -> None:
        nonlocal breaks
        if breaks:
            breaks -= 1
            link.reset()
        check(protocol)

    check = service.require_current_caller
    monkeypatch.setattr(service, "require_current_caller", check_once_it_broke)
    async with FaultyLink(Address.parse(node.address)) as link:
        swarm = Swarm(Seeds.parse([str(link.address)]), Secure.from_data_dir(None))
        (stage,) = await swarm.pipeline(target.source.shape)
        swarm.invalidate_pipelines()
        breaks = 1
        assert [again.peer for again in await swarm.pipeline(target.source.shape)] == [stage.peer]
        assert not breaks
        link.cut()
        swarm.invalidate_pipelines()
        with pytest.raises(NoPeers):
            await swarm.pipeline(target.source.shape)
        await swarm.close()


async def test_a_peer_that_is_back_is_found_without_waiting_for_the_reconnect_backoff(
    links: list[FaultyLink], target: TinyModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    backoff = {f"grpc.{name}_reconnect_backoff_ms": 60_000 for name in ("initial", "max")}
    connect = grpc.aio.secure_channel

    def with_long_backoff(address, credentials, options):
        return connect(address, credentials, list((dict(options) | backoff).items()))

    monkeypatch.setattr(grpc.aio, "secure_channel", with_long_backoff)
    monkeypatch.setattr(pipeline_finder, "PROBE_WAIT_SECONDS", 20.0)
    async with swarm_client([str(link.address) for link in links], str(target), "none") as client:
        swarm, shape = client._swarm, client.target.shape
        links[0].cut()
        swarm.invalidate_pipelines()
        with pytest.raises(NoPeers):
            await swarm.pipeline(shape)
        await links[0].mend()
        assert len(await swarm.pipeline(shape)) == 2
