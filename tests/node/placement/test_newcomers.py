"""Nodes that join a swarm and choose their own model or layers."""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from dsd_core.address import Address
from dsd_core.errors import ModelNotFound, NoPeers
from dsd_core.membership.record import Role, State
from dsd_core.network.access.founder import latest_order
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.seeds import Seeds
from dsd_node.commands.start import serve
from dsd_node.node_config import NodeConfig
from dsd_node.placement.serving_plan import ServingPlan, plan_serving
from dsd_node.serving_history import SPANS_FILE
from testbed.simulation.machine import Computer
from testbed.simulation.model import FakeModel
from testbed.simulation.world import simulated
from tests.conftest import LAYERS, TinyModel, eventually
from tests.ports import free_port
from tests.swarm_client import swarm_client

ROUND_SECONDS = 0.2
ANY = Address("127.0.0.1", 0)

MODEL = FakeModel("sim/four", num_layers=LAYERS, token_bytes=16, end_bytes=1024)
QUARTER, HALF = (Computer(int((layers + 0.5) * MODEL.layer_bytes)) for layers in (1, 2))


def config(join: Sequence[str], **settings: Any) -> NodeConfig:
    given: dict[str, Any] = {"model": None, "layers": None, "listen": ANY, "device": "cpu", "json": True}
    return NodeConfig(**given | {"join": join, "round_seconds": ROUND_SECONDS} | settings)


@dataclass
class Nodes:
    """Nodes in this process, and what each said when it was ready."""

    read: Callable[[], str]
    running: "list[asyncio.Task[None]]" = field(default_factory=list)
    ready: list[dict[str, Any]] = field(default_factory=list)
    heard: int = 0

    async def start(self, *configs: NodeConfig) -> list[dict[str, Any]]:
        """All at once; returns when all are ready."""
        self.running += [asyncio.create_task(serve(one)) for one in configs]
        return [await self.another() for _ in configs]

    async def another(self) -> dict[str, Any]:
        """Return the report of the next node that is ready."""
        await eventually(lambda: self._count() > self.heard, seconds=30.0)
        self.heard += 1
        return self.ready[self.heard - 1]

    async def end(self, index: int) -> None:
        task = self.running.pop(index)
        task.cancel()
        await asyncio.wait([task])

    def _count(self) -> int:
        for task in self.running:
            if task.done():
                task.result()
        self.ready += map(json.loads, self.read().splitlines())
        return len(self.ready)

    async def stop(self) -> None:
        for task in self.running:
            task.cancel()
        await asyncio.gather(*self.running, return_exceptions=True)


@pytest.fixture
def nodes(capsys: pytest.CaptureFixture[str]) -> Nodes:
    return Nodes(lambda: capsys.readouterr().out)


@asynccontextmanager
async def stopped(nodes: Nodes) -> AsyncIterator[None]:
    try:
        yield
    finally:
        await nodes.stop()


def room_for(target: TinyModel, layers: range) -> int:
    return plan_serving(str(target), "cpu", "auto", None, ()).size.span_bytes(layers)


@pytest.mark.faults("sessions")
async def test_a_joining_node_adopts_the_model_and_serves_the_missing_layers(target: TinyModel, nodes: Nodes) -> None:
    async with stopped(nodes):
        (first,) = await nodes.start(config((), model=str(target), layers="0:1"))
        (second,) = await nodes.start(config([first["join"]], memory=room_for(target, range(1, LAYERS))))
        assert (second["model"], second["layers"]) == (str(target), [1, LAYERS])
        async with swarm_client([second["join"]], str(target), "none") as client:
            prompt = list(range(5, 12))
            answer = await client.generate(prompt, max_new_tokens=8)
    target.greedy(prompt, 8).assert_same(answer.token_ids)


@simulated
async def test_two_nodes_may_be_started_at_once(world, monkeypatch):
    """The second node contacts the first before the first has resolved its model."""

    def find_slowly(model: str | None, *given: Any) -> ServingPlan:
        time.sleep(5.0 if model else 0.0)
        return plan_serving(model, *given)

    monkeypatch.setattr("dsd_node.model_planner.plan_serving", find_slowly)
    first, second = world.add("first"), world.add("second")
    first.start(MODEL, layers="0:2", private=False)
    second.start(layers="2:4", join=[str(first.address)], wait=False)
    await world.until_served()
    assert world.pipelines() == [{"first": range(2), "second": range(2, 4)}]


@simulated
async def test_a_founders_first_claim_shows_whose_hash_list_to_trust(world):
    """A PC that joins with only the code knows the founder by its order. Without one, it could not get a local file."""
    world.add("first", HALF).start(MODEL)
    anchor = Seeds.parse([await world.join_token()]).anchor
    while not (records := await world.records()):  # noqa: ASYNC110 - a remote list has no event
        await asyncio.sleep(0.1)
    assert (records[0].state, latest_order(records, anchor) is None) == (State.JOINING, False)


