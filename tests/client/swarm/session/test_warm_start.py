"""The warm-start state that one session leaves to the next."""

from dsd_core.speculation.frames import ComputeTime
from dsd_core.speculation.ids import TokenId, TreeTokenId
from dsd_core.speculation.schedules.estimates import DRAFT_SHARE
from dsd_core.speculation.schedules.streaming import WarmState
from dsd_core.speculation.schedules.warm_start import MAX_PIPELINES, MAX_WARM_STARTS, WarmStartCache
from dsd_core.speculation.tree import TokenTree
from dsd_engine.model.shape import ModelShape
from tests.swarm_client import swarm_client

PIPELINE = ("127.0.0.1:1", "streaming")


def lucky_session(cache: WarmStartCache, caller: str) -> WarmState:
    """Return the state of a session whose frames take half a second, and whose drafts are all right."""
    state, tree = cache.take(PIPELINE, caller, WarmState), TokenTree()
    state.estimates.on_answered(1, 0.5, ComputeTime(0.1, 0.1), is_usual=True)
    for _ in range(200):
        draft = tree.add(TreeTokenId(0), TokenId(7), confidence=0.5)
        state.estimates.reliability.judge([draft], TokenId(7))
    cache.give_back(PIPELINE, caller, state)
    return state


def test_a_caller_gets_its_own_state_back() -> None:
    cache = WarmStartCache()
    state = lucky_session(cache, "alice")
    assert cache.take(PIPELINE, "alice", WarmState) is state


def test_each_of_a_callers_concurrent_sessions_starts_warm() -> None:
    cache = WarmStartCache()
    states = [cache.take(PIPELINE, "alice", WarmState) for _ in range(3)]
    for state in states:
        cache.give_back(PIPELINE, "alice", state)
    assert {id(cache.take(PIPELINE, "alice", WarmState)) for _ in states} == set(map(id, states))


def test_other_callers_get_the_timings_but_not_the_acceptance_rates() -> None:
    cache = WarmStartCache()
    of_alice = lucky_session(cache, "alice").estimates
    of_bob = cache.take(PIPELINE, "bob", WarmState).estimates
    assert of_bob.round_trip(1) == of_alice.round_trip(1)
    cold = WarmState().estimates
    assert of_bob.measurements().acceptance == cold.measurements().acceptance < of_alice.measurements().acceptance
    draft = TokenTree().add(TreeTokenId(0), TokenId(7), confidence=0.5)
    assert of_bob.reliability.belief(draft) == 0.5 < of_alice.reliability.belief(draft)


def test_timings_that_a_failover_has_replaced_are_filed_only_under_the_new_pipeline() -> None:
    cache, spare = WarmStartCache(), ("127.0.0.1:2", "streaming")
    lucky_session(cache, "alice")
    cache.give_back(spare, "alice", cache.take(PIPELINE, "alice", WarmState))
    assert not cache.take(PIPELINE, "bob", WarmState).estimates.known
    assert cache.take(spare, "bob", WarmState).estimates.known


def test_the_cache_is_bounded() -> None:
    cache = WarmStartCache()
    for number in range(MAX_PIPELINES + MAX_WARM_STARTS):
        cache.give_back((number,), "alice", WarmState())
    assert len(cache) == MAX_WARM_STARTS


async def test_a_new_client_estimates_the_draft_cost_from_the_drafters_size(one_stage, target, drafter):
    for name, share in ((str(drafter), 1.0), ("ngram", DRAFT_SHARE)):
        async with swarm_client(one_stage.addresses, str(target), name) as client:
            await client.generate([5, 6, 7], max_new_tokens=2)
            assert [each.estimates.draft_share for [each] in client._shared.warm_starts._of_callers.values()] == [share]


def test_a_models_size_is_estimated_from_its_layers_and_width():
    small, large = (ModelShape("", layers, width, 49152, 8192) for layers, width in ((30, 576), (24, 2048)))
    assert 0.09 < small.size_relative_to(large) < 0.1
