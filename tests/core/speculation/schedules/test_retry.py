"""No estimate locks itself in: after one disturbed request, the next is as fast as ever. All runs are in virtual time."""

import math
from copy import deepcopy
from functools import cache
from itertools import pairwise
from statistics import fmean

import pytest

from dsd_core.speculation.costs import CostCurve, PipelineCosts
from dsd_core.speculation.drafting.draft_cache import DraftCache
from dsd_core.speculation.frames import ComputeTime
from dsd_core.speculation.schedules.policy import Plain
from dsd_core.speculation.schedules.retry import MAX_PAUSE_TOKENS, MIN_PAUSE_TOKENS, Retry
from dsd_core.speculation.schedules.streaming import Streaming, WarmState
from dsd_core.speculation.tree import TreeToken
from testbed.emulation.cpu_world import MEMORY_BOUND, REAL_PAIR, CpuWorld, Machines, curve
from testbed.emulation.gpu_profiles import PROFILES
from testbed.emulation.gpu_world import Gpus, GpuWorld
from testbed.emulation.head_world import Head, HeadWorld
from testbed.emulation.recorded import SMOLLM2_REQUESTS, read_recording
from testbed.emulation.replay_world import TWO_CPUS, ReplayWorld
from testbed.emulation.virtual_time import Acceptance, Cell, World, acceptance

TOKENS, FULL_SPEED = 64, 0.93
"""Two runs of one text differ by up to 5 % as soon as one frame differs."""
TRACE = read_recording(SMOLLM2_REQUESTS)[0]
TEXT, WRONG = acceptance(0.8), Acceptance([0] * 2000, [0.7] * 2000, [0.7])
FAR = Cell(4, 50, 2, 5, 0.25)


def on_cpus(state, delay, machines):
    return CpuWorld(Streaming(state=state), TEXT, delay, machines).answer(TOKENS).tpot()


def on_gpus(state, profile, **options):
    return GpuWorld(Streaming(state=state), TEXT, Gpus(PROFILES[profile], **options)).rig.answer(TOKENS)


def on_two_lanes(state):
    costs = PipelineCosts((CostCurve(((1, 0.02), (8, 0.03))),) * 2, 0.03)
    return World(Streaming(state=state), Cell(2, 10, 2, 18.6, 1.4), TEXT, lanes=2, costs=costs).run(TOKENS).milliseconds


SETTINGS = {
    "two CPUs": lambda state: ReplayWorld(Streaming(state=state), TRACE, TWO_CPUS, DraftCache()).tpot_ms(),
    "one shared CPU": lambda state: on_cpus(state, 10, Machines(MEMORY_BOUND, shared=True)),
    "distant CPUs": lambda state: on_cpus(state, 25, Machines(REAL_PAIR, 17)),
    "GPUs on a LAN": lambda state: on_gpus(state, "dense"),
    "GPUs in three homes": lambda state: on_gpus(state, "moe-cuda", shares=(1 / 3,) * 3, delay=25),
    "two lanes": on_two_lanes,
}


def answer_frames(estimates, rows, count, *, slowdown=1.0, wait=0.0, others=0, **beside):
    """Report frames that took `slowdown` times as long as is expected now."""
    seconds, trip = slowdown * estimates.target.seconds(rows), estimates.round_trip(rows) - estimates.target.seconds(rows)
    share = estimates._slowest_share  # All stages slow down alike.
    for _ in range(count):
        time = ComputeTime(seconds, share * seconds, others)
        estimates.on_answered(rows, seconds + trip + wait, time, is_usual=True, **beside)


def slow_draft_steps(state):
    for _ in range(8):
        state.estimates.on_drafted(1, state.estimates.round_trip(1))


def slow_branches(state):
    step = state.estimates.draft_seconds
    for branches in (2, 4, 8, 1) * 8:
        state.estimates.on_drafted(branches, step * branches**2)


def wrong_drafts(state):
    for _ in range(TOKENS):
        state.estimates.on_committed([TreeToken(1, 0, token=1, position=0, confidence=0.4, rank=rank) for rank in (0, 1)], 0)


def dear_rows(state):
    for _ in range(4):
        for rows in (2, 4, 8):
            answer_frames(state.estimates, rows, 2, slowdown=1.4)
            answer_frames(state.estimates, 1, 2)


def competing(**beside):
    def disturb(state):
        for _ in range(8):
            answer_frames(state.estimates, 1, 2, slowdown=1.5, **beside)
            answer_frames(state.estimates, 1, 2)

    return disturb


def slow_pipelining(state):
    for second in range(200):
        state.guard.credit(2, is_right=False)
        state.guard.charge(1000.0 * second, 1.0)


