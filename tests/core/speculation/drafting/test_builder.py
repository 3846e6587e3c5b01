"""How a head's drafts and lookups share a tree."""

from unittest.mock import Mock

import pytest

from dsd_core.speculation.counts import Counts
from dsd_core.speculation.drafting.builder import DraftBuilder
from dsd_core.speculation.events import Branch, DraftedToken, DraftKind
from dsd_core.speculation.images import FIRST_IMAGE_TOKEN
from dsd_core.speculation.tree import TokenTree

HEAD, COPY, CACHE = DraftKind.HEAD, DraftKind.COPY, DraftKind.CACHE
STEPS = [[(1, 0.6), (2, 0.1)], [(3, 0.5)]]


def built(steps, lookups=(), guide=None, *, chains=False, last_position=9):
    """Return the position, token, rank and source of each draft. There are lookups only after the tip."""
    tree = TokenTree()
    tree.commit(tree.add(tree.tip.id, 0))
    builder = DraftBuilder(tree, Counts(), Mock(after=lambda _, node: lookups if node is tree.tip else ()), guide)
    builder.chains_only, builder.last_position = chains, last_position
    builder.add_head_drafts(steps, 4, looks_up=True)
    builder.add_lookups(tree.tip)
    return [(draft.position, draft.token, draft.rank, draft.kind) for draft in tree.drafts()]


def test_candidates_of_both_sources_are_ranked_by_confidence():
    lookups = [DraftedToken(7, 0.9, COPY), DraftedToken(1, 0.2, CACHE)]
    assert built(STEPS, lookups) == [(1, 7, 0, COPY), (1, 1, 1, HEAD), (1, 2, 2, HEAD), (2, 3, 0, HEAD)]


@pytest.mark.parametrize(("steps", "tokens"), [([], [7]), (STEPS, [1, 3])])
def test_a_chain_takes_the_likeliest_candidate(steps, tokens):
    lookups = [DraftedToken(7, 0.3, COPY), DraftedToken(8, 0.2, CACHE)]
    assert [draft[1] for draft in built(steps, lookups, chains=True)] == tokens


def test_a_draft_that_the_grammar_forbids_ends_the_heads_branch():
    guide = Mock(forced=lambda *_: (), likely=lambda *_: None, allows=lambda _, node, token: token != 1)
    assert built(STEPS, guide=guide) == [(1, 2, 0, HEAD)]


def test_the_last_token_is_not_drafted():
    assert {draft[0] for draft in built(STEPS, last_position=2)} == {1}


@pytest.mark.parametrize(
    ("siblings", "candidates", "second_level", "is_expanded"),
    [
        ((DraftedToken(4, 0.2), DraftedToken(5, 0.1)), 2, [(3, 0), (4, 1)], True),
        ((), 2, [(3, 0)], True),
        (None, 2, [(3, 0)], False),
        (None, 1, [(3, 0)], True),
    ],
)
def test_a_token_inside_a_branch_is_asked_about_again_only_if_candidates_are_missing(
    siblings, candidates, second_level, is_expanded
):
    tree = TokenTree()
    tree.commit(tree.add(tree.tip.id, 0))
    branch = Branch(tree.tip.id, (DraftedToken(1, 0.9), DraftedToken(3, 0.6, siblings=siblings)), 0)
    DraftBuilder(tree, Counts(), None, None).add_branch(branch, 2, candidates)
    first, *others = tree.drafts()
    assert [(draft.token, draft.rank) for draft in others] == second_level
    assert [draft.expanded for draft in (first, *others)] == [is_expanded] + [False] * len(others)


def test_only_likely_lookups_of_text_become_guesses():
    tree = TokenTree()
    lookups = [DraftedToken(FIRST_IMAGE_TOKEN, 0.5, COPY), DraftedToken(7, 0.3, COPY), DraftedToken(8, 0.1, CACHE)]
    builder = DraftBuilder(tree, Counts(), Mock(after=lambda *_: lookups), None)
    assert [guess.token for guess in builder.add_guesses(tree.tip, least=0.2)] == [7]


@pytest.mark.parametrize(("proposed", "tokens"), [(7, [7, 8]), (1, [1])])
def test_the_drafts_after_a_guess_are_kept_only_if_the_drafter_proposes_it(proposed, tokens):
    tree = TokenTree()
    tree.commit(tree.add(tree.tip.id, 0))
    builder, guess = DraftBuilder(tree, Counts(), None, None), tree.guess(tree.tip, 7, 0.5)
    builder.add_branch(Branch(tree.tip.id, (DraftedToken(proposed, 0.9),), 0), 1)
    builder.add_branch(Branch(guess.id, (DraftedToken(8, 0.8),), 0), 1)
    assert [draft.token for draft in tree.drafts()] == tokens
    assert tree.child(tree.tip.id, proposed).confidence == 0.9
