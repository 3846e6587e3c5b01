"""Nodes measure and advertise their cost per pass, and clients learn which stages share a CPU."""

import asyncio
from dataclasses import replace
from itertools import groupby
from random import Random
from types import SimpleNamespace

import pytest

from dsd_client.swarm.peers.pipeline_costs import pipeline_costs
from dsd_core.network import cpu_tag
from dsd_core.speculation.costs import CostCurve
from dsd_core.wire.costs import costs_from_wire
from dsd_core.wire.v1 import stage_pb2
from dsd_node.stage import calibration
from dsd_node.stage.calibration import BUDGET_SECONDS, calibrate
from dsd_node.stage.pass_costs import RECENT_PASSES, ROW_COUNTS, PassCosts
from dsd_node.stage.scheduler import Scheduler
from testbed.simulation.world import simulated
from tests.swarm_client import swarm_client


@pytest.fixture(autouse=True)
def own_lock(monkeypatch, tmp_path):
    (tmp_path / "lock").touch()
    monkeypatch.setattr(calibration, "machine_secret_file", lambda: tmp_path / "lock")


def probed(*points):
    costs = PassCosts()
    for point in points:
        costs.add_probe(*point)
    return costs


class FakeEngine:
    uses_cpu, frames_submitted = True, 0

    def __init__(self, row_seconds, log, fixed_seconds=0.0):
        self.row_seconds, self.log, self.fixed_seconds = row_seconds, log, fixed_seconds
        self.costs, self.span, self.prefilled = PassCosts(), SimpleNamespace(weight_bytes=1), []

    async def probe(self, rows):
        self.log.append((self, rows))
        await asyncio.sleep(0)
        self.costs.add_probe(rows, seconds := self.fixed_seconds + rows * self.row_seconds)
        return seconds

    async def probe_prefill(self, rows):
        self.prefilled.append(rows)
        return self.fixed_seconds + rows * self.row_seconds


def test_disturbed_probes_and_passes_do_not_inflate_the_curve():
    costs = probed((1, 0.5), (2, 0.9), (4, 0.04), (8, 3.0), (1, 0.02))
    for seconds in (0.02, 0.3) * 8:
        costs.add_pass(1, seconds)
    assert dict(costs.curve().points) == pytest.approx({1: 0.02, 2: 0.04, 4: 0.04, 8: 0.2})


def test_a_disturbed_probe_stays_corrected_when_its_size_is_no_longer_used():
    costs = probed((1, 0.03), (4, 0.13))
    costs.add_pass(4, 0.07)
    for _ in range(RECENT_PASSES):
        costs.add_pass(1, 0.03)
    assert dict(costs.curve().points) == pytest.approx({1: 0.03, 4: 0.07})


def test_the_whole_curve_follows_a_slowdown_and_a_recovery():
    costs = probed((1, 0.02), (4, 0.05))
    for factor in (5, 1):
        for _ in range(RECENT_PASSES):
            costs.add_pass(1, 0.02 * factor)
        assert dict(costs.curve().points) == pytest.approx({1: 0.02 * factor, 4: 0.05 * factor})


@pytest.mark.parametrize("row_seconds", [0.001, 0.04, 2.0])
async def test_calibration_keeps_to_its_budget(row_seconds):
    await calibrate(FakeEngine(row_seconds, log := []))
    sizes = [rows for _, rows in log]
    assert {1, 2, 4} <= set(sizes[:4]), "four rows can cost a CPU less than two"
    assert sum(sizes) * row_seconds <= max(BUDGET_SECONDS, (1 + 2 + 4) * row_seconds)


@pytest.mark.parametrize(
    "milliseconds",
    [{1: 22, 2: 29, 4: 42, 8: 65, 9: 109, 32: 200}, {1: 12, 8: 25, 9: 17, 16: 18.5, 32: 22}],
    ids=["up after 8 rows", "down after 8 rows"],
)
async def test_probes_see_a_step_in_the_curve(milliseconds):
    real, engine = CostCurve(tuple((rows, ms / 1000) for rows, ms in milliseconds.items())), FakeEngine(0.0, [])

    async def probe(rows):
        engine.costs.add_probe(rows, real.seconds(rows))
        return real.seconds(rows)

    engine.probe = probe
    await calibrate(engine)
    sizes = range(1, 17)
    assert list(map(engine.costs.curve().seconds, sizes)) == pytest.approx(list(map(real.seconds, sizes)))


@pytest.mark.parametrize("cause", ["a buffer grows", "kernels are compiled"])
async def test_a_gpus_slow_first_passes_do_not_make_drafts_look_expensive(cause):
    engine, seen = FakeEngine(0.0, []), {1, 2}
    engine.uses_cpu = False

    def usual_seconds(rows):
        return 0.035 + 0.001 * rows

    async def probe(rows):
        is_first = rows > max(seen) if cause == "a buffer grows" else rows not in seen
        seen.add(rows)
        engine.costs.add_probe(rows, seconds := usual_seconds(rows) + 0.13 * is_first)
        return seconds

    engine.probe = probe
    await calibrate(engine)
    sizes = range(1, 33)
    assert list(map(engine.costs.curve().seconds, sizes)) == pytest.approx(list(map(usual_seconds, sizes)))


async def calibrated_curve(usual_seconds, stalled_pass, *, uses_cpu):
    """Calibrate an engine whose pass number `stalled_pass` takes a second longer, and return its curve and its passes."""
    engine, passes = FakeEngine(0.0, []), []
    engine.uses_cpu = uses_cpu

    async def probe(rows):
        engine.costs.add_probe(rows, seconds := usual_seconds(rows) + (len(passes) == stalled_pass))
        passes.append(rows)
        return seconds

    engine.probe = probe
    await calibrate(engine)
    return engine.costs.curve(), passes


