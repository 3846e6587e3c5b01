"""Simulated homes: where their nodes settle, and what does not make them move."""

import random
from dataclasses import replace
from itertools import permutations

import pytest

from dsd_core.planning.absence import MAX_ABSENCE_SECONDS
from dsd_core.planning.memory.model_parts import Ends, ModelSize
from dsd_core.planning.partition import reliability
from dsd_core.planning.partition.members import SpanHolder, Speed
from dsd_core.planning.partition.outlook import SLOWDOWN_ROUNDS
from dsd_core.planning.partition.rebalancing import Rebalancer
from dsd_core.planning.partition.reliability import FOLLOW_ROUNDS
from dsd_core.planning.partition.split_choice import choose_split
from dsd_core.planning.partition.splits import MAX_SEARCHED
from testbed.placement.homes import TARGET_RATIO, sufficient_home
from tests.core.planning.rounds import LOAD_ROUNDS, MAX_GOSSIP_ROUNDS, Computer, Home, planner_of, reach_of
from tests.scale import count

SIZE = ModelSize((1,) * 36)
CPU, GPU = Speed(0.008), Speed(0.0004)
RELOAD = LOAD_ROUNDS + 2 * MAX_GOSSIP_ROUNDS
"""The longest that a joint move may leave the model unserved."""
REPAIR_ROUNDS, SPARE_REPAIR_ROUNDS = 32, 16
"""How long a lost stage is waited for if layers and caches weigh nothing, and the same if only spares have to move."""


def home_of(*computers, size=SIZE, apart=40):
    home = Home(size)
    for computer in computers:
        home.join(computer)
        home.run(apart)
    home.run(40)
    home.unserved_rounds = 0
    return home


def widths(home):
    return {name: len(span) for name, span in home.spans.items()}


def moves(home):
    return sum(node.moves for node in home.nodes.values())


def lie(home, name, **changes):
    home.nodes[name].record = replace(home.nodes[name].record, **changes)


@pytest.mark.parametrize("apart", [0, 5, 40], ids=["at once", "while the first downloads", "later"])
@pytest.mark.parametrize("order", [1, -1], ids=["cpu first", "gpu first"])
def test_a_gpu_takes_all_that_it_fits_from_a_cpu(order, apart):
    home = home_of(*[Computer("cpu", 30, CPU), Computer("gpu", 24, GPU)][::order], apart=apart)
    assert widths(home) == {"cpu": 12, "gpu": 24}
    assert home.pipelines()
    assert moves(home) <= 1


def test_neighbours_download_first_and_then_move_their_boundary_together():
    slow_download = Computer("b", 24, GPU, gpu="RTX", layers_per_round=0.25)
    home = home_of(Computer("a", 24, CPU), replace(slow_download, speed=CPU.scaled(5)), apart=60)
    assert widths(home) == {"a": 24, "b": 12}
    home.nodes["b"].computer = slow_download
    lie(home, "b", speed=GPU)
    home.run(80)
    assert widths(home) == {"a": 12, "b": 24}
    assert 0 < home.unserved_rounds <= RELOAD


def test_a_founder_that_is_downloading_the_whole_model_drops_the_layers_that_a_gpu_takes():
    home = home_of(Computer("cpu", 36, CPU, layers_per_round=0.5), Computer("gpu", 24, GPU), apart=5)
    assert home.nodes["cpu"].fetched_layers == 12


def test_a_machine_that_would_slow_the_pipeline_is_a_spare():
    home = home_of(Computer("gpu", 36, GPU), Computer("cpu", 20, CPU))
    assert [node.is_spare for node in home.nodes.values()] == [False, True]
    assert (home.spans["gpu"], moves(home)) == (range(36), 0)


def test_a_fast_machine_behind_a_slow_link_takes_no_layers_from_others():
    home = home_of(Computer("cpu", 36, Speed(0.002)), Computer("gpu", 12, GPU, link_seconds=0.04))
    assert (home.nodes["gpu"].is_spare, home.nodes["cpu"].moves) == (True, 0)


