"""How the agents' benchmark orders and repeats its runs, and how it finds RPC's draft length."""

from types import SimpleNamespace

import pytest

from benchmarks.devices.agent_runs import Run, Work, alternate
from benchmarks.devices.llama_server import best_length


async def test_programs_alternate_and_a_run_with_steal_is_repeated():
    order = []

    def contender(name, steals):
        async def run(_):
            order.append(name)
            return Run([], [], {}, steals.pop(0))

        return SimpleNamespace(name=name, run=run, runs=[])

    both = contender("A", [0.031, 0.03, 0.0]), contender("B", [0.0, 0.2, 0.1, 0.3])
    await alternate(both, Work(1, 1, 1), runs=2)
    assert "".join(order) == "AABBBBA"
    assert [[run.steal_share for run in each.runs] for each in both] == [[0.03, 0.0], [0.0, 0.1]]


@pytest.mark.parametrize(
    ("tpots", "first", "best", "probes"),
    [
        ({0: 58, 1: 40, 2: 35, 3: 32, 4: 30, 6: 29, 8: 31}, 4, 6, [3, 4, 6, 8]),
        ({0: 15, 1: 18, 2: 17, 3: 19, 4: 21}, 2, 0, [0, 1, 2, 3]),
        ({4: 30}, 4, 4, []),
    ],
)
async def test_the_search_ends_at_a_draft_length_whose_neighbours_are_slower(tpots, first, best, probes):
    probed = []

    async def tpot_of(length):
        probed.append(length)
        return tpots[length]

    assert await best_length(list(tpots), first, tpot_of) == best
    assert probed == probes
