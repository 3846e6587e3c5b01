"""Speculation on CPUs in virtual time, with recorded requests. Every replay checks that the text is the recorded one."""

from collections import Counter
from dataclasses import replace
from functools import partial

import pytest

from dsd_core.speculation.costs import CostCurve, PipelineCosts
from dsd_core.speculation.drafting.draft_cache import DraftCache
from dsd_core.speculation.events import DraftKind
from dsd_core.speculation.schedules.loss_limit import FIRST_ALLOWANCE, TOKEN_ALLOWANCE
from dsd_core.speculation.schedules.policy import Plain, Verify
from dsd_core.speculation.schedules.reliability import Reliability
from dsd_core.speculation.schedules.streaming import Streaming, WarmState
from dsd_core.speculation.tree import TreeToken
from testbed.emulation.gpu_world import Gpus
from testbed.emulation.recorded import SMOLLM2_REQUESTS, Trace, read_recording
from testbed.emulation.replay_world import ONE_CORE, TWO_CPUS, ReplayWorld, speedups
from testbed.emulation.virtual_time import RIGHT, Acceptance, Cell, World

TRACES = sorted(read_recording(SMOLLM2_REQUESTS), key=Trace.hit_rate)
HARDEST, EASIEST = TRACES[0], TRACES[-1]
ORDERS = {
    "easy first": TRACES[::-1],
    "hard first": TRACES,
    "in turns": [TRACES[index] for index in (-1, 0, -2, 1, -3, 2)],
}
ONE_CPU = Gpus(ONE_CORE, (1.0,))


def replayed(trace, machines=TWO_CPUS, state=None):
    world = ReplayWorld(Streaming(state=state), trace, machines, DraftCache())
    world.tpot_ms()
    return world


def sizes_of(world):
    return Counter(sum(batch) for batch in world.rig.stages[0].batches[1:])


@pytest.mark.sampled("core")
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("delay", [0, 17], ids=["LAN", "two homes"])
def test_a_second_cpu_speeds_up_every_request_whatever_came_before(order, delay):
    assert min(speedups(ORDERS[order], replace(TWO_CPUS, delay=delay))) > 1.1


@pytest.mark.sampled("core")
@pytest.mark.parametrize("order", ORDERS)
def test_without_a_draft_model_no_request_is_slower_than_plain_decoding(order):
    assert min(speedups(ORDERS[order], Gpus(ONE_CORE, (0.46, 0.54), drafter_at=None), asks=False)) >= 0.97


def test_the_drafts_of_a_drafter_that_has_become_useless_are_soon_no_longer_sent():
    state = WarmState()
    replayed(EASIEST, state=state)
    world = replayed(HARDEST.with_wrong_drafts(), state=state)
    plain_ms = ReplayWorld(Plain(), HARDEST, TWO_CPUS, DraftCache()).tpot_ms()
    assert plain_ms / (1000 * (world.committed_at[-1] - world.committed_at[-21]) / 20) >= 0.97


@pytest.mark.parametrize("second", [HARDEST, HARDEST.with_wrong_drafts()], ids=["chat", "wrong drafts"])
def test_on_one_cpu_a_request_after_an_easy_one_loses_at_most_its_allowance(second):
    tokens, speedup = len(second.answer) - 1, speedups([EASIEST, second], ONE_CPU)[1]
    assert tokens / speedup - tokens <= FIRST_ALLOWANCE + TOKEN_ALLOWANCE * tokens


def test_chat_after_code_is_sent_row_by_row_and_copied_text_in_fours():
    state = WarmState()
    easy, hard = (sizes_of(replayed(trace, state=state)) for trace in (EASIEST, HARDEST))
    assert sum(rows * count for rows, count in easy.items() if rows >= 4) > len(EASIEST.answer) / 2
    assert easy[2] + easy[3] <= 1, "four rows cost less than either, so only the answer's end has fewer"
    assert hard[1] > 0.9 * hard.total()


def test_the_drafter_is_not_asked_while_lookup_is_right():
    world = replayed(EASIEST)
    copied = world.session.counts.right[DraftKind.COPY]
    assert copied > len(EASIEST.answer) / 2
    assert world.drafter.model.passes < len(EASIEST.answer) - 0.7 * copied


