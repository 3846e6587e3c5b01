"""What one session leaves to the next, and to whom."""

from dsd_client import Client
from dsd_client.session.warm_start import MAX_PIPELINES, MAX_WARM_STARTS, WarmStartCache
from dsd_core.decoding.frames import ComputeTime
from dsd_core.decoding.ids import TokenId, TreeTokenId
from dsd_core.decoding.lookahead.estimates import DRAFT_SHARE
from dsd_core.decoding.lookahead.streaming import Experience
from dsd_core.decoding.tree import TokenTree
from dsd_core.model.shape import ModelShape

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


async def test_a_cold_client_knows_the_size_of_its_drafter(one_stage, target, drafter):
    for name, share in ((str(drafter), 1.0), ("ngram", DRAFT_SHARE)):
        async with Client(one_stage.addresses, str(target), name) as client:
            await client.generate([5, 6, 7], max_new_tokens=2)
            assert [each.estimates.draft_share for each in client._experiences._of_callers.values()] == [share]


def test_a_models_size_is_estimated_from_its_layers_and_width():
    small, large = (ModelShape("", layers, width, 49152, 8192) for layers, width in ((30, 576), (24, 2048)))
    assert 0.09 < small.size_relative_to(large) < 0.1
