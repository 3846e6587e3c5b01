import random

import pytest

from dsd_core.speculation.schedules.draft_queue import DraftQueue
from dsd_core.speculation.schedules.reliability import Reliability
from dsd_core.speculation.tree import TokenTree, TreeToken


def a_tree() -> TokenTree:
    tree = TokenTree()
    tree.commit(tree.add(tree.tip.id, 5))
    return tree


def grow(tree: TokenTree, parent: int, *confidences: float) -> list[int]:
    return [tree.add(parent, token, rank=token, confidence=confidence).id for token, confidence in enumerate(confidences)]


def unsent(tree: TokenTree, queue: DraftQueue) -> list[tuple[int, float]]:
    """All of them, best first."""
    queue.refresh()
    found = []
    while (best := queue.best_unsent(lambda draft: draft.position <= tree.tip.position)) is not None:
        found.append((best.token.id, best.probability))
        queue.take_unsent()
    return found


def test_drafts_are_ordered_by_probability_with_parents_first() -> None:
    chance, tree = random.Random(3), a_tree()
    live = [tree.tip.id]
    for _ in range(60):
        live += grow(tree, chance.choice(live), chance.random(), chance.random())
    queue = DraftQueue(tree, Reliability())
    order = unsent(tree, queue)
    assert {draft for draft, _ in order} == set(live[1:])
    assert [probability for _, probability in order] == sorted((probability for _, probability in order), reverse=True)
    places = {draft: place for place, (draft, _) in enumerate(order)}
    assert all(places.get(tree[draft].parent, -1) < place for draft, place in places.items())


def test_probabilities_are_relative_to_the_current_tip() -> None:
    tree = a_tree()
    first, _ = grow(tree, tree.tip.id, 0.5, 0.25)
    below, _ = grow(tree, first, 0.8, 0.1)
    queue = DraftQueue(tree, Reliability())
    queue.refresh()
    tree.commit(tree[first])
    assert unsent(tree, queue)[0] == (below, pytest.approx(0.8))


def test_a_rejection_empties_the_queue() -> None:
    tree = a_tree()
    grow(tree, tree.tip.id, 0.5, 0.25)
    queue = DraftQueue(tree, Reliability())
    queue.refresh()
    tree.commit(tree.add(tree.tip.id, 9))
    assert unsent(tree, queue) == []
    end = queue.best_end(lambda draft: draft.expanded)
    assert end is not None
    assert (end.token.id, end.probability) == (tree.tip.id, 1.0)


def test_a_finished_draft_is_discarded() -> None:
    tree = a_tree()
    best, second = grow(tree, tree.tip.id, 0.6, 0.3)
    queue = DraftQueue(tree, Reliability())
    queue.refresh()

    def is_best(draft: TreeToken) -> bool:
        return draft.id == best

    found = queue.best_unsent(is_best)
    assert found is not None
    assert found.token.id == second
    assert unsent(tree, queue) == [(second, pytest.approx(0.3))]
