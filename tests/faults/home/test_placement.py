"""Live nodes of unequal, emulated speeds that move their layers."""

import asyncio
import json
import time
import weakref
from contextlib import asynccontextmanager

import pytest

from dsd_client.swarm.session import speed_check
from dsd_core.address import Address
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.planning.partition.members import Speed
from dsd_core.planning.partition.own_speed import OwnSpeed
from dsd_node import control
from dsd_node.serving_history import SPANS_FILE
from testbed.emulation.slow_runtime import SlowRuntime, device, emulated_devices
from testbed.simulation.world import simulated
from tests.conftest import LAYERS, eventually
from tests.node.placement.test_calm import standing_order  # noqa: F401 - a fixture
from tests.node.placement.test_newcomers import ROUND_SECONDS, Nodes, config, room_for, stopped
from tests.ports import free_port
from tests.swarm_client import swarm_client

SLOW, FAST = 0.04, 0.002
PROMPT = list(range(5, 12))


@pytest.fixture(autouse=True)
def emulated():
    with emulated_devices():
        yield


@pytest.fixture
def nodes(capsys):
    return Nodes(lambda: capsys.readouterr().out)


def machine(target, seconds, layers, join=(), **settings):
    memory = max(room_for(target, range(start, start + layers)) for start in (0, LAYERS - layers))
    return config(join, model=str(target), device=device(seconds), memory=memory, **settings)


def width(ready):
    return len(range(*ready["layers"]))


@asynccontextmanager
async def asking(target, seed, new_tokens):
    """Keep requests running within the block. None may fail, and all must give the target's own tokens."""
    answers, is_over = [], asyncio.Event()

    async def ask(client, tokens):
        while not is_over.is_set():
            answers.append((tokens, await client.generate(PROMPT, max_new_tokens=tokens)))

    async with swarm_client([seed], str(target), "none") as client, asyncio.TaskGroup() as users:
        for tokens in (2, new_tokens):
            users.create_task(ask(client, tokens))
        yield
        count = len(answers)
        await eventually(lambda: len(answers) > count + 1, seconds=60)
        is_over.set()
    expected = {tokens: target.greedy(PROMPT, tokens) for tokens in (2, new_tokens)}
    for tokens, answer in answers:
        expected[tokens].assert_same(answer.token_ids)


@pytest.mark.usefixtures("standing_order")
async def test_no_request_fails_while_a_needed_node_pauses_and_old_spans_are_freed_first(target, nodes, tmp_path, monkeypatch):
    spans, alive_at_load = [], []

    def load(runtime, layers, progress=None, real=SlowRuntime.load):
        if len(layers) == 3:
            return real(runtime, layers, progress)
        alive_at_load.append(any(earlier() is not None for earlier in spans))
        span = real(runtime, layers, progress)
        spans.append(weakref.ref(span))
        return span

    monkeypatch.setattr(SlowRuntime, "load", load)
    async with stopped(nodes):
        (cpu,) = await nodes.start(machine(target, SLOW, LAYERS))
        await nodes.start(machine(target, FAST, 3, [cpu["join"]], data_dir=tmp_path))
        assert width(await nodes.another()) == 1
        async with asking(target, cpu["join"], new_tokens=100):
            control.ask(tmp_path, control.Leave(60))
            assert width(await nodes.another()) == LAYERS
            await asyncio.wait_for(nodes.running[1], 60)
    assert alive_at_load == [False] * 3


async def test_equal_nodes_that_start_together_agree_on_an_even_split_before_they_load(target, nodes, monkeypatch):
    """The second node takes many rounds to read the model's header, as it does while a founder hashes a large file."""
    loads, here = [], Address("127.0.0.1", free_port())

    def load(runtime, layers, progress=None, real=SlowRuntime.load):
        loads.append(len(layers))
        return real(runtime, layers, progress)

    def measure(plan):
        is_second = next(turns)
        time.sleep(20 * ROUND_SECONDS * is_second)
        return Speed(SLOW * (2.5 if is_second else 1.0))

    turns = iter((False, True))
    monkeypatch.setattr(SlowRuntime, "load", load)
    monkeypatch.setattr(SlowRuntime, "is_at_hand", lambda *_: False, raising=False)
    monkeypatch.setattr("dsd_node.swarm_presence.measure_speed", measure)
    async with stopped(nodes):
        await nodes.start(machine(target, SLOW, 3, listen=here), machine(target, SLOW, 3, [str(here)]))
    assert loads == [2, 2]


async def test_a_restarted_node_takes_the_layers_that_it_had(target, nodes, tmp_path):
    file = tmp_path / SPANS_FILE
    async with stopped(nodes):
        await nodes.start(machine(target, FAST, 3, data_dir=tmp_path))
        await eventually(file.exists)
        await nodes.end(0)
        stored = json.loads(file.read_text())
        assert stored["spans"][0]["span"]["layers"] == list(nodes.ready[-1]["layers"])
        stored["spans"][0]["span"]["layers"] = [1, 3]
        for content, layers in ((json.dumps(stored), 2), ("damaged", 3)):
            file.write_text(content)
            (again,) = await nodes.start(machine(target, FAST, 3, data_dir=tmp_path))
            assert width(again) == layers
            await nodes.end(0)


@pytest.mark.usefixtures("standing_order")
@simulated
async def test_a_peer_that_lies_about_its_speed_is_reported_and_a_ban_restores_the_layers(
    target, world, monkeypatch, caplog, tmp_path
):
    def new_events():
        events, world.laptop.events = world.laptop.events, []
        return "\n".join(map(json.dumps, events))

    def fit(own, span, seconds, real=OwnSpeed._fit):
        real(own, span, 3 * FAST if len(span) == 3 else seconds)

    monkeypatch.setattr("dsd_node.swarm_presence.measure_speed", lambda plan: Speed(FAST))
    monkeypatch.setattr(OwnSpeed, "_fit", fit)
    monkeypatch.setattr(SlowRuntime, "gpus", property(lambda runtime: ["RTX"] if runtime._layer_seconds > SLOW else []))
    nodes = Nodes(new_events)
    async with stopped(nodes):
        (honest,) = await nodes.start(machine(target, 0.02, LAYERS, data_dir=tmp_path))
        (liar,) = await nodes.start(machine(target, 0.3, 3, [honest["join"]]))
        assert width(await nodes.another()) == 1
        async with swarm_client([honest["join"]], str(target), "none") as client:
            await client.generate(PROMPT, max_new_tokens=speed_check.SLOW_FRAMES + 2)
        assert "misreports its speed" in caplog.text
        assert liar["peer_id"] in caplog.text
        BannedPeers(tmp_path).ban(liar["peer_id"], "too slow")
        assert width(await nodes.another()) == LAYERS
