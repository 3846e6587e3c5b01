"""Splits over machines whose later layers spill into slower memory, and whose contexts depend on their layers."""

from dataclasses import replace
from functools import partial

import pytest

from dsd_core.membership.profile import MAX_POINTS, MAX_STEPS
from dsd_core.planning.memory.hardware import Gpu, Hardware
from dsd_core.planning.memory.memory_plan import MemoryPlanner
from dsd_core.planning.memory.model_parts import Ends, LayerParts, ModelParts, ModelSize
from dsd_core.planning.memory.objective import AGENT_CONTEXT, TARGET_CONTEXT, context_level
from dsd_core.planning.memory.tiers import SpanEstimate, profile_of, span_tables
from dsd_core.planning.memory.workload import Workload
from dsd_core.planning.partition.members import SpanHolder, Speed
from dsd_core.planning.partition.own_speed import OwnSpeed
from dsd_core.planning.partition.placement import OfferedResources, choose_span
from dsd_core.planning.partition.split_choice import SplitChoice
from dsd_core.wire.profiles import profile_from_bytes, profile_to_bytes
from dsd_core.wire.v1 import peer_pb2
from tests.core.planning.rounds import Computer, Home, reach_of
from tests.core.planning.test_rebalancing import home_of, lie, moves, widths

SIZE = ModelSize((1000,) * 48, Ends(500, 500))
GPU = Speed(0.001, 0.001)
PC = Computer("a", 28_500, GPU, gpu="RTX", kv_bytes=0.005, layers_per_round=8)
"""This PC fits 28 layers with 4,096 tokens, and 24 with 37,429."""


def profile(computer, size=SIZE):
    return profile_of(partial(computer.estimate, size), reach_of(size, computer.memory))


def context(home):
    return max(
        min(home.nodes[name].computer.estimate(home.size, span).context for name, span in stages.items())
        for stages in home.pipelines()
    )


def test_a_short_profile_gives_the_time_and_context_of_every_span():
    size = ModelSize((1000,) * 94, Ends(1500, 3000))
    computer = Computer("a", 100_000, GPU, fast_memory=24_000, spill_factor=8, kv_bytes=0.01)
    found = profile(computer, size)
    assert max(map(len, (found.first, found.middle, found.last))) <= MAX_POINTS
    assert len(profile_to_bytes(found)) < 256
    assert profile_from_bytes(profile_to_bytes(found)) == found
    times, contexts = span_tables(found, 94)
    for span in (range(start, stop) for start in range(0, 94, 3) for stop in range(start + 1, 95)):
        exact = computer.estimate(size, span)
        assert times[span.start, span.stop] == pytest.approx(exact.relative_time, rel=0.03), span
        assert contexts[span.start, span.stop] == pytest.approx(exact.context, rel=0.03), span


def test_uneven_figures_of_long_spans_make_no_span_seem_to_spill():
    """On a 16 GB card with a mixture, 27 layers spill for a long context, 28 do without it, and long spans alternate."""

    def estimate(span):
        length = len(span)
        if length <= 27:
            return SpanEstimate(44.0 if length == 27 else length, AGENT_CONTEXT)
        if length <= 37:
            return SpanEstimate(length, TARGET_CONTEXT)
        return SpanEstimate(3.0 * length, TARGET_CONTEXT // 2 if length % 2 else TARGET_CONTEXT)

    times, _ = span_tables(profile_of(estimate, bytes([48] * 48)), 48)
    assert list(times[0, 1:38]) == pytest.approx([*range(1, 27), 44, *range(28, 38)], rel=0.01)


@pytest.mark.parametrize("true_factor", [5, 15], ids=["as planned", "slower than planned"])
def test_a_span_that_spills_corrects_the_cost_of_spilling_and_does_not_make_its_machine_look_slow(true_factor):
    planned = replace(PC, memory=60_000, fast_memory=24_500, spill_factor=5)
    true, own = replace(planned, spill_factor=true_factor), OwnSpeed(48, 1.0, profile(planned), 0.001)
    own.observe(range(48), 0.001 * (true.estimate(SIZE, range(48)).relative_time + 1))
    for span in (range(20), range(36)):
        assert own.speed.seconds(span, 48, own.profile) == pytest.approx(
            0.001 * true.estimate(SIZE, span).relative_time, rel=0.03
        )


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (Computer("b", 24_500, GPU.scaled(2), gpu="GTX"), {"a": 24, "b": 24}),
        (Computer("b", 24_500, GPU.scaled(10)), {"a": 48}),
        (Computer("b", 24_500, GPU, gpu="RTX", link_seconds=0.15), {"a": 48}),
    ],
    ids=["faster than spilling", "slower than spilling", "behind a slow link"],
)
def test_a_second_machine_takes_the_layers_that_spill_only_if_that_is_faster(other, expected):
    spilling = Computer("a", 60_000, GPU, gpu="RTX", fast_memory=24_500, spill_factor=5, layers_per_round=8)
    home = home_of(spilling, other, size=SIZE)
    assert {name: width for name, width in widths(home).items() if not home.nodes[name].is_spare} == expected