def test_a_small_gain_moves_no_node():
    home = home_of(Computer("a", 30, GPU, gpu="one"), Computer("b", 30, GPU.scaled(1.5), gpu="other"))
    lie(home, "b", speed=GPU.scaled(0.92))
    home.run(2 * int(SLOWDOWN_ROUNDS))
    assert (widths(home), moves(home)) == ({"a": 30, "b": 6}, 0)


def test_nodes_fit_around_one_with_fixed_layers():
    home = home_of(Computer("cpu", 30, CPU), Computer("fixed", 8, GPU, is_fixed_to=range(10, 18)), Computer("gpu", 24, GPU))
    assert home.spans == {"cpu": range(10), "fixed": range(10, 18), "gpu": range(18, 36)}


@pytest.mark.sampled("core")
@pytest.mark.parametrize("apart", [0, 12])
def test_memory_that_only_just_suffices_covers_the_model_in_any_order(apart):
    size = ModelSize((2, 2, 2, 3, 3, 3, 3, 4), Ends(5, 7), buffers=1)
    exact = [size.span_bytes(span) for span in (range(2), range(2, 7), range(7, 8))]
    for order in permutations(Computer(f"node{memory}", memory, CPU) for memory in exact):
        assert home_of(*order, size=size, apart=apart).pipelines(), order


@pytest.mark.faults("core")
def test_a_large_swarm_builds_more_pipelines():
    halves = [Computer(f"node{number}", 2, CPU) for number in range(10)]
    home = home_of(*halves, size=ModelSize((1,) * 4), apart=5)
    assert sorted(span.start for span in home.spans.values()) == [0] * 5 + [2] * 5
    assert sum(not node.is_spare for node in home.nodes.values()) == 2


def test_a_large_swarm_repairs_a_gap_with_one_move():
    fixed = [Computer(f"fixed{number}", 2, CPU, is_fixed_to=range(2)) for number in range(MAX_SEARCHED)]
    last = Computer("last", 2, CPU.scaled(0.01), is_fixed_to=range(2, 4))
    home = home_of(last, *fixed, Computer("free", 2, CPU), size=ModelSize((1,) * 4), apart=2)
    assert home.spans["free"] == range(2)
    home.leave("last")
    home.run(REPAIR_ROUNDS + RELOAD)
    assert (home.spans["free"], moves(home)) == (range(2, 4), 1)


@pytest.mark.parametrize(("last", "expected"), [(range(24, 36), range(24, 36)), (range(36), None), (range(30, 40), None)])
def test_a_restarted_node_returns_to_its_layers_if_they_still_fit(last, expected):
    me = SpanHolder("cpu", range(0), CPU, reach_of(SIZE, 30), is_serving=False)
    fresh = Rebalancer("cpu", planner_of(SIZE, 30)).first_span([me])
    assert Rebalancer("cpu", planner_of(SIZE, 30), last=last).first_span([me]) == (expected or fresh)


@pytest.mark.parametrize(("on_gpu", "expected"), [(False, range(30)), (True, range(6, 36))])
def test_a_founder_takes_the_lm_head_only_on_a_gpu(on_gpu, expected):
    me = SpanHolder("founder", range(0), CPU, reach_of(SIZE, 30), is_serving=False)
    assert Rebalancer("founder", planner_of(SIZE, 30)).first_span([me], on_gpu=on_gpu) == expected


def test_a_founder_keeps_its_end_when_an_early_peer_cannot_complete_the_model():
    claims = {"founder": range(22, 36), "early": range(14)}
    members = [SpanHolder(name, span, CPU, reach_of(SIZE, 14), is_serving=False) for name, span in claims.items()]
    assert Rebalancer("founder", planner_of(SIZE, 14)).first_span(members, on_gpu=True) == claims["founder"]