def test_draft_steps_hardly_delay_the_stage_whose_cores_they_share():
    world = replayed(HARDEST)
    assert world.drafter.model.passes > 0.9 * len(HARDEST.answer)
    assert world.rig.stages[0].delay < 0.12 * (world.committed_at[-1] - world.committed_at[0])


def test_a_machine_that_becomes_busy_gets_fewer_drafts():
    idle, busy_passes = ReplayWorld(Streaming(), TRACES[2], TWO_CPUS, DraftCache()), []
    idle.tpot_ms()
    for second in (1.5, 2.0, 2.5, 3.0):  # The count depends much on the round that the slowdown hits.
        busy = ReplayWorld(Streaming(), TRACES[2], TWO_CPUS, DraftCache())
        busy.rig.call_in(second, partial(setattr, busy.rig.stages[0].gpu, "slowdown", 4))
        busy.tpot_ms()
        busy_passes.append(busy.drafter.model.passes)
        assert busy.session.report()["draft_seconds"] == pytest.approx(4 * idle.session.report()["draft_seconds"], rel=0.1)
        assert busy.session.counts.wasted < idle.session.counts.wasted
    assert max(busy_passes) < idle.drafter.model.passes
    assert min(busy_passes) < 0.75 * idle.drafter.model.passes


@pytest.mark.parametrize("error", [1.45, 2.0])
def test_turns_resume_once_a_stage_has_corrected_its_disturbed_calibration(error):
    state = WarmState()
    misled = ReplayWorld(Streaming(state=state), TRACES[2], TWO_CPUS, DraftCache())
    first, last = misled._advertised_costs.stages
    disturbed = CostCurve(tuple((rows, error * seconds) for rows, seconds in first.points))
    misled._advertised_costs = replace(misled._advertised_costs, stages=(disturbed, last))
    misled.tpot_ms()
    later, undisturbed = (ReplayWorld(Streaming(state=each), HARDEST, TWO_CPUS, DraftCache()) for each in (state, None))
    assert later.tpot_ms() < 1.03 * undisturbed.tpot_ms()
    assert later.session.report()["drafter_sharing"] == pytest.approx(TWO_CPUS.shares[0], abs=0.05)


def test_the_acceptance_rate_follows_a_change_of_subject_within_a_few_drafts():
    within, between = Reliability(), Reliability()
    for reliability in (within, between):
        for _ in range(200):
            reliability.judge([TreeToken(1, 0, token=1, position=0)], 1)
    between.change_subject()
    for reliability in (within, between):
        for choice in (0, 1, 0, 1, 0, 1, 0):
            reliability.judge([TreeToken(1, 0, token=1, position=0)], choice)
        assert reliability.first_candidates.value < 0.72


@pytest.mark.parametrize("slots", [3, 7])
def test_a_run_of_drafts_never_exceeds_the_free_kv_capacity(slots):
    excess = []

    class NearlyFull(Streaming):
        def moves(self, view):
            view.capacity = len(view.tree.tokens) + slots
            moves = super().moves(view)
            if drafts := sum(len(move.drafts) for move in moves if isinstance(move, Verify)):
                excess.append(drafts - view.free_slots)
            return moves

    ReplayWorld(NearlyFull(), EASIEST, TWO_CPUS, DraftCache()).tpot_ms()
    assert max(excess) == 0


@pytest.mark.parametrize("on_gpus", [False, True], ids=["two CPUs", "the other machine has a GPU"])
def test_a_drafter_on_a_stages_cores_does_not_read_a_long_prompt_for_a_short_answer(on_gpus):
    curves = (CostCurve(((1, 0.06), (4, 0.09))),) * 2
    costs = PipelineCosts(curves, 0.003, drafter_stage=0, on_gpus=on_gpus, drafter_on_cpu=True)
    world = World(Streaming(), Cell(2, 1, 20, 50, 10), Acceptance([0] * 4100, [], [0.0]), costs=costs)
    assert world.run(8, (RIGHT,) * 4000).session.counts.drafted == 0
