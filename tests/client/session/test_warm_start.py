"""What one session leaves to the next, and to whom."""

from dsd_client.session.warm_start import MAX_PIPELINES, MAX_WARM_STARTS, WarmStartCache
from dsd_core.decoding.frames import ComputeTime
from dsd_core.decoding.ids import TokenId, TreeTokenId
from dsd_core.decoding.lookahead.streaming import Experience
from dsd_core.decoding.tree import TokenTree

CHAIN = ("127.0.0.1:1", "streaming")


def lucky_session(experiences: WarmStartCache, caller: str) -> Experience:
    """Its frames take half a second, and all its drafts are right."""
    experience, tree = experiences.take(CHAIN, caller, Experience), TokenTree()
    experience.estimates.on_answered(1, 0.5, ComputeTime(0.1, 0.1), is_usual=True)
    for _ in range(200):
        draft = tree.add(TreeTokenId(0), TokenId(7), confidence=0.5)
        experience.estimates.on_judged([draft], TokenId(7))
    experiences.give_back(CHAIN, caller, experience)
    return experience


def test_a_caller_goes_on_with_what_was_learnt_for_it() -> None:
    experiences = WarmStartCache()
    experience = lucky_session(experiences, "alice")
    assert experiences.take(CHAIN, "alice", Experience) is experience


def test_others_hear_of_the_stages_and_not_of_the_drafts() -> None:
    experiences = WarmStartCache()
    of_alice = lucky_session(experiences, "alice").estimates
    of_bob = experiences.take(CHAIN, "bob", Experience).estimates
    assert of_bob.round_trip(1) == of_alice.round_trip(1)
    assert of_bob.acceptance == Experience().estimates.acceptance < of_alice.acceptance
    assert of_bob.reliability.belief(0, 0.5) == 0.5 < of_alice.reliability.belief(0, 0.5)


def test_no_more_than_some_are_kept() -> None:
    experiences = WarmStartCache()
    for number in range(MAX_PIPELINES + MAX_WARM_STARTS):
        experiences.give_back((number,), "alice", Experience())
    assert len(experiences) == MAX_WARM_STARTS