def test_the_jitter_of_a_lan_starts_no_new_search():
    rebalancer, reach = Rebalancer("a", planner_of(SIZE, 18)), reach_of(SIZE, 18)
    choose_split.cache_clear()
    for now in range(20):
        first = SpanHolder("a", range(18), CPU, reach, round_trips={"b": 0.0011 - 5e-6 * now})
        rebalancer.step([first, SpanHolder("b", range(18, 36), CPU, reach)], now)
    assert choose_split.cache_info().misses == 1


@pytest.mark.scaled("core")
@pytest.mark.parametrize("seed", range(count(1, 4, 10)))
def test_a_random_home_settles_near_the_best_split(seed):
    draw = random.Random(seed)
    size, hosts, best = sufficient_home(draw)
    home = Home(size, seed)
    for host in hosts:
        home.run(draw.choice((0, 1, 5, 20, 60)))
        home.join(Computer(**vars(host), calibration_error=1.05 ** draw.uniform(-1, 1)))
    home.run_quickly(450)
    assert home.seconds_per_token() / best <= TARGET_RATIO


# -- hysteresis --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fixed_to", [None, range(12, 36)], ids=["automatic", "fixed"])
def test_a_slowdown_moves_layers_only_once_it_has_lasted(fixed_to):
    home = home_of(Computer("cpu", 36, CPU), Computer("gpu", 24, GPU, is_fixed_to=fixed_to), apart=60)
    lie(home, "gpu", speed=CPU.scaled(10))
    home.run(int(SLOWDOWN_ROUNDS) - 5)
    assert widths(home)["cpu"] == 12
    home.run(40)
    assert widths(home)["cpu"] == 36


def test_a_peer_that_is_briefly_away_moves_no_node():
    home = home_of(Computer("cpu", 36, CPU), Computer("gpu", 24, GPU))
    before, away = moves(home), home.nodes.pop("gpu")
    home.run(REPAIR_ROUNDS - 5)
    home.nodes["gpu"] = away
    home.run(100)
    assert moves(home) == before


def test_the_layers_of_a_peer_that_stays_away_are_taken_over():
    home = home_of(Computer("cpu", 36, CPU), Computer("gpu", 24, GPU))
    home.leave("gpu")
    home.run(60)
    assert home.spans == {"cpu": range(36)}
    assert home.unserved_rounds <= REPAIR_ROUNDS + RELOAD


def test_nodes_wait_longer_for_a_lost_peer_while_a_spare_serves():
    home = home_of(Computer("gpu", 36, GPU), Computer("cpu", 36, CPU))
    home.leave("gpu")
    home.join(Computer("small", 12, GPU.scaled(2)))
    home.run(int(MAX_ABSENCE_SECONDS) - 5)
    assert (moves(home), home.unserved_rounds) == (0, 0)
    home.run(40)
    assert widths(home) == {"cpu": 24, "small": 12}


# -- peers that lie ----------------------------------------------------------------------------------------------------


def home_with_liar():
    """Return a home whose honest node serves the whole model, beside a spare that decides nothing by itself."""
    home = home_of(Computer("honest", 36, CPU), Computer("liar", 24, CPU.scaled(2), is_fixed_to=range(30, 36)))
    home.nodes["liar"].is_obedient = False
    lie(home, "liar", speed=GPU, reach=reach_of(SIZE, 24))
    return home


def test_no_node_gives_up_layers_for_a_peer_that_never_gets_ready():
    home = home_with_liar()
    lie(home, "liar", next_span=range(12, 36))
    home.run(200)
    assert (home.nodes["honest"].moves, home.unserved_rounds) == (0, 0)


def test_a_node_returns_to_its_layers_if_its_neighbour_does_not_follow():
    home = home_with_liar()
    lie(home, "liar", next_span=range(12, 36), is_ready=True)
    home.run(400)
    assert home.pipelines()
    assert home.nodes["honest"].moves <= 3
    assert home.unserved_rounds <= FOLLOW_ROUNDS + 3 * RELOAD


