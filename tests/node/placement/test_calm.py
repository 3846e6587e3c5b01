"""Real nodes on the virtual clock: what moves their layers, when, and what does not."""

import asyncio
import random
import shutil
import time
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from dsd_core.errors import OutOfCapacity, StorageFull
from dsd_core.planning.partition.own_speed import MIN_SAMPLES
from dsd_core.planning.partition.rebalancing import IDLE_ROUNDS, Rebalancer
from dsd_core.reporting.better_split import awaiting_order
from dsd_core.system.storage_errors import DiskShortage, cannot_store
from dsd_node.rebalance_order import RebalanceOrder
from testbed.simulation.machine import Computer
from testbed.simulation.model import FakeModel, FakeRuntime
from testbed.simulation.world import simulated

pytestmark = pytest.mark.faults("simulation")

MODEL = FakeModel("sim/twelve", num_layers=12, token_bytes=16, end_bytes=1024)
"""Every span has the whole context, so that speed alone decides the split."""
SLOW, FAST = 0.03, 0.001
TIMED_SECONDS, IDLE_SECONDS = MIN_SAMPLES + 45, IDLE_ROUNDS + 45
"""Long enough for requests to time a pipeline, and for an idle one to move."""


def computer(layers, layer_seconds=SLOW, **more):
    return Computer(int((layers + 0.9) * MODEL.layer_bytes), layer_seconds, **more)


CPU, GPU = computer(12), computer(9, FAST, gpu="RTX 3090")


@pytest.fixture
def standing_order(monkeypatch):
    """Stand in for an owner who runs `dsd rebalance` whenever the status advises it."""
    monkeypatch.setattr(RebalanceOrder, "is_given", lambda order: True)


async def start(world, **computers):
    """Start machines together, and wait until all serve."""
    machines = [world.add(name, each) for name, each in computers.items()]
    for machine in machines:
        machine.start(MODEL)
    await world.until(lambda: all(machine.served for machine in machines), 600)
    await world.until_served()
    return machines


async def start_backup(world):
    """Start a very slow machine with the whole model, so that the others can move without a pause."""
    backup = world.add("backup", computer(12, 20 * SLOW))
    backup.start(MODEL, layers="0:12")
    await world.until(lambda: backup.served, 600)


def widths(world):
    """Return the number of layers of each machine's loads, without the backup."""
    return {name: [len(load.layers) for load in each.loads] for name, each in world.machines.items() if name != "backup"}


@asynccontextmanager
async def in_use(world, pause=0.0, tokens=40):
    """Keep asking within the block. Every answer must be the model's."""
    is_over = False

    async def ask(client):
        while not is_over:
            answer = await client.generate(list(b"abc"), max_new_tokens=tokens, speculation="off")
            assert list(answer.token_ids) == MODEL.answer(b"abc", tokens)
            await asyncio.sleep(pause)

    async with world.client() as client, asyncio.TaskGroup() as tasks:
        tasks.create_task(ask(client))
        yield
        is_over = True


async def use_and_rest(world):
    async with in_use(world):
        await asyncio.sleep(TIMED_SECONDS)
    await asyncio.sleep(IDLE_SECONDS)


@pytest.mark.rotating
@pytest.mark.parametrize("seed", range(6))
@simulated
async def test_equal_machines_never_move_although_their_speed_tests_err_by_a_factor_of_three(world, seed):
    errors = random.Random(seed).sample([1 / 3, 1, 3], 3)
    gpu, distance = ("RTX 3090", "")[seed % 2], 0.015 * (seed % 3 == 2)
    north, east, south = (
        computer(9, gpu=gpu, speed_test_error=error, place=distance * 1j**index) for index, error in enumerate(errors)
    )
    for machine in await start(world, north=north, east=east):
        machine.computer = replace(machine.computer, noise=3.0)
    await start(world, south=south)
    world.machines["south"].computer = replace(south, noise=3.0)
    await asyncio.sleep(IDLE_SECONDS)
    await use_and_rest(world)
    assert widths(world) == {"north": [6], "east": [6], "south": [6]}
    assert len(world.pipelines()) == 2


@simulated
async def test_a_move_for_speed_waits_until_the_swarm_is_idle(world):
    await start(world, cpu=CPU)
    await start_backup(world)
    async with in_use(world, pause=IDLE_ROUNDS / 2, tokens=2):
        await start(world, gpu=GPU)
        await asyncio.sleep(IDLE_SECONDS)
        assert widths(world) == {"cpu": [12], "gpu": [9]}
    await asyncio.sleep(IDLE_SECONDS)
    assert widths(world) == {"cpu": [12, 3], "gpu": [9]}


@simulated
async def test_a_pause_in_a_long_conversation_is_not_idleness(world):
    [cpu] = await start(world, cpu=CPU)
    await start_backup(world)
    async with world.client() as client:
        began = time.monotonic()
        await client.generate(list(b"abcd" * 250), max_new_tokens=2)
        prefill_seconds = time.monotonic() - began
    await start(world, gpu=GPU)
    await asyncio.sleep(IDLE_SECONDS + 2 * prefill_seconds)
    assert cpu.moves == 0
    await world.until(lambda: cpu.moves, 20 * prefill_seconds)


