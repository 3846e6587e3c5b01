"""The rule for waiting, and what it means for the layers of a 70B in three homes."""

import math
from dataclasses import replace

import pytest

from dsd_core.planning.absence import MAX_ABSENCE_SECONDS, is_worth_waiting, patience_seconds
from dsd_core.planning.memory.model_parts import ModelSize
from dsd_core.planning.partition.leaving import is_waited_for
from dsd_core.planning.partition.reliability import FLAP_WINDOW_ROUNDS, LOAD_ROUNDS
from tests.core.planning.rounds import Computer, Home
from tests.core.planning.test_rebalancing import CPU, RELOAD, REPAIR_ROUNDS, lie, moves

SPANS = {"a": range(4), "b": range(4, 8), "c": range(8, 12)}
LAYER_BYTES = 41e9 / 12


@pytest.mark.parametrize("price", [0.1, 5, 83, 174, 734, 5000])
def test_an_absence_costs_at_most_twice_the_better_choice_in_hindsight(price):
    """A request takes whichever is ready first: the machine, or the replacement that begins after the wait."""
    for absence in (0.05, 3, 59, 66, 140, 599, 601, 3600, math.inf):
        delay = min(absence, patience_seconds(price) + price)
        assert delay <= 2 * min(absence, price)


def test_no_price_is_worth_more_than_ten_minutes():
    assert (is_worth_waiting(599), is_worth_waiting(600), is_worth_waiting(0, 0)) == (True, False, False)


def club(*, has_spare=False, layer_bytes=LAYER_BYTES, kv_bytes=0.0, cache_seconds=0.0):
    """Three homes, of which any two can hold the model."""
    home = Home(ModelSize((100,) * 12), layer_bytes=layer_bytes)
    spans = SPANS | ({"spare": SPANS["c"]} if has_spare else {})
    for number, (name, span) in enumerate(spans.items()):
        home.place(Computer(name, 620, CPU.scaled(10), gpu="RTX", place=0.01j * number, kv_bytes=kv_bytes), span)
        lie(home, name, cache_seconds=cache_seconds)
    home.run(5)
    return home


def away(home, name, rounds):
    node = home.leave(name)
    home.run_quickly(rounds)
    home.nodes[name] = node
    home.run(10)


@pytest.mark.faults("core")
@pytest.mark.parametrize("has_spare", [False, True])
def test_absences_under_ten_minutes_move_no_layers_of_a_large_model(has_spare):
    home = club(has_spare=has_spare, kv_bytes=0.0004, cache_seconds=128.0)
    for name, rounds in [("a", 50), ("b", 590), ("c", 590), ("a", 20), ("a", 30), ("a", 440), ("a", 410)]:
        away(home, name, rounds)
        assert moves(home) == 0, (name, rounds)
    home.run_quickly(int(FLAP_WINDOW_ROUNDS))
    assert (moves(home), {node.record.next_span for node in home.nodes.values()}) == (0, {None})


def test_the_layers_of_a_large_model_are_downloaded_during_the_wait_and_taken_over_after_it():
    home = club(kv_bytes=0.0004)
    home.leave("c")
    home.run(REPAIR_ROUNDS)
    assert [node.record.next_span for node in home.nodes.values()] == [None, None]
    home.run_quickly(int(MAX_ABSENCE_SECONDS) - REPAIR_ROUNDS - 5)
    assert (moves(home), [len(node.on_disk) > 4 for node in home.nodes.values()]) == (0, [True, True])
    home.run(5 + RELOAD)
    assert home.pipelines()


@pytest.mark.parametrize("costly", [{"cache_seconds": 64.0}, {"kv_bytes": 0.0004}], ids=["a cached conversation", "context"])
def test_what_a_repair_would_lose_lengthens_the_wait(costly):
    cheap, dear = club(layer_bytes=0.0), club(layer_bytes=0.0, **costly)
    for home in (cheap, dear):
        home.leave("c")
        home.run_quickly(100)
    assert (moves(cheap) > 0, moves(dear)) == (True, 0)


def test_a_stop_hands_no_large_layers_over_but_a_pause_does():
    home = club()
    lie(home, "c", is_leaving=True)
    home.run(20)
    assert moves(home) == 0
    members = [node.record for node in home.nodes.values()]
    decision = home.nodes["b"].rebalancer.step(members, home.now, given_up={"c"})
    assert (len(decision.next_span), decision.hides_readiness) == (6, False)


@pytest.mark.parametrize(("layer_bytes", "waits"), [(LAYER_BYTES, True), (0.0, False)])
def test_a_stopping_node_knows_whether_the_others_will_wait_for_it(layer_bytes, waits):
    home = club(layer_bytes=layer_bytes)
    lie(home, "c", is_leaving=True)
    assert is_waited_for([node.record for node in home.nodes.values()], "c", 12) == waits
    home.run(20)
    assert (moves(home) == 0) == waits


@pytest.mark.parametrize("flapping", [["b"], ["spare"], ["b", "spare"]], ids=" and ".join)
def test_peers_that_have_flapped_take_over_from_a_leaving_node_if_no_others_can(flapping):
    home = Home(ModelSize((100,) * 12))
    for name, span in {"a": range(6), "b": range(6, 12), "spare": range(6, 12)}.items():
        home.place(Computer(name, 620, CPU), span)
    home.run(5)
    for name in flapping * 3:
        away(home, name, 15)
    lie(home, "a", is_leaving=True)
    assert not is_waited_for([node.record for node in home.nodes.values()], "a", 12)
    home.run(20)
    home.leave("a")
    assert (bool(home.pipelines()), moves(home), home.unserved_rounds) == (True, 1, 0)


