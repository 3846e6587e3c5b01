"""A long prompt beside a running answer, by the card's modelled time and its counts."""

import asyncio

import pytest

from dsd_core.system.tasks import cancel_all
from dsd_node.stage import batch, synthetic_pass
from dsd_node.stage.calibration import calibrate
from testbed.emulation.virtual_gpu.card import Card, CardSpec
from testbed.emulation.virtual_gpu.machine import MachineSpec
from tests.conftest import eventually
from tests.swarm_client import swarm_client
from tests.virtual_gpu import Planned

pytestmark = pytest.mark.rotating


class CardClock:
    """Stands in for the `time` module. It advances only by the card's modelled work, so a busy host changes no pass's time."""

    def __init__(self, card, spec, slowdown):
        self._card = Card(card.path)  # Its counts are reset independently of the test's.
        self._spec, self._slowdown = spec, slowdown
        self._seconds = 0.0

    def perf_counter(self):
        counts = self._card.counts()
        self._card.reset_counts()
        copy_seconds = (counts.up.nbytes + counts.down.nbytes) / self._spec.bus_bandwidth
        self._seconds += self._slowdown * (sum(each.seconds for each in counts.passes) + copy_seconds)
        return self._seconds


@pytest.mark.parametrize(
    ("name", "layers", "gib", "slowdown", "tokens"),
    [("Qwen3-30B-A3B", 12, 24, 4, 17_000), ("Llama-3.3-70B", 8, 24, 5, 3000), ("Qwen3-30B-A3B", 8, 3.5, 6, 12_000)],
    ids=["mixture", "dense", "experts in RAM"],
)
async def test_a_prompt_beside_an_answer_costs_little_more_than_alone(
    rig, new_swarm, monkeypatch, name, layers, gib, slowdown, tokens
):
    spec, model = CardSpec(gib), Planned(rig.model(name, layers), context=tokens + 8000)
    machine = rig.machine(MachineSpec((spec,)))
    card = machine.card
    card.set_time_scale(0)
    clock = CardClock(card, spec, slowdown)
    for module in (batch, synthetic_pass):
        monkeypatch.setattr(module, "time", clock)
    with machine.entered():
        node = await new_swarm.start(model, range(layers))
    assert node.engine.span.layout.uploads == (gib < 24)
    card.set_time_scale(slowdown)  # A few layers then take as long as a whole stage.
    node.engine.uses_cpu = node.engine._prefill.uses_cpu = False
    await calibrate(node.engine)

    async def prefill(client, token):
        """Return the modelled cost of a prompt's passes with their uploads, and their number."""
        card.reset_counts()
        await client.generate([token] * tokens, max_new_tokens=1)
        counts = card.counts()
        passes = [each for each in counts.passes if each.rows > 1]
        return sum(each.seconds for each in passes) + counts.up.weights.nbytes / spec.bus_bandwidth, len(passes)

    async def answer(client):
        async for chunk in client.stream([1000], max_new_tokens=7000, speculation="off"):
            chunks.append(chunk)

    async with swarm_client(new_swarm.addresses, str(model), "none") as client:
        chunks, answering = [], asyncio.create_task(answer(client))
        try:
            await eventually(lambda: len(chunks) > 8)
            chunks.clear()
            beside, passes = await prefill(client, 2000)
            assert not answering.done()
        finally:
            await cancel_all([answering])
        await new_swarm.is_free()
        alone, lone_passes = await prefill(client, 3000)
    print(f"{beside / alone:.2f} times the cost, in {passes} passes instead of {lone_passes}, beside {len(chunks)} tokens")
    assert beside < 1.35 * alone
    assert len(chunks) >= passes / 2