@simulated
async def test_only_the_passes_of_requests_move_a_boundary_and_a_request_puts_off_a_prepared_move(world):
    slow_download = MODEL.layer_bytes / 5
    misjudged = computer(9, SLOW / 4, gpu="new", speed_test_error=8, download_bytes_per_second=slow_download)
    _, new = await start(world, old=computer(9, gpu="old"), new=misjudged)
    await asyncio.sleep(IDLE_SECONDS)
    assert not awaiting_order(await world.records())
    async with in_use(world):
        await asyncio.sleep(TIMED_SECONDS)
        assert awaiting_order(await world.records())
        await start_backup(world)
    assert (widths(world), new.fetched_layers) == ({"old": [9], "new": [3]}, 3)
    await world.until(lambda: new.fetched_layers > 3, IDLE_SECONDS)
    async with in_use(world, pause=10, tokens=2):
        await asyncio.sleep(50)
    assert (widths(world), new.fetched_layers) == ({"old": [9], "new": [3]}, 9)
    await world.until(lambda: len(world.pipelines()) == 1, IDLE_SECONDS)
    async with in_use(world, tokens=2):  # These requests arrive in the middle of the move.
        await world.until(lambda: len(world.pipelines()) == 2)
    assert widths(world) == {"old": [9, 3], "new": [3, 9]}


@pytest.mark.parametrize(("absence", "slowdown"), [(5, 0.5), (90, 6.0)], ids=["a lucky speed test", "a busy spell"])
@simulated
async def test_a_returning_machine_completes_its_pipeline_and_no_layer_moves(world, absence, slowdown):
    _, away = await start(world, a=computer(9), b=computer(9))
    async with in_use(world):
        await asyncio.sleep(TIMED_SECONDS)
    away.kill()
    await asyncio.sleep(absence)
    away.slowdown = slowdown
    away.start()
    await world.until_served()
    await asyncio.sleep(IDLE_SECONDS)
    assert (widths(world), away.moves) == ({"a": [6], "b": [6, 6]}, 0)


@simulated
async def test_machines_that_wake_from_sleep_wait_for_each_other(world):
    await start(world, cpu=CPU, gpu=GPU)
    await world.until_calm(20)
    before = widths(world)
    for _ in range(3):
        world.skip(86_400)
        await asyncio.sleep(20)
    assert (widths(world), before["cpu"][-1]) == (before, 3)


@pytest.mark.usefixtures("standing_order")
@simulated
async def test_a_node_returns_to_its_layers_if_the_new_ones_fail_to_load(world, monkeypatch, caplog):
    def load(runtime, layers, progress=None, real=FakeRuntime.load):
        if len(layers) == 3:
            raise OutOfCapacity("a game has taken the memory")
        return real(runtime, layers, progress)

    monkeypatch.setattr(FakeRuntime, "load", load)
    [cpu] = await start(world, cpu=CPU)
    await start(world, gpu=GPU)
    await world.until(lambda: not cpu.served)
    async with in_use(world, tokens=2):
        await world.until_served()
    assert widths(world)["cpu"] == [12, 12]
    assert "a game has taken the memory" in caplog.text


@pytest.mark.usefixtures("standing_order")
@simulated
async def test_a_node_that_cannot_download_keeps_serving(world, monkeypatch, caplog):
    def download(runtime, layers, progress=None, real=FakeRuntime.download):
        if len(layers) == 3:
            raise StorageFull("the disk is full")
        return real(runtime, layers, progress)

    monkeypatch.setattr(FakeRuntime, "download", download)
    await start(world, cpu=CPU)
    await start(world, gpu=GPU)
    await asyncio.sleep(IDLE_SECONDS)
    assert (world.pipelines(), widths(world)["cpu"]) == ([{"cpu": range(12)}], [12])
    assert caplog.text.count("the disk is full") == 1


@pytest.mark.usefixtures("standing_order")
@simulated
async def test_a_node_moves_as_soon_as_its_disk_has_room_again(world, monkeypatch, caplog, tmp_path):
    needed_bytes, disk_usage = 1000, shutil.disk_usage
    full = disk_usage(tmp_path)._replace(free=needed_bytes - 1)
    spans = tmp_path / "spans"
    spans.mkdir()
    videos = spans / "videos"
    videos.touch()

    def download(runtime, layers, progress=None, real=FakeRuntime.download):
        if len(layers) == 3 and videos.exists():
            shortage = DiskShortage(spans / "deleted meanwhile", needed_bytes, full.free)
            raise cannot_store("the layers", spans, shortage) from shortage
        return real(runtime, layers, progress)

    monkeypatch.setattr(FakeRuntime, "download", download)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: full if path == spans and videos.exists() else disk_usage(path))
    await start(world, cpu=CPU)
    await start(world, gpu=GPU)
    await asyncio.sleep(IDLE_SECONDS)
    assert (widths(world)["cpu"], caplog.text.count("the layers cannot be stored")) == ([12], 1)
    videos.unlink()
    await asyncio.sleep(IDLE_SECONDS)
    assert widths(world)["cpu"] == [12, 3]


@simulated
async def test_a_founder_stops_downloading_layers_that_a_faster_machine_takes(world):
    founder = world.add("cpu", computer(9, download_bytes_per_second=MODEL.layer_bytes / 15))
    founder.start(MODEL)
    await world.until(lambda: founder.fetched_layers)
    await start(world, gpu=GPU)
    assert (widths(world), founder.fetched_layers) == ({"cpu": [3], "gpu": [9]}, 3)


@simulated
async def test_all_nodes_plan_from_the_same_figures(world, monkeypatch):
    views, step = {}, Rebalancer.step

    def note_and_step(rebalancer, members, *given, **options):
        views[rebalancer._peer] = list(members)
        return step(rebalancer, members, *given, **options)

    monkeypatch.setattr(Rebalancer, "step", note_and_step)
    await start(world, a=computer(7), b=computer(7))
    async with in_use(world):
        await asyncio.sleep(TIMED_SECONDS)
    await asyncio.sleep(IDLE_SECONDS)
    one, other = views.values()
    assert len(one) == 2
    assert one == other