@simulated
async def test_simultaneous_joiners_cover_each_missing_layer_once(world):
    """Each has memory for one layer, and makes its first choice before it knows of the others."""
    world.add("first").start(MODEL, layers="0:1")
    await world.until(lambda: world.founder.served)
    for name in "abc":
        world.add(name, QUARTER).start()
    await world.until_served()
    assert sorted(load.layers.start for each in world.machines.values() for load in each.loads) == [0, 1, 2, 3]


@simulated
async def test_an_unreachable_swarm_without_a_model_option_is_an_error() -> None:
    with pytest.raises(NoPeers, match="pass --model"):
        await serve(config(["127.0.0.1:9"]))


@pytest.mark.faults("sessions")
async def test_nodes_restarted_together_restore_the_model_and_cover_each_layer_once(
    target: TinyModel, nodes: Nodes, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The node that named the model is gone, and the remaining drafter node does not advertise it."""
    room = max(room_for(target, half) for half in (range(2), range(2, LAYERS)))
    homes = {tmp_path / name: Address("127.0.0.1", free_port()) for name in ("second", "third")}
    async with stopped(nodes):
        (first,) = await nodes.start(config((), model=str(target), layers="0:2"))
        joining = [config([first["address"]], memory=room, data_dir=home, listen=here) for home, here in homes.items()]
        await nodes.start(*joining)
        await nodes.start(config([first["address"]], model=str(target), role=Role.DRAFTER))
        await eventually(lambda: all(_remembers(home, str(target), peers=4) for home in homes))
        caplog.set_level("INFO", logger="dsd_node.membership.gossip")
        for _ in range(3):
            await nodes.end(0)
        # Until the drafter notices that the founder is gone, it tells newcomers that the founder's layers are held.
        await eventually(lambda: f"{first['peer_id']} does not answer" in caplog.text, seconds=30.0)
        # Claims must spread within a few rounds, and here all nodes share one event loop and its speed tests.
        again = await nodes.start(*(replace(each, round_seconds=1.0) for each in joining))
    assert [one["model"] for one in again] == [str(target)] * 2
    assert sorted(one["layers"] for one in again) == [[0, 2], [2, 4]]


@pytest.mark.sampled("simulation")
@pytest.mark.parametrize("seed", range(4))
@simulated
async def test_twins_that_restart_together_load_different_halves(world, seed):
    """Both remember the same layers, and each sees the same gap."""
    world.add("first").start(MODEL, layers="0:2")
    twins = [world.add(name, replace(HALF, noise=3.0)) for name in "ab"]
    for twin in twins:
        twin.start()
    await world.until(lambda: all(twin.served for twin in twins))
    await asyncio.sleep(10)
    for machine in world.machines.values():
        machine.kill()
    remembered = (twins[seed % 2].data_dir / SPANS_FILE).read_text()
    for twin in twins:
        (twin.data_dir / SPANS_FILE).write_text(remembered)
        twin.start(MODEL)
    await world.until_served()
    assert sorted(load.layers.start for twin in twins for load in twin.loads[1:]) == [0, 2]


def _remembers(data_dir: Path, model: str, peers: int) -> bool:
    seeds = LastSwarm(data_dir).seeds(())
    return seeds.model == model and len(seeds.peers) == peers


async def test_an_unavailable_swarm_model_asks_for_a_local_copy(target: TinyModel, nodes: Nodes, tmp_path: Path) -> None:
    """The first node advertises a local path that the joining node cannot resolve."""
    moved = tmp_path / "model"
    moved.symlink_to(target.directory)
    async with stopped(nodes):
        (first,) = await nodes.start(config((), model=str(moved), layers="0:1"))
        moved.unlink()
        with pytest.raises(ModelNotFound, match="name your copy"):
            await serve(config([first["join"]]))


@pytest.mark.faults("simulation")
@simulated
async def test_a_redundant_node_moves_to_uncovered_layers(world):
    """The only holder of the first half stops. Two nodes hold the second half, and one of them may choose its layers."""
    fixed, first, free = (world.add(name, HALF) for name in ("fixed", "first", "free"))
    first.start(MODEL, layers="0:2")
    free.start()
    await world.until_served()
    fixed.start(layers="2:4")
    await world.until(lambda: len(world.pipelines()) == 2)
    async with world.client() as client:
        await client.context_length()
        first.kill()
        await world.until_served()
        answer = await client.generate(list(b"abc"), max_new_tokens=4)
    assert [load.layers for load in free.loads] == [range(2, 4), range(2)]
    assert list(answer.token_ids) == MODEL.answer(b"abc", 4)
