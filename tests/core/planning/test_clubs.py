"""Simulated swarms of more nodes than one pipeline needs: every node is of use, and gaps close at any size."""

import random
from dataclasses import replace

import pytest

from dsd_core.planning.memory.model_parts import ModelSize
from dsd_core.planning.partition.leaving import awaits_hand_over
from dsd_core.planning.partition.members import Speed
from testbed.placement import clubs
from tests.core.planning.rounds import Computer, Home
from tests.core.planning.test_rebalancing import CPU, RELOAD, REPAIR_ROUNDS, SPARE_REPAIR_ROUNDS, lie, moves

SIZE = ModelSize((1,) * 6)


def club(*spans, memory=2):
    home = Home(SIZE)
    for number, span in enumerate(spans):
        home.place(Computer(f"node{number:02}", max(memory, len(span)), CPU), span)
    home.run(3)
    return home


def only_one_holds_the_middle():
    return club(range(2, 4), *[range(2)] * 6, *[range(4, 6)] * 5)


def repair_rounds(seed: int, stages: int) -> int:
    """Return the rounds from the loss of a span's only holder until a node begins to load it."""
    draw, home = random.Random(seed), Home(ModelSize((1,) * 2 * stages), seed)
    spans = [range(start, start + 2) for start in range(0, 2 * stages, 2)]
    lost = draw.choice(spans)
    replicas = [draw.choice([span for span in spans if span != lost]) for _ in range(13 - stages)]
    for span in (*spans, *replicas):
        home.place(Computer(f"{draw.getrandbits(32):08x}", 2, Speed(0.001)), span)
    home.run(10)
    home.leave(next(name for name, span in home.spans.items() if span == lost))
    began = home.now
    while lost not in home.spans.values() and home.now - began < 100:
        home.run(1)
    return home.now - began


@pytest.mark.parametrize("stages", [4, pytest.param(12, marks=pytest.mark.faults("load"))])
def test_a_spare_among_twelve_nodes_takes_a_lost_span_within_the_patience_for_its_holder(stages):
    assert SPARE_REPAIR_ROUNDS - 1 <= repair_rounds(0, stages) <= SPARE_REPAIR_ROUNDS + 2 < REPAIR_ROUNDS


def test_a_leaving_node_of_a_large_swarm_is_replaced_while_it_serves():
    home = only_one_holds_the_middle()
    lie(home, "node00", is_leaving=True)

    def is_needed():
        return awaits_hand_over([node.record for node in home.nodes.values()], "node00", 6)

    assert is_needed()
    home.run(2 * RELOAD)
    assert (is_needed(), moves(home), home.unserved_rounds) == (False, 1, 0)


def test_a_stage_of_a_large_swarm_that_restarts_moves_no_layers():
    home = club(*[range(2), range(2, 4), range(4, 6)] * 4)
    earlier = home.leave("node04")
    home.run_quickly(200)
    home.join(earlier.computer, earlier)
    home.run_quickly(400)
    assert (home.spans["node04"], moves(home)) == (range(2, 4), 0)


def test_a_newcomer_that_fits_no_stage_ends_up_in_a_pipeline():
    home = club(*[range(3), range(3, 6)] * 5)
    home.join(Computer("small", 2, CPU))
    home.run_quickly(400)
    assert all(span in home.connections() for span in home.spans.values())


def test_a_lone_node_in_no_pipeline_becomes_a_replica():
    home = club(range(3), range(3, 6), range(1, 4))
    home.run_quickly(600)
    assert (len(home.pipelines()), moves(home)) == (2, 1)


def test_nodes_whose_layers_connect_to_nothing_form_a_pipeline():
    home = club(*[range(3), range(3, 6)] * 3, range(1, 3), range(2, 4), range(3, 5))
    home.run_quickly(600)
    assert all(span in home.connections() for span in home.spans.values())
    assert home.unserved_rounds == 0


def test_a_further_pipeline_keeps_the_cut_that_a_replica_relies_on():
    home = club(range(2), range(2, 6), memory=4)
    home.place(Computer("first", 6, CPU.scaled(0.1), is_fixed_to=range(6)), range(6))
    home.place(Computer("replica", 4, CPU.scaled(1.1), is_fixed_to=range(2, 6)), range(2, 6))
    home.run_quickly(300)
    assert moves(home) == 0


def test_one_move_completes_a_further_pipeline_although_two_would_make_it_even():
    home = Home(ModelSize((1,) * 36))
    home.place(Computer("first", 36, CPU.scaled(0.1), is_fixed_to=range(36)), range(36))
    for name, span in (("a", range(20)), ("b", range(10, 28))):
        home.place(Computer(name, 20, CPU), span)
    home.run_quickly(400)
    assert (len(home.pipelines()), moves(home)) == (2, 1)


def test_a_newcomer_to_a_large_swarm_joins_the_pipeline_in_its_own_region():
    home = Home(SIZE)
    for region, place, speed in (("fast", 0.1j, CPU.scaled(0.01)), ("east", 0.1, CPU), ("west", -0.1, CPU)):
        for number, span in enumerate((range(3), range(3, 6))):
            home.place(Computer(f"{region}{number}", 3, speed, place=place + 0.001 * number, row_seconds=1e-5), span)
    for number in range(3):
        home.place(Computer(f"fixed{number}", 6, CPU, is_fixed_to=range(6), place=0.2j), range(6))
    home.run(3)
    home.join(replace(home.nodes["west0"].computer, name="newcomer", memory=2, place=-0.105))
    home.run_quickly(400)
    assert {name for name, node in home.nodes.items() if node.moves} == {"west0", "west1"}


def test_the_fastest_of_several_pipelines_evens_out_stages_that_are_equally_fast():
    home = Home(SIZE)
    for name, span in (("a", range(1)), ("b", range(1, 6))):
        home.place(Computer(name, 5, CPU), span)
    home.run_quickly(400)
    assert moves(home) == 0
    home.place(Computer("slow", 6, CPU.scaled(9), is_fixed_to=range(6)), range(6))
    home.run_quickly(400)
    assert (home.spans["a"], home.spans["b"], moves(home)) == (range(3), range(3, 6), 2)


@pytest.mark.faults("load")
def test_a_club_of_random_cards_comes_near_the_ideal_flow_with_every_node():
    draw, home = random.Random(0), Home(clubs.SIZE, layer_bytes=clubs.LAYER_MB * 1e6)
    for size in (8, 12):
        while len(home.nodes) < size:
            home.run_quickly(draw.choice((1, 5, 20, 60)))
            home.join(Computer(**vars(clubs.random_volunteer(draw, None)), kv_bytes=clubs.KV_MB, takes_head=True))
        while home.now - home.changed_at < 400 and home.now < 7200:
            home.run_quickly(100)
        outcome = clubs.outcome_of([node.record for node in home.nodes.values()], [moves(home)])
        assert (outcome.share >= 0.8, outcome.unused) == (True, 0), outcome
