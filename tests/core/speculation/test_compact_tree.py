"""The array-backed structures against naive models that store every path in full."""

from random import Random

import pytest

from dsd_core.speculation.ids import ROOT
from dsd_core.speculation.prefix import Trunk, common_prefix
from dsd_core.speculation.sampling import history as history_module
from dsd_core.speculation.sampling.history import History
from dsd_core.speculation.tree import TokenTree

pytestmark = pytest.mark.parametrize("seed", range(10))


def naive_common_prefix(first, second):
    return max(length for length in range(min(len(first), len(second)) + 1) if first[:length] == second[:length])


def test_a_tree_equals_a_table_of_whole_paths(seed):
    chance, tree = Random(seed), TokenTree()
    paths, tokens, tip, snapshots = {ROOT: ()}, [0], ROOT, []

    def add(parent):
        paths[len(tokens)] = (*paths[parent], len(tokens))
        tokens.append(chance.randrange(50))
        return len(tokens) - 1

    for _ in range(40):
        action = chance.choice(["draft", "draft", "draft", "commit", "commit", "extend", "rewind"])
        drafts = [row for row in paths if len(paths[row]) > len(paths[tip])]
        if action == "draft" or (action == "commit" and not drafts):
            row = add(parent := chance.choice([tip, *drafts]))
            assert tree.add(parent, tokens[row]).id == row
        elif action == "commit":
            tip = paths[chance.choice(drafts)][len(paths[tip])]
            tree.commit(tree[tip])
        elif action == "extend":
            tree.extend([tokens[tip := add(tip)] for _ in range(chance.randrange(6))])
        else:
            tip = chance.choice([ROOT, *paths[tip]])
            tree.rewind(len(paths[tip]))
        trunk = paths[tip]
        below = [row for row in paths if action in ("draft", "commit") and row != tip and paths[row][: len(trunk)] == trunk]
        paths = {row: paths[row] for row in (ROOT, *trunk, *below)}

        assert (tree.tip.id, len(tree), list(tree.objects)) == (tip, len(paths), below)
        assert [row for row in range(len(tokens) + 1) if row in tree] == list(tree) == list(paths)
        for row, path in paths.items():
            found, (length, branch) = tree[row], tree.split_path(row)
            assert (found.token, found.position, found.parent) == (tokens[row], len(path) - 1, (ROOT, ROOT, *path)[-2])
            assert found.children == [child for child in paths if paths[child] == (*path, child)]
            assert (*tree.path[:length], *(draft.id for draft in branch)) == path
        snapshots.append((tree.contexts([tip]).trunk, [tokens[row] for row in trunk]))
    assert all(list(snapshot) == expected for snapshot, expected in snapshots)


def test_histories_and_trunks_that_share_tokens_equal_lists(seed, monkeypatch):
    monkeypatch.setattr(history_module, "MIN_RECENT_TOKENS", 2)
    monkeypatch.setattr(history_module, "MAX_RECENT_TOKENS", 8)
    chance, made = Random(seed), [(History(), Trunk(), [])]
    for _ in range(40):
        history, trunk, tokens = chance.choice(made[-2:])
        kept, added = max(0, len(tokens) - chance.choice([0, 0, 1, 6])), chance.choices(range(20), k=chance.randrange(7))
        assert history.with_drafts(added)[:].tolist() == tokens + added
        made.append((history.continued(kept, added), trunk.continued(kept, added), tokens[:kept] + added))
    for index, (history, trunk, tokens) in enumerate(made):
        part, other = slice(chance.randint(0, len(tokens)), chance.randint(0, len(tokens) + 9)), made[index - 1]
        assert history[part].tolist() == list(trunk[part]) == tokens[part]
        assert set(history.seen()) == set(tokens)
        assert history.common_prefix(other[0]) == common_prefix(trunk, other[1]) == naive_common_prefix(tokens, other[2])
