"""No optional move pauses a model that is served, and a public swarm keeps a replica rather than a slightly longer context."""

import random
from dataclasses import replace

import pytest

from dsd_core.planning.memory.model_parts import ModelSize
from dsd_core.planning.partition.continuity import NOTICE_ROUNDS, Continuity
from dsd_core.planning.partition.members import SpanHolder, Speed
from dsd_core.planning.partition.outlook import SLOWDOWN_ROUNDS
from tests.core.planning.rounds import Computer, Home
from tests.core.planning.test_rebalancing import CPU, GPU, RELOAD, SIZE, lie, moves, widths
from tests.core.planning.test_staying_put import flap
from tests.scale import count

LARGE = ModelSize((100,) * 12)
NEARLY_FULL = Computer("", 700, CPU.scaled(10), kv_bytes=0.004)
"""Two of these have a context of about 8,000 tokens, and three one of about 23,000."""
ROOMY = replace(NEARLY_FULL, memory=1000, kv_bytes=0.0065)
"""Two of these have about 14,000 tokens, and three about 27,000."""


def unattended(size=SIZE, seed=0, **options):
    home = Home(size, seed, **options)
    home.owner_orders = False
    return home


def advice(home):
    return [node.better_split for node in home.nodes.values() if node.better_split]


def test_a_split_that_needs_a_pause_is_advertised_and_waits_for_an_order():
    home = unattended()
    home.place(Computer("cpu", 36, CPU), range(36))
    home.join(Computer("gpu", 24, GPU, gpu="RTX"))
    home.run_quickly(1000)
    assert (widths(home)["cpu"], home.unserved_rounds) == (36, 0)
    assert [each.speedup for each in advice(home)] == [2.6]
    home.owner_orders = True
    home.run(30)
    assert (widths(home), advice(home)) == ({"cpu": 12, "gpu": 24}, [])
    assert 0 < home.unserved_rounds <= RELOAD


def test_layers_move_without_an_order_while_another_pipeline_serves():
    home = unattended()
    for name in "ab":
        home.place(Computer(name, 36, CPU), range(36))
    home.join(Computer("gpu", 24, GPU, gpu="RTX"))
    home.run_quickly(300)
    assert (sorted(widths(home).values()), home.unserved_rounds, advice(home)) == ([12, 24, 36], 0, [])


def test_newcomers_first_form_a_pipeline_of_their_own_which_serves_while_the_old_stage_moves():
    home = unattended()
    home.place(Computer("old", 36, CPU, gpu="old"), range(36))
    home.join(Computer("fast", 12, GPU, gpu="RTX"))
    home.run(40)
    home.join(Computer("slow", 24, CPU.scaled(5)))
    home.run_quickly(1000)
    assert (widths(home), home.unserved_rounds) == ({"old": 24, "fast": 12, "slow": 24}, 0)


def test_a_stage_that_is_briefly_suspected_is_waited_for_although_a_newcomer_is_loading():
    home = unattended(is_public=True)
    home.place(Computer("a", 20, CPU), range(18))
    home.place(Computer("b", 20, CPU), range(18, 36))
    home.join(Computer("new", 18, CPU, load_rounds=100), claim=range(18)).claims_left = 0
    home.nodes["new"].busy_until = 100
    home.run(10)
    suspected = home.leave("b")
    home.run(4)
    home.nodes["b"] = suspected
    home.run(20)
    assert moves(home) == 0


def test_two_pipelines_do_not_reload_at_once_in_reliance_on_each_other():
    one, other = (SpanHolder(name, range(4), Speed(0.01), next_span=range(2)) for name in "ab")
    continuity, staying = Continuity(4), replace(other, next_span=None)
    continuity.observe(one, [one, staying], 0.0)
    assert not continuity.may_reload, "the other has not heard of the proposal yet"
    continuity.observe(one, [one, staying], NOTICE_ROUNDS)
    assert continuity.may_reload
    for doubtful in (other, replace(staying, is_leaving=True), replace(staying, is_serving=False)):
        continuity.observe(one, [one, doubtful], NOTICE_ROUNDS)
        assert (continuity.is_needed, continuity.may_reload) == (True, False)


def test_a_brief_slowdown_is_no_reason_to_advise_a_pause():
    home = unattended()
    home.place(Computer("a", 24, CPU), range(18))
    home.place(Computer("b", 24, CPU), range(18, 36))
    lie(home, "b", speed=CPU.scaled(10))
    home.run_quickly(int(SLOWDOWN_ROUNDS) - 30)
    assert not advice(home)
    home.run_quickly(100)
    assert advice(home)


@pytest.mark.parametrize("apart", [0, 60], ids=["at once", "one by one"])
@pytest.mark.parametrize(
    ("computer", "is_public", "stages"),
    [(ROOMY, True, 2), (ROOMY, False, 3), (NEARLY_FULL, True, 3)],
    ids=["public", "private", "public, for thrice the context"],
)
def test_a_public_swarm_prefers_a_replica_to_a_slightly_longer_context_even_on_an_order(computer, is_public, stages, apart):
    home = Home(LARGE, is_public=is_public)
    for name in "abc":
        home.join(replace(computer, name=name))
        home.run(apart)
    home.run_quickly(600)
    assert [len(pipeline) for pipeline in home.pipelines()] == ([2, 2] if stages == 2 else [3])


@pytest.mark.scaled("core")
@pytest.mark.parametrize("seed", range(count(1, 12, 100)))
def test_random_newcomers_never_interrupt_a_model_that_is_served(seed):
    """The machines are nearly full, and some load for minutes or misjudge their speed."""
    draw = random.Random(seed)
    home, has_served = unattended(LARGE, seed, is_public=seed % 2 == 0), False
    for number in range(draw.randint(3, 6)):
        computer = Computer(
            f"node{number}",
            draw.choice((420, 620, 640, 720, 1220)),
            CPU.scaled(draw.choice((0.1, 1, 1, 10))),
            gpu=draw.choice(("", "RTX")),
            kv_bytes=0.004,
            estimate_error=3 ** draw.uniform(-1, 1),
            layers_per_round=draw.choice((0.2, 100)),
            load_rounds=draw.choice((1, 3, 150)),
        )
        home.join(computer)
        for _ in range(draw.choice((0, 5, 40, 200))):
            home.run(1)
            assert home.pipelines() or not has_served
            has_served = bool(home.pipelines())
    before = home.unserved_rounds
    home.run_quickly(1200)
    assert home.unserved_rounds == before or not has_served


def test_the_layers_of_a_flapping_stage_move_only_while_it_is_away():
    home = unattended()
    home.place(Computer("steady", 24, CPU), range(18))
    home.place(Computer("flapping", 24, CPU), range(18, 36))
    home.run(5)
    flap(home, "flapping", up=10, down=20, times=4)
    home.unserved_rounds = 0
    home.join(Computer("new", 13, CPU))
    home.run(100)
    assert (home.unserved_rounds, home.nodes["steady"].moves) == (0, 0)
    home.leave("flapping")
    home.run(2 * RELOAD)
    assert [pipeline.keys() for pipeline in home.pipelines()] == [{"steady", "new"}]
