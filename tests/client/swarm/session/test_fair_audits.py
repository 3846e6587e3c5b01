"""Audits among nodes of different precision. The logits are constructed: one token trails the model's by a given gap."""

import asyncio
from dataclasses import replace

import pytest

from dsd_core.wire.hidden import DType
from testbed.simulation.machine import Computer
from testbed.simulation.model import MIB, FakeModel
from testbed.simulation.span import FakeSpan
from testbed.simulation.world import simulated

pytestmark = pytest.mark.faults("simulation")

MODEL = FakeModel("sim/four", num_layers=4, layer_bytes=100 * MIB, token_bytes=MIB // 20, end_bytes=MIB)
COMPUTER = Computer(layer_seconds=0.02)
FP32, BF16, FP16 = DType.FLOAT32, DType.BFLOAT16, DType.FLOAT16
CHEAT, HONEST = -1.0, 1.9
"""Gaps with which a node's greedy choice is always 1.9 nats behind an honest one's."""


async def audit(world, nodes, **sampling):
    """Audit four answers, and return the auditor and each node's standing.

    `nodes` maps names to dtypes and gaps in nats, the nearest first. So the first answers, and the second would check.
    """
    forward, create = FakeSpan._forward, FakeSpan.__init__

    def forward_with_runner_up(span, rows):
        output = forward(span, rows)
        output.scores[:, ord("!")] = 30.0 - nodes[span._machine.name][1]
        return output

    def create_with_dtype(span, *given, **options):
        create(span, *given, **options)
        span.compute_dtype = nodes[span._machine.name][0]

    world.patches.function(FakeSpan, "_forward", forward_with_runner_up)
    world.patches.function(FakeSpan, "__init__", create_with_dtype)
    for place, name in enumerate(nodes):
        machine = world.add(name, replace(COMPUTER, link_seconds=0.001 + 0.02 * place))
        machine.start(MODEL, layers="0:4")
        await world.until(lambda machine=machine: machine.served)
    await world.until_served()
    async with world.client(audit=1.0) as client:
        for seed in range(4):
            await client.generate(list(b"abc"), max_new_tokens=16, seed=seed, **sampling)
            await asyncio.sleep(4)
        auditor = client._shared.auditor
    return auditor, {name: auditor.book.standing(machine.peer_id) for name, machine in world.machines.items()}


def struck(standings):
    return {name for name, standing in standings.items() if standing.strikes}


@pytest.mark.parametrize(("dtype", "cutoff"), [(BF16, {"top_p": 0.8}), (FP16, {"min_p": 0.29})], ids=["top-p", "min-p"])
@simulated
async def test_an_honest_16_bit_node_passes_although_its_rounding_crosses_a_cutoff(world, dtype, cutoff):
    nodes = {"honest": (dtype, 1.2), "checker": (FP32, 2.4), "judge": (FP32, 2.4)}
    auditor, standings = await audit(world, nodes, temperature=1.0, **cutoff)
    assert auditor.blocks_passed == auditor.blocks_checked == 16
    assert not struck(standings)


@simulated
async def test_a_16_bit_node_that_samples_far_outside_top_p_is_banned(world):
    nodes = {"cheat": (BF16, 0.0), "checker": (FP32, 6.0), "judge": (FP32, 6.0)}
    _, standings = await audit(world, nodes, temperature=1.0, top_p=0.8)
    assert (struck(standings), standings["cheat"].banned) == ({"cheat"}, True)


@pytest.mark.parametrize("order", ["bystander checker judge", "checker bystander judge"])
@simulated
async def test_an_fp32_cheat_is_banned_by_two_fp32_nodes_although_a_16_bit_one_is_nearer(world, order):
    others = {name: (BF16 if name == "bystander" else FP32, HONEST) for name in order.split()}
    _, standings = await audit(world, {"cheat": (FP32, CHEAT), **others}, temperature=0.0)
    assert (struck(standings), standings["cheat"].banned) == ({"cheat"}, True)


@pytest.mark.parametrize("order", ["bystander checker", "checker bystander"])
@simulated
async def test_a_disagreement_in_fp32_stays_a_dispute_if_only_a_16_bit_node_could_decide(world, caplog, order):
    others = {name: (BF16 if name == "bystander" else FP32, HONEST) for name in order.split()}
    auditor, standings = await audit(world, {"cheat": (FP32, CHEAT), **others}, temperature=0.0)
    assert (auditor.blocks_passed, struck(standings)) == (0, set())
    assert {name for name, standing in standings.items() if standing.has_mismatched} == {"cheat", "checker"}
    assert "computes too imprecisely to decide" in caplog.text


@pytest.mark.parametrize("liar", ["first", "second"])
@simulated
async def test_a_16_bit_node_decides_a_disagreement_beyond_its_own_rounding(world, liar):
    nodes = {name: (FP32, -5.0 if name == liar else 5.0) for name in ("first", "second")}
    _, standings = await audit(world, nodes | {"judge": (BF16, 5.0)}, temperature=0.0)
    assert struck(standings) == {liar}
