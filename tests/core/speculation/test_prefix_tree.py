"""The radix tree finds what a scan of all prefixes finds, with work that does not grow with their number."""

import random

import numpy as np
import pytest

from dsd_core.speculation.prefix import common_prefix
from dsd_core.speculation.prefix_hashes import BLOCK, HashedTokens, PrefixHashes
from dsd_core.speculation.prefix_tree import HashedPrefixTree, PrefixTree
from tests.counting import python_lines
from tests.scale import count


@pytest.mark.scaled("core")
@pytest.mark.parametrize("seed", range(count(2, 10, 100)))
def test_lookups_agree_with_a_scan_while_items_come_and_go(seed):
    chance, tree, texts, stems = random.Random(seed), HashedPrefixTree(), {}, {}

    def draw():
        base = chance.choice([[], *(text.tokens.tolist() for text in texts.values())])
        added = chance.choices(range(2), k=chance.choice([0, 1, 3, BLOCK]))
        return np.array(base[: chance.choice([len(base), chance.randint(0, len(base))])] + added, np.int64)

    for item in range(150):
        if texts and chance.random() < 0.4:
            tree.remove(gone := chance.choice(list(texts)))
            del texts[gone]
        else:
            texts[item] = text = HashedTokens(draw())
            stems[item] = chance.choice([len(text), chance.randint(0, len(text))])
            tree.add_text(item, text, stems[item])
        query = draw()
        common = {each: common_prefix(text.tokens, query) for each, text in texts.items()}
        revealed = max((text.match_length(PrefixHashes.of(query.tolist())) for text in texts.values()), default=0)
        hashed = {each: min(length, revealed) for each, length in common.items()}
        for found, lengths in (tree.matches(query), common), (tree.matches_hashes(PrefixHashes.of(query.tolist())), hashed):
            found = {length: list(items) for length, items in found}
            assert list(found) == sorted(found, reverse=True)
            assert found.keys() >= set(lengths.values()) - {0}
            assert found == {least: [each for each in texts if lengths[each] >= least] or None for least in found}
        assert list(tree.starting_with(query)) == [each for each in texts if common[each] == len(query)]
        assert sorted(tree.continued_by(query)) == [each for each in texts if common[each] >= stems[each]]


def test_a_conversation_leaves_no_fork_behind_for_each_turn():
    tree, lines = PrefixTree(), []
    tree.add(0, np.arange(10))
    for turn in range(1, 30):
        lines.append(python_lines(lambda: tree.add(turn, np.arange(10 * turn + 10), 10 * turn + 5)))  # noqa: B023
        tree.remove(turn - 1)
    assert lines[-1] == lines[2]