@pytest.mark.parametrize(
    ("usual_seconds", "uses_cpu"),
    [(lambda rows: 0.012 + 0.002 * rows, False), (lambda rows: 0.03 + 0.02 * rows, True)],
    ids=["GPU", "CPU"],
)
async def test_a_stall_of_any_pass_costs_one_more_pass_and_leaves_the_curve_right(usual_seconds, uses_cpu):
    calm, calm_passes = await calibrated_curve(usual_seconds, None, uses_cpu=uses_cpu)
    for index, rows in enumerate(calm_passes):
        curve, passes = await calibrated_curve(usual_seconds, index, uses_cpu=uses_cpu)
        assert (curve, sorted(passes)) == (calm, sorted([*calm_passes, rows]))


async def test_a_size_that_is_always_slow_is_repeated_once_and_then_spends_the_budget():
    _, passes = await calibrated_curve(lambda rows: 2.0 if rows == 6 else 0.01, None, uses_cpu=True)
    assert passes == [1, 2, 3, 4, 6, 6]


async def test_a_stall_does_not_end_the_prefill_probes():
    engine = FakeEngine(0.001, [], 0.03)
    probe_prefill, stalls = engine.probe_prefill, [5.0]

    async def stall_once(rows):
        return await probe_prefill(rows) + (stalls.pop() if stalls else 0.0)

    engine.probe_prefill = stall_once
    await calibrate(engine)
    assert engine.prefilled == [64, 64, 64, 256, 256]


@pytest.mark.parametrize(("fixed_seconds", "row_seconds", "sizes"), [(0.0, 0.01, []), (0.03, 0.001, [64, 64, 256, 256])])
async def test_prefill_passes_are_probed_only_where_rows_are_cheap(fixed_seconds, row_seconds, sizes):
    await calibrate(engine := FakeEngine(row_seconds, [], fixed_seconds))
    assert engine.prefilled == sizes


@pytest.mark.parametrize(("fixed_seconds", "uploads", "probes"), [(0.002, False, 4), (4.0, True, 4), (4.0, False, 1)])
async def test_a_gpus_fixed_cost_is_probed_unless_its_rows_are_slow(fixed_seconds, uploads, probes):
    engine = FakeEngine(0.0001, [], fixed_seconds)
    engine.uses_cpu, engine.span.layout = False, SimpleNamespace(uploads=uploads)
    await calibrate(engine)
    assert len(engine.prefilled) == probes


async def test_nodes_of_one_machine_calibrate_in_turn():
    log = []
    await asyncio.gather(*(calibrate(FakeEngine(0.001, log)) for _ in range(3)))
    assert len(list(groupby(engine for engine, _ in log))) == 3


def test_any_advertised_curve_is_usable_or_ignored():
    random, usable = Random(1), 0
    for _ in range(2000):
        rows, micros = (random.choices([0, 1, 1, 2, 9, 2**32 - 1], k=random.choice([0, 1, 2, 2, 40])) for _ in range(2))
        if curve := costs_from_wire(stage_pb2.DescribeResponse(pass_rows=rows, pass_micros=micros)):
            usable += 1
            assert all(0 < curve.seconds(size) < 1e7 for size in (1, 5, 512))
    assert usable > 10


def test_cpu_tags_differ_between_salts_and_between_machines(monkeypatch):
    tag = cpu_tag.cpu_tag(b"a" * 16)
    assert tag == cpu_tag.cpu_tag(b"a" * 16) != cpu_tag.cpu_tag(b"b" * 16)
    assert cpu_tag.cpu_tag(b"") == b""
    monkeypatch.setattr(cpu_tag, "_machine_secret", lambda: b"another machine")
    assert cpu_tag.cpu_tag(b"a" * 16) != tag


@pytest.mark.faults("simulation")
@pytest.mark.parametrize(("device", "dtype"), [("cpu", "fp32"), ("cuda", "bf16")])
@simulated
async def test_a_client_learns_costs_and_shared_cores(new_swarm, target, device, dtype):
    for layers in (range(2), range(2, 4)):
        node = await new_swarm.start(target, layers, dtype=dtype)
        node.engine.uses_cpu = Scheduler(node.engine.span, device).uses_cpu
        await calibrate(node.engine)
    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        stages = await client._swarm.pipeline(client.target.shape)
    costs = pipeline_costs([replace(stage, round_trip=0.1) for stage in stages], drafts_locally=True)
    assert [tuple(dict(curve.points)) for curve in costs.stages] == [ROW_COUNTS] * 2
    assert costs.stages_share_cores == (costs.drafter_stage == 0) == costs.drafter_on_cpu == (device == "cpu")
    assert costs.network_seconds == pytest.approx(0.15)


async def test_a_client_learns_which_stage_shares_its_drafters_gpu(new_swarm, target):
    for layers, device in ((range(2), "cuda:0"), (range(2, 4), "cuda:1,cuda:2")):
        (await new_swarm.start(target, layers)).engine.device = device
    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        stages = await client._swarm.pipeline(client.target.shape)
    for device, index in {"cuda": 0, "cuda:2": 1, "cuda:3": None, "cpu": 0, "": 0}.items():
        costs = pipeline_costs(stages, drafts_locally=True, drafter_device=device)
        assert (costs.drafter_stage, costs.drafts_on_gpu) == (index, device.startswith("cuda"))
    assert pipeline_costs(stages, drafts_locally=False).drafter_stage is None