DISTURBANCES = {
    "draft steps": slow_draft_steps,
    "branches of draft steps": slow_branches,
    "acceptance": wrong_drafts,
    "passes": lambda state: answer_frames(state.estimates, 1, 8, slowdown=10),
    "rows": dear_rows,
    "frames that compete": competing(frames=1.0),
    "draft steps that compete": competing(drafts=1.0),
    "latency": lambda state: answer_frames(state.estimates, 1, 64, wait=1.0),
    "other sessions": lambda state: answer_frames(state.estimates, 1, 32, others=8),
    "pipelining": slow_pipelining,
}


@cache
def undisturbed(setting):
    """Return the state after a first request, and the TPOT of the next."""
    state = WarmState()
    SETTINGS[setting](state)
    return state, SETTINGS[setting](deepcopy(state))


@pytest.mark.sampled("core")
@pytest.mark.parametrize("disturbance", DISTURBANCES)
@pytest.mark.parametrize("setting", SETTINGS)
def test_the_request_after_a_disturbed_estimate_runs_at_full_speed(setting, disturbance):
    warm, calm_ms = undisturbed(setting)
    disturbed = deepcopy(warm)
    DISTURBANCES[disturbance](disturbed)
    assert calm_ms / SETTINGS[setting](disturbed) >= FULL_SPEED


@pytest.mark.sampled("core")
@pytest.mark.parametrize("bad", [Head(wrong_until=math.inf), Head(step=500)], ids=["wrong", "slow"])
def test_a_head_that_failed_in_one_request_runs_at_full_speed_in_the_next(bad):
    calm, disturbed = WarmState(), WarmState()
    HeadWorld(FAR, Head(), None, state=calm).run(300)
    HeadWorld(FAR, bad, None, state=disturbed).run(300)
    assert not disturbed.head.best
    calm_ms, disturbed_ms = (HeadWorld(FAR, Head(), None, state=each).run(TOKENS).milliseconds for each in (calm, disturbed))
    assert calm_ms / disturbed_ms >= FULL_SPEED


def test_a_wait_for_the_stages_core_does_not_make_the_drafter_look_slow():
    world = ReplayWorld(Streaming(), TRACE, TWO_CPUS, DraftCache())
    run = world.rig.stages[0].gpu.run
    for second in range(1, 5):  # Another program's passes take turns on the core too.
        world.rig.call_in(second, lambda: run(300, lambda: None))
    world.tpot_ms()
    assert world.session.report()["draft_seconds"] == pytest.approx(0.023, rel=0.1)


@pytest.mark.sampled("core")
@pytest.mark.parametrize(("text", "draft"), [(WRONG, 17), (TEXT, 100)], ids=["useless", "slow"])
def test_trials_of_a_bad_drafter_on_shared_cores_cost_little(text, draft):
    state, machines = WarmState(), Machines(REAL_PAIR, draft, shared=True)
    times = [CpuWorld(Streaming(state=state), text, 1, machines).answer().tpot() for _ in range(24)]
    assert CpuWorld(Plain(), text, 1, machines).answer().tpot() / fmean(times[1:]) >= 0.97


@pytest.mark.parametrize(
    ("text", "machines", "tokens", "reason"),
    [
        (TEXT, Machines(REAL_PAIR, 17), 24, ""),
        (WRONG, Machines(MEMORY_BOUND, 8, shared=True), 96, "of its drafts were right"),
        (TEXT, Machines(MEMORY_BOUND, 100), 64, "a draft step takes 100.0 ms"),
        (TEXT, Machines(REAL_PAIR, 17, shared=True), 9, "its prefill would have taken longer"),
        (TEXT, Machines(curve(40, 80, 160, 320, 1280), 8, shared=True), 24, "verifying drafts would cost"),
    ],
)
def test_the_statistics_say_why_the_drafter_was_not_asked(text, machines, tokens, reason):
    note = CpuWorld(Streaming(), text, 0.5, machines).answer(tokens).session.drafter_note()
    assert reason in note
    assert bool(note) == bool(reason)


def trials(retry, requests, *, was_useful):
    """Return the indices of the requests of 64 tokens that begin a trial."""
    found = []
    for index in range(requests):
        if retry.begin_request():
            found.append(index)
        for _ in range(64):
            retry.on_committed(was_useful=was_useful)
    return found


def test_trials_that_fail_become_rarer_until_one_succeeds():
    retry = Retry()
    failed = trials(retry, 46, was_useful=False)
    pauses = [64 * (later - earlier) for earlier, later in pairwise(failed)]
    assert pauses == [64, MIN_PAUSE_TOKENS, 2 * MIN_PAUSE_TOKENS, MAX_PAUSE_TOKENS, MAX_PAUSE_TOKENS]
    assert trials(retry, 4, was_useful=True) == [1, 2, 3]


def test_a_pause_doubles_between_its_limits_and_can_be_repeated():
    retry, pauses = Retry(shortest=10, longest=35), []
    for begin in (*[retry.back_off] * 4, lambda: retry.restart(3), retry.restart, retry.back_off):
        begin()
        while not retry.is_over:
            retry.on_committed()
        pauses.append(retry.tokens)
    assert pauses == [10, 20, 35, 35, 3, 3, 10]
