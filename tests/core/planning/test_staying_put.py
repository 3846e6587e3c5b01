"""Simulated homes in which a move must pay for itself, machines are busy or flap, and one hands over its layers."""

import random
from dataclasses import replace

import pytest

from dsd_core.membership.record import PlacementInfo, State
from dsd_core.planning.partition.leaving import awaits_hand_over, can_do_without
from dsd_core.planning.partition.members import Speed
from dsd_core.planning.partition.own_speed import OwnSpeed
from dsd_core.planning.partition.reliability import FLAP_WINDOW_ROUNDS
from tests.core.planning.rounds import Computer, Home
from tests.core.planning.test_rebalancing import CPU, GPU, RELOAD, SIZE, home_of, lie, moves, widths
from tests.core.planning.test_splits import record


@pytest.mark.sampled("core")
@pytest.mark.parametrize(("spell", "load"), [(30, 3.0), (30, 20.0), (240, 3.0)])
def test_equal_machines_do_not_move_while_a_load_changes_sides(spell, load):
    home, noise = Home(SIZE), random.Random(spell)
    nodes = [home.join(Computer(name, 26, CPU, layers_per_round=9)) for name in "ab"]
    for node in nodes:
        node.own_speed = OwnSpeed(36, head_layers=0.0)
    for now in range(600):
        for side, node in enumerate(nodes):
            node.load = (load if now // spell % 2 == side else 1.0) * noise.uniform(1.0, 1.3)
        home.run(1)
    assert (widths(home), moves(home)) == ({"a": 18, "b": 18}, 0)


def test_a_restart_in_a_busy_spell_swaps_no_layers():
    computers = [Computer(name, 26, CPU) for name in "ab"]
    home = home_of(*computers, apart=0)
    before, on_disk = home.spans, home.nodes["a"].on_disk
    home.leave("a")
    home.run(5)
    home.join(replace(computers[0], estimate_error=3.0, calibration_error=3.0)).on_disk = on_disk
    home.run(120)
    assert (home.spans, moves(home)) == (before, 0)


@pytest.mark.parametrize("age", [10, 600], ids=["just started", "settled"])
def test_a_gpu_that_joins_an_idle_cpu_is_used_within_a_minute(age):
    home = Home(SIZE)
    home.join(Computer("old", 36, CPU, layers_per_round=100))
    home.run(age)
    home.join(Computer("new", 24, GPU, gpu="RTX", layers_per_round=100))
    home.run(60)
    assert {name: len(span) for stages in home.pipelines() for name, span in stages.items()} == {"old": 12, "new": 24}


@pytest.mark.parametrize(("layer_bytes", "speedup", "is_moved"), [(1e7, 1.5, True), (2e9, 1.5, False), (2e9, 10.0, True)])
def test_a_move_is_made_only_if_its_gain_outweighs_its_download(layer_bytes, speedup, is_moved):
    home = Home(SIZE, layer_bytes=layer_bytes)
    home.join(Computer("a", 26, CPU, gpu="one"))
    home.run(40)
    home.join(Computer("b", 26, CPU.scaled(2), gpu="other"))
    home.run(80)
    assert widths(home) == {"a": 26, "b": 10}
    home.nodes["b"].computer = replace(home.nodes["b"].computer, speed=CPU.scaled(1 / speedup))
    lie(home, "b", speed=CPU.scaled(1 / speedup))
    home.run(60)
    assert (widths(home) != {"a": 26, "b": 10}) == is_moved


@pytest.mark.parametrize(("speedup", "error", "is_spare"), [(1.5, 1.0, True), (1.0, 1 / 3, True), (20.0, 3.0, False)])
def test_a_further_machine_is_a_spare_unless_it_clearly_gains(speedup, error, is_spare):
    home = home_of(Computer("a", 36, CPU, gpu="one"))
    further = home.join(Computer("b", 18, CPU.scaled(1 / speedup), gpu="other", estimate_error=error, calibration_error=error))
    home.run_quickly(1000)
    assert (further.is_spare, moves(home)) == (is_spare, 0 if is_spare else 1)


@pytest.mark.parametrize("apart", [5, 40], ids=["while it downloads", "while it serves"])
@pytest.mark.parametrize(("fits", "keeps"), [(19, 19), (26, 18)])
def test_a_founder_cuts_anew_for_an_equal_newcomer_unless_their_split_is_nearly_even(fits, keeps, apart):
    home = home_of(Computer("a", fits, CPU, layers_per_round=1), Computer("b", 26, CPU), apart=apart)
    assert widths(home) == {"a": keeps, "b": 36 - keeps}


def test_a_newcomer_that_answers_slowly_while_it_starts_loads_only_once():
    home = home_of(Computer("a", 18, Speed(0.002)), Computer("b", 18, Speed(0.002)), apart=0)
    gpu = home.join(Computer("gpu", 24, GPU.scaled(0.25), gpu="RTX", link_seconds=0.05))
    home.run(10)
    gpu.computer = replace(gpu.computer, link_seconds=0.0005)
    home.run_quickly(200)
    assert (widths(home)["gpu"], gpu.moves) == (24, 0)


def test_a_joint_move_ends_before_the_next_begins():
    home = home_of(Computer("a", 26, CPU.scaled(0.2), gpu="one"), Computer("b", 26, CPU, gpu="other"))
    for node, rounds in zip(home.nodes.values(), (50, 100), strict=True):
        node.computer = replace(node.computer, load_rounds=rounds)
    lie(home, "b", speed=GPU)
    home.run(30)
    assert (widths(home), moves(home), home.pipelines()) == ({"a": 10, "b": 26}, 2, [])
    lie(home, "b", speed=CPU)
    while not home.pipelines():
        assert moves(home) == 2
        assert all(node.record.target == node.record.span for node in home.nodes.values())
        home.run(1)


def test_a_faster_head_is_not_worth_a_swap():
    speed = Speed(0.001, 0.004)
    home = Home(SIZE, layer_bytes=2e9)
    for name in "ab":
        home.join(Computer(name, 18, speed, gpu=name))
    home.run(80)
    first = min(home.spans, key=lambda name: home.spans[name].start)
    lie(home, first, speed=speed.scaled(0.1))
    home.run(400)
    assert moves(home) == 0


# -- a machine that flaps ----------------------------------------------------------------------------------------------


def flap(home, name, up, down, times):
    for _ in range(times):
        away = home.nodes.pop(name)
        home.run(down)
        home.nodes[name] = away
        home.run(up)


@pytest.mark.faults("core")
@pytest.mark.parametrize(("up", "down"), [(4, 5), (20, 10)])
def test_the_others_do_without_a_machine_that_flaps_until_it_is_steady_again(up, down):
    home = home_of(Computer("cpu", 36, CPU), Computer("gpu", 24, GPU))
    before = home.nodes["cpu"].moves
    flap(home, "gpu", up, down, 120 // (up + down))
    assert home.spans["cpu"] == range(36)
    home.unserved_rounds = 0
    flap(home, "gpu", up, down, 600 // (up + down))
    assert (home.nodes["cpu"].moves - before, home.unserved_rounds) == (1, 0)
    home.run(int(FLAP_WINDOW_ROUNDS) + 30)
    assert widths(home) == {"cpu": 12, "gpu": 24}


def test_a_flapping_machine_keeps_its_layers_if_no_other_can_hold_them():
    home = home_of(Computer("cpu", 24, CPU), Computer("gpu", 24, GPU))
    before = home.spans, moves(home)
    flap(home, "gpu", 5, 5, 30)
    assert (home.spans, moves(home)) == before


def test_a_busy_machine_that_is_suspected_now_and_then_does_not_count_as_flapping():
    home = home_of(Computer("cpu", 36, CPU), Computer("gpu", 24, GPU))
    before = moves(home)
    flap(home, "gpu", 58, 2, 10)
    assert moves(home) == before


# -- an announced leave ------------------------------------------------------------------------------------------------


def hand_over(home, name):
    """Let a node leave as a real one does, and return the rounds for which it has served on."""
    lie(home, name, is_leaving=True)
    began = home.now
    while awaits_hand_over([node.record for node in home.nodes.values()], name, 36) and home.now < began + 100:
        home.run(1)
    home.leave(name)
    return home.now - began


def test_a_spare_takes_over_from_a_leaving_node_without_an_outage():
    home = home_of(Computer("a", 18, CPU), Computer("b", 18, CPU), Computer("c", 18, CPU), apart=10)
    only = next(name for name, span in home.spans.items() if list(home.spans.values()).count(span) == 1)
    assert 0 < hand_over(home, only) < 20
    home.run(10)
    assert home.unserved_rounds == 0


def test_a_neighbour_downloads_the_layers_of_a_leaving_node_while_that_still_serves():
    home = home_of(Computer("cpu", 36, CPU), Computer("gpu", 24, GPU))
    cpu = home.nodes["cpu"]
    cpu.computer, cpu.on_disk = replace(cpu.computer, layers_per_round=0.5), set(cpu.record.span)
    assert hand_over(home, "gpu") > 48
    assert home.pipelines() == [{"cpu": range(36)}]
    assert home.unserved_rounds <= RELOAD


def test_the_others_do_not_wait_for_a_node_that_has_announced_its_leave():
    home = home_of(Computer("cpu", 36, CPU), Computer("gpu", 24, GPU))
    cpu = home.nodes["cpu"]
    assert not cpu.rebalancer.step([cpu.record], home.now + 1).switch
    assert cpu.rebalancer.step([cpu.record], home.now + 2, given_up={"gpu"}).switch


@pytest.mark.parametrize("other", [Computer("cpu", 24, CPU), Computer("cpu", 36, CPU, is_fixed_to=range(12))])
def test_a_node_leaves_at_once_if_no_other_will_take_over(other):
    assert hand_over(home_of(other, Computer("gpu", 24, GPU)), "gpu") == 0


def test_the_records_show_whether_a_pause_would_stop_the_model():
    small, large, last = record(range(5), memory=700), record(range(5), memory=1600), record(range(5, 12), memory=900)
    assert not can_do_without([small, last], last.peer)
    assert can_do_without([large, last], last.peer)
    assert can_do_without([small, last], large.peer)
    for gone in (replace(large, state=State.DRAINING), replace(large, placement=PlacementInfo(is_leaving=True))):
        assert not can_do_without([gone, last], last.peer)
