"""Requests during node startup: the client waits for layers that are loading, but not for ones that nobody will serve."""

import asyncio
import logging
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, suppress
from typing import Any

import pytest
import pytest_asyncio

from dsd_client.swarm.peers.swarm import Swarm
from dsd_core.address import Address
from dsd_core.errors import NoPeers, NotCovered, Refused
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure
from dsd_engine.pytorch.span import Span
from dsd_node.commands import start
from dsd_node.commands.health import require_healthy
from dsd_node.commands.start import serve
from dsd_node.node_config import NodeConfig
from dsd_node.placement.serving_plan import ServingPlan, plan_serving
from testbed.simulation.world import simulated
from tests.conftest import TinyModel, eventually
from tests.ports import free_port
from tests.swarm_client import swarm_client

WAITING = "is still loading its layers; waiting"


class LoadingNode:
    """A node that listens and says what it will hold, but loads only when the test lets it."""

    def __init__(self, model: TinyModel, layers: str, join: tuple[str, ...] = (), port: int | None = None) -> None:
        address = Address("127.0.0.1", port or free_port())
        self.address = str(address)
        self.may_load = threading.Event()
        self.is_loading = threading.Event()
        config = NodeConfig(str(model), layers, address, device="cpu", join=join, round_seconds=0.2)
        self._running = asyncio.create_task(serve(config, self._load))

    def _load(self, plan: ServingPlan, layers: range) -> Span:
        self.is_loading.set()
        self.may_load.wait()
        return start._load(plan, layers)

    async def end(self) -> None:
        self.may_load.set()
        self._running.cancel()
        with suppress(asyncio.CancelledError):
            await self._running


Loading = Callable[..., LoadingNode]


@pytest_asyncio.fixture(loop_scope="session")
async def loading(target: TinyModel, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Loading]:
    monkeypatch.setattr("dsd_node.node.stop_signal", asyncio.Event)
    async with AsyncExitStack() as nodes:

        def node(layers: str, *join: str, port: int | None = None) -> LoadingNode:
            one = LoadingNode(target, layers, join, port)
            nodes.push_async_callback(one.end)
            return one

        yield node


async def ask(target: TinyModel, node: LoadingNode, patience: float = 20) -> int:
    async with swarm_client([node.address], str(target), "none", timeout=patience) as client:
        return len((await client.generate([5, 6, 7], max_new_tokens=3)).token_ids)


async def met(target: TinyModel, node: LoadingNode, others: int) -> None:
    """Returns when a node knows so many others."""
    while True:
        swarm = Swarm(Seeds.parse([node.address]), Secure.from_data_dir(None))
        records, _ = await swarm.probe_all(target.source.shape)
        await swarm.close()
        if len(records) == 1 + others:
            return


async def serves(node: LoadingNode) -> None:
    """Returns when a node has loaded its layers."""
    while True:
        try:
            return await require_healthy(node.address, insecure_loopback=False)
        except (NoPeers, Refused):
            await asyncio.sleep(0.05)


async def test_a_request_waits_for_the_only_node_to_load(
    loading: Loading, target: TinyModel, caplog: pytest.LogCaptureFixture
) -> None:
    node = loading("0:4")
    await eventually(node.is_loading.is_set)
    with pytest.raises(Refused, match="is still loading its layers; try again in a moment"):
        await ask(target, node, patience=0.1)
    with caplog.at_level(logging.INFO, "dsd_client"):
        asking = asyncio.create_task(ask(target, node))
        await eventually(lambda: WAITING in caplog.text)
    node.may_load.set()
    assert await asking == 3


@pytest.mark.faults("sessions")
async def test_a_request_waits_for_a_later_stage_to_load(
    loading: Loading, target: TinyModel, caplog: pytest.LogCaptureFixture
) -> None:
    first = loading("0:2")
    first.may_load.set()
    last = loading("2:4", first.address)
    await eventually(last.is_loading.is_set)
    await met(target, first, others=1)
    with caplog.at_level(logging.INFO, "dsd_client"):
        asking = asyncio.create_task(ask(target, first))
        await eventually(lambda: WAITING in caplog.text)
    last.may_load.set()
    assert await asking == 3


@simulated
async def test_a_request_waits_for_nodes_that_have_not_met_yet(
    loading: Loading, target: TinyModel, caplog: pytest.LogCaptureFixture
) -> None:
    """When a script starts nodes together, the first may join an address that is not listening yet."""
    first = loading("0:2", "127.0.0.1:4101", port=4100)
    first.may_load.set()
    await serves(first)
    with caplog.at_level(logging.INFO, "dsd_client"):
        asking = asyncio.create_task(ask(target, first))
        await eventually(lambda: "no peer continues from layer 2 of 4; waiting for one that may be coming" in caplog.text)
    last = loading("2:4", port=4101)
    last.may_load.set()
    assert await asking == 3


async def test_the_client_waits_for_a_node_to_choose_its_model(
    loading: Loading, target: TinyModel, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    may_choose = threading.Event()

    def choose(*given: Any) -> ServingPlan:
        may_choose.wait()
        return plan_serving(*given)

    monkeypatch.setattr("dsd_node.model_planner.plan_serving", choose)
    node = loading("0:4")
    node.may_load.set()
    try:
        async with asyncio.timeout(20):
            while not await listens(node):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        with caplog.at_level(logging.INFO, "dsd_client"):
            opening = asyncio.create_task(swarm_client([node.address]).__aenter__())
            await eventually(lambda: "does not say yet which model it serves" in caplog.text)
        with pytest.raises(Refused, match="no node holds layers 0:4 yet: a node answers, but is still starting"):
            await ask(target, node, patience=0.1)
    finally:
        may_choose.set()
    client = await opening
    assert client.target.name == str(target)
    await client.__aexit__()


async def listens(node: LoadingNode) -> bool:
    try:
        await Secure.from_data_dir(None).meet(Address.parse(node.address))
    except NoPeers:
        return False
    return True


@pytest.mark.faults("sessions")
async def test_uncovered_layers_fail_without_waiting_for_the_full_timeout(loading: Loading, target: TinyModel) -> None:
    node = loading("0:2")
    await eventually(node.is_loading.is_set)
    async with asyncio.timeout(10):
        with pytest.raises(NotCovered, match="add a machine for layers 2:4 with `dsd-node start --join"):
            await ask(target, node, patience=60)
