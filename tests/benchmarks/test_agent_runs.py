"""How the agents' benchmark samples, orders and repeats its runs, says how sure it is, and finds RPC's draft length."""

import json
from contextlib import contextmanager
from io import StringIO
from random import Random
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from benchmarks.devices import agent_report, coding_agent
from benchmarks.devices.agent_report import MIN_SURE_RUNS, Ratio, is_sure
from benchmarks.devices.agent_runs import Contender, Length, Run, Work, alternate
from benchmarks.devices.coding_agent import Agent, Turn
from benchmarks.devices.llama_server import best_length
from testbed.emulation.device_time import Piece
from testbed.emulation.gpu_profiles import PROFILES, QWEN_SAMPLING

SERVER = SimpleNamespace(machines=SimpleNamespace(all=[None, None]))


def run_of(tpot_ms, prompt_tokens=1000):
    turn = Turn(prompt_tokens, 100, 2, 0, ttft_ms=300.0, gaps_ms=[tpot_ms], first_token_at=0.0)
    return Run([turn], [Piece(0.0, True, True, True, 1, 0.001, 0.0)], {"server": 1.0}, 0.0)


def raced(name, tpots_ms):
    return Contender(name, SERVER, [], [run_of(ms) for ms in tpots_ms])


@pytest.mark.parametrize(
    ("profile", "top_k", "top_p"), [("fast-moe", 20, 0.95), ("dense-12gb", 20, 0.95), ("dense", 20, 0.95), ("moe-cuda", 0, 1)]
)
def test_an_agent_names_the_sampling_of_its_profiles_card(monkeypatch, profile, top_k, top_p):
    sent = {}

    @contextmanager
    def request(machine, method, path, body):
        sent.update(json.loads(body))
        yield StringIO('{"usage": {"prompt_tokens": 1}}')

    monkeypatch.setattr(coding_agent, "request", request)
    Agent(0, 10, 1, PROFILES[profile].sampling).prefill(None)
    assert [sent[name] for name in ("temperature", "top_k", "top_p", "min_p")] == [1, top_k, top_p, 0]


@pytest.mark.parametrize("runs", [4, 12])
def test_an_interval_holds_the_true_ratio_19_times_in_20(runs):
    random, races = Random(runs), 1000

    def times(mean_ms):
        return raced("", [random.gauss(mean_ms, 0.1 * mean_ms) for _ in range(runs)])

    ratios = [Ratio.of("TPOT", times(18), times(15)) for _ in range(races)]
    assert 0.93 < sum(ratio.low < 1.2 < ratio.high for ratio in ratios) / races < 0.97


def test_a_race_is_sure_only_after_enough_runs_that_agree():
    steady, unsteady = [15.0, 15.1] * MIN_SURE_RUNS, [12.0, 18.0] * MIN_SURE_RUNS
    assert is_sure([raced("DSD", steady)], [raced("RPC", steady[::-1])], 0.04)
    assert not is_sure([raced("DSD", steady[:4])], [raced("RPC", steady[:4])], 0.04)
    assert not is_sure([raced("DSD", steady), raced("DSD plain", unsteady)], [raced("RPC", steady)], 0.04)


def test_dsd_is_compared_with_the_fastest_rival_and_a_tie_is_called_one():
    own = [raced("faster", [10, 11, 10]), raced("alike", [14, 16, 14]), raced("slower", [20, 21, 20])]
    verdicts = agent_report.tables(own, [raced("RPC, slow", [30, 31, 30]), raced("RPC, fast", [15, 15, 15])], "")[-1]
    assert verdicts.title.endswith("RPC, fast")
    assert list(verdicts.columns[3].cells) == ["a lead", "a tie", "a loss"]
    assert next(iter(verdicts.columns[2].cells)) == "1.45 (1.25 to 1.65)"


def test_a_race_has_its_runs_and_then_ends_when_it_is_sure_or_out_of_time():
    assert not Length(3, lambda: True, seconds=60).is_over(runs=2, seconds=99)
    assert Length(3, lambda: True, seconds=60).is_over(runs=3, seconds=1)
    assert not Length(3, lambda: False, seconds=60).is_over(runs=50, seconds=59)
    assert Length(3, lambda: False, seconds=60).is_over(runs=3, seconds=60)


@pytest.mark.parametrize(("first", "last", "starts_again"), [(1400, 2800, False), (1400, 3000, True), (94_000, 99_000, False)])
async def test_a_long_race_stays_near_its_depth(monkeypatch, first, last, starts_again):
    monkeypatch.setattr(Contender, "fill", fill := AsyncMock())
    monkeypatch.setattr(Contender, "run", untimed_turn := AsyncMock())
    agent = Agent(0, 10, 1, QWEN_SAMPLING)
    at_start = list(agent.messages)
    agent.read_code(100)
    contender = Contender("DSD", SERVER, [agent], [run_of(15, first), run_of(15, last)])
    await contender.keep_depth(Work(1, 1, 1))
    assert (agent.messages == at_start) == fill.called == untimed_turn.called == starts_again
    assert len(contender.runs) == 2


async def test_another_conversation_asks_before_each_run_and_is_not_timed(monkeypatch):
    events = Mock()
    monkeypatch.setattr("benchmarks.devices.agent_runs.require_emulation", Mock())
    events.server.sent_rows.return_value, events.server.cpu_seconds.return_value = None, {}
    contender = Contender("DSD", events.server, [events.agent], titles=events.titles)
    run = await contender.run(Work(2, 1, 1))
    names = [name for name, _, _ in events.mock_calls if name in ("titles.ask", "server.cpu_seconds", "agent.turn")]
    assert names == ["titles.ask", "server.cpu_seconds", "agent.turn", "agent.turn", "server.cpu_seconds"]
    assert len(run.turns) == 2


async def test_programs_alternate_and_a_run_with_steal_is_repeated():
    order = []

    def contender(name, steals):
        async def run(_):
            order.append(name)
            return Run([], [], {}, steals.pop(0))

        return SimpleNamespace(name=name, run=run, runs=[], keep_depth=AsyncMock())

    both = contender("A", [0.031, 0.03, 0.0]), contender("B", [0.0, 0.2, 0.1, 0.3])
    await alternate(both, Work(1, 1, 1), Length(runs=2))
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