def test_the_layers_of_a_peer_that_never_finishes_loading_are_taken_over():
    home = home_with_liar()
    lie(home, "liar", span=range(12, 36))
    home.run(40)
    assert home.spans["honest"] == range(12)
    home.unserved_rounds = 0
    lie(home, "liar", next_span=range(12, 36), is_ready=True, is_serving=False)
    home.run(300)
    assert home.spans["honest"] == range(36)
    own_load = 36 / home.nodes["honest"].computer.layers_per_round + LOAD_ROUNDS
    assert home.unserved_rounds <= reliability.LOAD_ROUNDS + own_load + RELOAD


def test_a_gpu_that_comes_and_goes_under_new_keys_causes_ever_fewer_moves():
    home = home_of(Computer("cpu", 36, CPU))
    for turn in range(12):
        home.place(Computer(f"gpu{turn}", 24, GPU, gpu="RTX"), range(12, 36))
        home.run_quickly(60)
        home.leave(f"gpu{turn}")
        home.run_quickly(int(MAX_ABSENCE_SECONDS))
    assert 0 < moves(home) <= 16


@pytest.mark.faults("core")
def test_a_peer_that_keeps_changing_its_claims_causes_ever_fewer_moves():
    home = home_with_liar()
    for turn in range(90):  # an hour
        span = range(12, 36) if turn % 2 else range(24)
        lie(home, "liar", span=span, speed=GPU.scaled(0.9**turn), reach=b"")
        home.run(40)
    assert home.nodes["honest"].moves <= 12
    assert home.unserved_rounds <= 0.05 * 3600


def test_repairs_are_never_put_off_while_a_needed_peer_keeps_changing_its_layers():
    home = home_of(Computer("a", 24, CPU, layers_per_round=100), Computer("b", 24, CPU, is_fixed_to=range(12, 36)))
    for span in (range(24), range(12, 36)) * 6:
        lie(home, "b", span=span)
        home.run(20)
    assert home.unserved_rounds <= 12 * RELOAD


def test_an_idle_swarm_does_not_undo_a_move_for_speed_before_requests_have_timed_it(monkeypatch):
    """Untimed, the faster machine may be as slow as the other, and then the split's longer context would win."""
    home = Home(SIZE)
    fast = home.place(Computer("fast", 38, CPU, kv_bytes=1e-5), range(20))
    home.place(Computer("slow", 38, CPU.scaled(3), kv_bytes=1e-5), range(20, 36))

    def time_only_the_first_spans(node):
        node.record = replace(node.record, is_estimated=node is fast and node.record.span != range(20))

    monkeypatch.setattr(home, "_time_requests", time_only_the_first_spans)
    home.run_quickly(4 * int(SLOWDOWN_ROUNDS))
    assert fast.moves == 1
    assert len(fast.record.span) > 30


def test_another_speed_test_does_not_bring_back_a_machine_that_an_idle_swarm_has_dropped(monkeypatch):
    """Beside GPUs that seem as slow as itself, a CPU is worth its longer context."""
    home = Home(SIZE)
    gpus = [
        home.place(Computer(name, 20, CPU.scaled(0.2), gpu="RTX", kv_bytes=3.6e-6), span)
        for name, span in (("a", range(12)), ("b", range(12, 24)))
    ]
    home.place(Computer("cpu", 20, CPU, kv_bytes=3.6e-6), range(24, 36))
    monkeypatch.setattr(home, "_time_requests", lambda node: None)
    for node in home.nodes.values():
        node.record = replace(node.record, is_estimated=True)
        node.published = [node.record]
    home.run(100)
    assert sum(len(gpu.record.span) for gpu in gpus) == 36
    for gpu in gpus:
        gpu.record = replace(gpu.record, speed=CPU)
    home.run(400)
    assert [gpu.moves for gpu in gpus] == [1, 1]