@pytest.mark.parametrize("apart", [0, 5, 60], ids=["at once", "while the first downloads", "later"])
@pytest.mark.parametrize("error", [0.4, 1.0, 2.5])
def test_equal_machines_split_evenly_whatever_their_speed_tests_say(apart, error):
    home = home_of(PC, replace(PC, name="b", estimate_error=error), size=SIZE, apart=apart)
    assert widths(home) == {"a": 24, "b": 24}
    assert context(home) >= TARGET_CONTEXT
    assert home.nodes["b"].fetched_layers == 24
    assert home.nodes["a"].fetched_layers == 24 if apart == 0 else home.nodes["a"].fetched_layers <= 28


@pytest.mark.parametrize("count", [2, 3])
def test_equal_machines_split_evenly_where_every_split_has_the_whole_context(count):
    size = ModelSize((1,) * 30)
    home = home_of(*(Computer(name, 42 // count, GPU) for name in "abc"[:count]), size=size, apart=0)
    assert set(widths(home).values()) == {30 // count}
    assert moves(home) == 0


@pytest.mark.faults("core")
@pytest.mark.parametrize("apart", [0, 400], ids=["at once", "later"])
@pytest.mark.parametrize("errors", [(3, 1 / 3), (1 / 3, 3), (3, 3)], ids=str)
def test_equal_machines_that_spill_and_load_slowly_keep_their_first_split(errors, apart):
    """A speed test that finds the GPU slow also makes spilling look cheap."""
    spilling, home = replace(PC, memory=60_000, fast_memory=18_000, spill_factor=8, kv_bytes=0, load_rounds=150), Home(SIZE)
    for name, error in zip("ab", errors, strict=True):
        node = home.join(replace(spilling, name=name, estimate_error=error, calibration_error=error, spill_error=1 / error))
        node.own_speed = OwnSpeed(48, 1.0, node.record.profile, node.record.speed.layer_seconds)
        home.run(apart)
    home.run(900)
    assert (widths(home), moves(home)) == ({"a": 24, "b": 24}, 1 if apart else 0)


def test_of_equally_fast_splits_the_one_with_the_longest_context_is_taken():
    large, small = replace(PC, memory=40_500, kv_bytes=0.02), replace(PC, name="b", memory=20_500, kv_bytes=0.02)
    home = home_of(large, small, size=SIZE, apart=0)
    assert widths(home) == {"a": 32, "b": 16}


@pytest.mark.parametrize(
    ("memory", "slower", "level", "fast_layers"),
    [
        (40_500, 2.0, AGENT_CONTEXT, 29),
        (40_500, 4.0, AGENT_CONTEXT, 30),
        (57_000, 4.0, TARGET_CONTEXT, 48),
        (40_500, 20.0, TARGET_CONTEXT, 34),  # Half the context counts as twice the time.
    ],
)
def test_some_speed_is_given_up_for_a_longer_context_but_not_much(memory, slower, level, fast_layers):
    fast, slow = replace(PC, memory=memory), replace(PC, name="b", gpu="GTX", speed=GPU.scaled(slower))
    home = home_of(fast, slow, size=SIZE, apart=0)
    assert (context_level(context(home)), widths(home)["a"]) == (level, fast_layers)


@pytest.mark.parametrize("apart", [0, 60], ids=["at once", "later"])
@pytest.mark.parametrize(("distance", "tokens"), [(0.0, 131_072), (0.02, 49_929)], ids=["LAN", "distant"])
def test_a_fast_model_that_fits_one_machine_takes_a_short_hop_for_an_agents_context(distance, tokens, apart):
    fast = replace(PC, memory=60_000, speed=GPU.scaled(0.1))
    home = home_of(fast, replace(fast, name="b", place=distance), size=SIZE, apart=apart)
    home.run_quickly(1000)
    assert context(home) == tokens
    assert moves(home) <= 1


@pytest.mark.parametrize(("memory", "kv_bytes", "slowdowns"), [(40_500, 0.005, (7, 5.5)), (48_400, 0.0009, (26, 20))])
def test_a_speed_that_wavers_around_the_price_of_the_target_context_moves_no_layers(memory, kv_bytes, slowdowns):
    slow = replace(PC, name="b", gpu="", speed=GPU.scaled(min(slowdowns)))
    home = home_of(replace(PC, memory=memory, kv_bytes=kv_bytes), slow, size=SIZE, apart=0)
    for slower in slowdowns * 2:
        lie(home, "b", speed=GPU.scaled(slower))
        home.run_quickly(600)
    assert (moves(home), context(home) >= TARGET_CONTEXT) == (0, True)


def test_a_speed_that_wavers_around_the_price_of_an_agents_context_moves_no_layers():
    usual = GPU.scaled(10)  # The price then hardly depends on the hosts' time for a stage.
    slow = replace(PC, name="b", gpu="", speed=usual.scaled(2.4))
    home = home_of(replace(PC, memory=57_000, speed=usual), slow, size=SIZE, apart=0)
    for slower in (3.4, 2.4) * 2:
        lie(home, "b", speed=usual.scaled(slower))
        home.run_quickly(600)
    assert (moves(home), context(home) >= AGENT_CONTEXT) == (0, True)


def test_a_surplus_of_context_is_worth_no_further_machine():
    fast = replace(PC, memory=66_000, speed=GPU.scaled(0.5))
    home = home_of(fast, replace(fast, name="b"), size=SIZE, apart=0)
    assert AGENT_CONTEXT <= context(home) < 80_000
    assert widths(home) == {"a": 48, "b": 48}


def test_the_spans_without_a_head_survive_the_wire():
    found = replace(profile(PC), headless_lengths=frozenset({1, 8, 27, 255}))
    assert profile_from_bytes(profile_to_bytes(found)) == found


def test_a_further_pipeline_gives_up_half_of_the_target_context_for_throughput():
    home = Home(SIZE)
    home.place(replace(PC, name="first", memory=99_000, speed=GPU.scaled(0.1), is_fixed_to=range(48)), range(48))
    home.place(replace(PC, name="b", gpu="GTX", speed=GPU.scaled(3.5)), range(28))
    home.place(replace(PC, memory=40_500), range(28, 48))
    home.run_quickly(300)
    assert widths(home) == {"first": 48, "a": 37, "b": 11}


def test_two_fast_machines_split_for_a_long_context():
    fast = replace(PC, memory=60_000, speed=GPU.scaled(0.1))
    new = SpanHolder("a", range(0), fast.speed, reach_of(SIZE, fast.memory), False, None, False, {"b": 0.001}, profile(fast))
    assert len(SplitChoice(48).choose([new, replace(new, peer="b")]).spans) == 2


def test_no_machine_joins_for_the_last_tokens_of_the_target_context():
    nearly = replace(PC, memory=55_700)
    assert 0.95 * TARGET_CONTEXT < nearly.estimate(SIZE, range(48)).context < TARGET_CONTEXT
    one = SpanHolder("a", range(0), GPU, reach_of(SIZE, nearly.memory), False, profile=profile(nearly))
    slow = replace(one, peer="b", speed=GPU.scaled(5))
    assert len(SplitChoice(48).choose([one, slow]).spans) == 1


def test_a_machine_with_a_short_context_shares_its_layers_with_a_newcomer():
    home = home_of(replace(PC, memory=49_000), replace(PC, name="b"), size=SIZE)
    assert context(home) >= TARGET_CONTEXT
    assert home.nodes["a"].fetched_layers == 48


@pytest.mark.sampled("core")
@pytest.mark.parametrize(("without_spilling", "expected"), [(10, 10), (0, 30)])
def test_a_node_of_a_large_swarm_spills_only_if_no_span_fits_otherwise(without_spilling, expected):
    hardware = Hardware(30 * 10**9, (Gpu("cuda", without_spilling * 10**9 + 10**8),), counts_transients=False)
    planner = MemoryPlanner(ModelParts((LayerParts(10**9),) * 48, Ends()), hardware, Workload(4096, 1, 1, 4096))
    assert len(choose_span(OfferedResources("a", planner, 0.001), [])) == expected


def test_surcharges_keep_their_largest_steps_and_survive_the_wire():
    def estimate(span):
        jitter = 0.004 * (len(span) % 3)
        return SpanEstimate(len(span), TARGET_CONTEXT, surcharge_time=len(span) * (jitter + 0.1 * (len(span) >= 30)))

    found = profile_of(estimate, reach_of(SIZE, 100_000))
    assert profile_from_bytes(profile_to_bytes(found)) == found
    assert all(len(steps) <= MAX_STEPS and dict(steps)[30] == 10 for steps in found.surcharges)


@pytest.mark.parametrize("surcharges", [b"\x01", b"\x02\x01\x02\x01", bytes(range(2 * MAX_STEPS + 2))])
def test_a_profile_with_malformed_surcharges_counts_as_absent(surcharges):
    said = peer_pb2.Profile.FromString(profile_to_bytes(profile(PC)))
    said.last.surcharges = surcharges
    assert profile_from_bytes(said.SerializeToString()) is None


def test_a_split_gives_layers_away_for_a_stages_snapshots():
    def member(name, speed, tight_layers):
        def estimate(span):
            return SpanEstimate(len(span), AGENT_CONTEXT, surcharge_time=0.1 * len(span) * (len(span) >= tight_layers))

        reach = bytes(min(40, 48 - start) for start in range(48))
        stated = profile_of(estimate, reach)
        return SpanHolder(name, range(0), speed, reach, False, profile=stated, gpu=name)

    split = SplitChoice(48).choose([member("a", GPU, 30), member("b", GPU.scaled(1.1), 48)])
    assert len(split.spans["a"]) == 29


def test_a_model_that_just_fits_one_machine_takes_a_cheap_hop_for_much_more_context():
    tight = replace(PC, memory=50_000, kv_bytes=0.04)
    home = home_of(tight, replace(tight, name="b"), size=SIZE, apart=60)
    home.run_quickly(1000)
    assert widths(home) == {"a": 24, "b": 24}
    assert context(home) < TARGET_CONTEXT