def test_a_reboot_moves_no_layers_beside_a_flapping_stage_that_every_split_needs():
    home = Home(ModelSize((100,) * 12), layer_bytes=LAYER_BYTES)
    for name, memory, span in [("a", 520, range(3)), ("b", 720, range(3, 9)), ("c", 520, range(9, 12))]:
        home.place(Computer(name, memory, CPU.scaled(10), gpu="RTX", kv_bytes=0.0004), span)
    home.owner_orders = False
    home.run(5)
    for _ in range(10):
        away(home, "b", 65)
    assert moves(home) == 0
    away(home, "a", 60)
    assert moves(home) == 0


@pytest.mark.faults("core")
@pytest.mark.parametrize("blips", [False, True], ids=["calm", "its link keeps dropping"])
def test_the_layers_move_back_after_a_repair_has_shortened_the_context(blips):
    home = club(kv_bytes=0.004)
    gone = home.leave("c")
    home.run_quickly(int(MAX_ABSENCE_SECONDS) + 3 * RELOAD)
    assert [len(span) for span in home.spans.values()] == [6, 6]
    home.join(gone.computer, gone)
    for _ in range(6):
        home.run_quickly(100)
        if blips:
            away(home, "c", 5)
    assert [len(span) for span in home.spans.values()] == [4, 4, 4]


@pytest.mark.faults("core")
@pytest.mark.parametrize("busy_rounds", [0, 400], ids=["ordered at once", "ordered later"])
def test_a_repair_that_shortened_the_context_is_undone_although_three_stages_are_slower(busy_rounds):
    """The third stage adds two fifths to the time per token. That is kept, but would not be chosen."""
    home = Home(ModelSize((100,) * 12), layer_bytes=LAYER_BYTES)
    for name, span in SPANS.items():
        home.place(Computer(name, 620, CPU.scaled(22 if name == "c" else 10), gpu="RTX", kv_bytes=0.001), span)
    home.run_quickly(400)
    assert moves(home) == 0
    gone = home.leave("c")
    home.run_quickly(int(MAX_ABSENCE_SECONDS) + 3 * RELOAD)
    assert [len(span) for span in home.spans.values()] == [6, 6]
    home.join(gone.computer, gone)
    home.owner_orders = False
    home.run_quickly(busy_rounds)
    assert [home.nodes[name].moves for name in "ab"] == [1, 1]
    assert len(home.pipelines()) == (2 if busy_rounds else 1), "the returned machine is a replica until an owner orders"
    home.owner_orders = True
    home.run_quickly(1000)
    assert (home.spans, moves(home)) == (SPANS, 6 if busy_rounds else 4)


def test_a_node_follows_a_neighbour_that_has_stopped_waiting():
    home = club()
    home.leave("c")
    home.run(30)
    hasty = home.nodes["a"]
    hasty.is_obedient, hasty.record = False, replace(hasty.record, span=range(6), next_span=range(6), is_serving=False)
    home.run(3)
    assert home.spans["b"] == range(6, 12)


@pytest.mark.faults("core")
@pytest.mark.parametrize(
    ("share_at", "is_kept"),
    [
        (lambda rounds: rounds / 1500, True),
        (lambda rounds: min(rounds, 20) / 40, False),
        (lambda rounds: rounds / 1e5, False),
        (lambda rounds: rounds % 40 / 1000, False),
    ],
    ids=["it advances", "it stalls", "it trickles", "it keeps starting again"],
)
def test_survivors_keep_their_layers_only_while_a_spares_download_advances(share_at, is_kept):
    home = club(has_spare=True, kv_bytes=0.0004)
    home.leave("b")
    home.run_quickly(int(MAX_ABSENCE_SECONDS) - 30)
    home.nodes["spare"].is_obedient = False
    lie(home, "spare", span=SPANS["b"], next_span=SPANS["b"], is_serving=False, is_ready=False)
    for rounds in range(0, int(2 * LOAD_ROUNDS), 10):
        lie(home, "spare", loaded_share=share_at(rounds))
        home.run(10)
    assert [home.nodes[name].moves for name in "ac"] == [0 if is_kept else 1] * 2
    assert bool(home.pipelines()) != is_kept


@pytest.mark.faults("core")
@pytest.mark.parametrize(
    ("kv_bytes", "cache_seconds", "is_kept"),
    [(0.0, 128.0, False), (0.004, 2.0, False), (0.004, 128.0, True)],
    ids=["the same context", "a shorter one for a chat", "a shorter one for an agent"],
)
def test_a_claimed_download_is_awaited_beyond_ten_minutes_only_for_a_long_conversation(kv_bytes, cache_seconds, is_kept):
    home = club(has_spare=True, kv_bytes=kv_bytes, cache_seconds=cache_seconds)
    home.leave("b")
    home.nodes["spare"].is_obedient = False
    lie(home, "spare", span=SPANS["b"], next_span=SPANS["b"], is_serving=False, is_ready=False)
    for rounds in range(0, int(MAX_ABSENCE_SECONDS) + 40, 10):
        lie(home, "spare", loaded_share=rounds / 1500)
        home.run(10)
    assert bool(home.pipelines()) != is_kept


def test_a_second_absence_does_not_prolong_the_wait_for_a_machine_that_is_gone():
    home = club()
    home.leave("c")
    home.run_quickly(400)
    away(home, "b", 100)
    home.run_quickly(100)
    home.run(2 * RELOAD)
    assert home.pipelines()
