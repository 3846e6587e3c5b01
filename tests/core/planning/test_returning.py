"""Simulated homes in which a machine restarts while other programs slow it down."""

from dataclasses import replace

import pytest

from dsd_core.planning.partition import reliability
from dsd_core.planning.partition.outlook import SLOWDOWN_ROUNDS
from dsd_core.planning.partition.own_speed import MIN_SAMPLES, OwnSpeed
from tests.core.planning.rounds import Computer
from tests.core.planning.test_rebalancing import CPU, GPU, home_of, widths

PAIR = Computer("a", 26, CPU, layers_per_round=9), Computer("b", 26, CPU, layers_per_round=9)


def restart(home, name, absence, load, **changes):
    """Stop a machine for `absence` rounds. Its speed test and its timings are `load` times too slow until `load` is reset."""
    earlier = home.leave(name)
    for node in home.nodes.values():
        node.moves = 0
    home.run(absence)
    node = home.join(replace(earlier.computer, estimate_error=load, **changes), earlier)
    node.load, node.own_speed = load, OwnSpeed(36, head_layers=0.0)
    return node


def has_moved(home, before):
    return home.spans != before or any(node.moves or node.record.next_span for node in home.nodes.values())


def test_a_machine_that_returns_late_with_a_wrong_speed_test_finds_its_place_kept():
    home = home_of(*(replace(each, gpu=each.name) for each in PAIR), apart=0)
    before = home.spans
    restart(home, "a", 300, 6.0)
    home.run(20)
    assert home.pipelines()
    assert not has_moved(home, before)


@pytest.mark.parametrize("load_rounds", [20, reliability.LOAD_ROUNDS + 30])
def test_no_layer_moves_while_a_returning_machine_loads_slowly(load_rounds):
    home = home_of(*PAIR, apart=0)
    before = home.spans
    restart(home, "a", 90, 6.0, load_rounds=load_rounds)
    home.run(int(load_rounds) + 20)
    assert home.pipelines()
    assert not has_moved(home, before)


def test_a_survivor_that_could_serve_alone_does_not_move_on_one_speed_test():
    home = home_of(Computer("cpu", 36, CPU), Computer("gpu", 24, GPU, gpu="RTX"))
    before = home.spans
    restart(home, "gpu", 5, 100.0, load_rounds=30)
    home.run(30 + MIN_SAMPLES)
    assert not has_moved(home, before)


def test_a_machine_that_stays_slow_after_its_return_loses_layers_in_the_end():
    home = home_of(*PAIR, apart=0)
    restart(home, "a", 90, 6.0)
    home.run(MIN_SAMPLES + int(SLOWDOWN_ROUNDS) + 60)
    assert widths(home) == {"a": 10, "b": 26}


def test_a_faster_machine_that_joins_after_a_return_is_used_within_a_minute():
    home = home_of(*PAIR, apart=0)
    restart(home, "a", 5, 1.0)
    home.run(20)
    home.join(Computer("new", 24, GPU, gpu="RTX", layers_per_round=100))
    home.run(60)
    assert any(len(stages.get("new", ())) == 24 for stages in home.pipelines())
