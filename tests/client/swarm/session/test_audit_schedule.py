"""The audit schedule's cost, and how soon it finds a cheat, on simulated conversations of real size."""

import random
import sys
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from dsd_client.swarm.session import auditing
from dsd_client.swarm.session.audit_claim import Claim
from dsd_client.swarm.session.auditing import MAX_QUEUED_AUDITS, Auditor
from dsd_client.swarm.session.prefix_index import PrefixIndex
from dsd_core.network.banned_peers import BannedPeers, StruckPeers
from dsd_core.speculation.audit import AuditBook, Severity, blocks_of
from dsd_core.speculation.audit_budget import Backlog
from dsd_core.speculation.prefix import common_prefix
from dsd_core.speculation.prefix_hashes import BLOCK
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.wire.v1 import stage_pb2
from tests.conftest import CALLER

PIPELINE = [SimpleNamespace(peer=CALLER.peer_id, description=stage_pb2.DescribeResponse(shares_prefixes=True))]
GREEDY, TOP_P = SamplingParams(), SamplingParams(temperature=1.0, top_p=0.95, seed=1)
ANSWER = 200
BENCHMARKS = Path(__file__).parents[4] / "BENCHMARKS.md"


@pytest.fixture(autouse=True)
def seeded_draws(monkeypatch):
    monkeypatch.setattr(auditing, "_RANDOM", random.Random(1))


def conversation(first, step, turns, params=GREEDY, *, keeps_answers=False):
    """Return the claims of a conversation whose prompt has `first` tokens, and `step` more in each turn."""
    text, kept, claims, cached = np.arange(first + step * turns + ANSWER, dtype=np.int64), PrefixIndex(b"secret"), [], 0
    for turn in range(turns):
        length = first + step * turn
        answer = tuple(text[length : length + ANSWER].tolist()) if keeps_answers else (turn,) * ANSWER
        choices = dict(enumerate(answer))
        claims.append(Claim(PIPELINE, ChoiceRule(params), text[:length], answer, choices, kept, cached_tokens=cached))
        cached = length + ANSWER * keeps_answers
    return claims


QUESTION, CHAT, AGENT = conversation(50, 0, 1), conversation(50, 250, 5, keeps_answers=True), conversation(12_000, 2_300, 30)


def new_auditor():
    return Auditor(None, BannedPeers(None), StruckPeers(None), floor=None)


def audited_after(auditor, claim):
    auditor.submit_claim(claim)
    return [] if auditor._claims.empty() else list(auditor._claims.get_nowait().claims)


def rows_to_check(claims):
    """Count the rows of a checker whose prefix cache starts empty, if it doubts every token that it can."""
    rows, cached = 0, np.empty(0, np.int64)
    for claim in claims:
        shared = common_prefix(cached, claim.prompt)
        rows += claim.length - (shared if shared == len(cached) else shared // BLOCK * BLOCK)
        rows += 2 * len(claim.tokens) * (claim.rule.params.top_p < 1)
        cached = np.concatenate([claim.prompt, claim.tokens])
    return rows


@pytest.mark.faults("audits")
@pytest.mark.parametrize("client_per_turn", [False, True])
@pytest.mark.parametrize(
    "claims", [QUESTION, CHAT, AGENT, conversation(12_000, 2_300, 30, TOP_P)], ids=["question", "chat", "agent", "top-p"]
)
def test_default_audits_add_a_twentieth_to_the_rows(claims, client_per_turn):
    work = audits = 0
    for _ in range(30_000 // len(claims)):
        auditor = new_auditor()
        for claim in claims:
            work += claim.length - claim.cached_tokens
            audits += rows_to_check(audited_after(new_auditor() if client_per_turn else auditor, claim))
    print(f"rows with audits over none: {1 + audits / work:.3f}")
    assert audits / work == pytest.approx(0.05, abs=0.015)


def probabilities(claims):
    """Return the probability of an audit after each answer, given that there has been none."""
    backlog, found = Backlog(), []
    for claim in claims:
        backlog.add(claim, claim.prompt, claim.tokens)
        found.append(backlog.probability(claim.cached_tokens))
    return np.array(found)


CHEATERS = {
    "always": lambda depth, seen: True,
    "at depth": lambda depth, seen: depth > 60_000,
    "just after an audit": lambda depth, seen: any(seen[-8:]),
    "while it has seen none": lambda depth, seen: len(seen) > 10 and not any(seen),
    "to a new client": lambda depth, seen: not seen,
}


@pytest.mark.faults("audits")
def test_a_cheater_that_sees_every_audit_finds_no_safe_answer():
    """A lie is checked at once as often as its share of the work says, whatever the cheater has seen.

    Later turns add to that.
    """
    expected, at_once, ever = (dict.fromkeys(CHEATERS, 0) for _ in range(3))
    chances = probabilities(AGENT)
    for _ in range(4000):
        auditor, seen, checked = new_auditor(), [], set()
        for claim in AGENT:
            claims = audited_after(auditor, claim)
            seen.append(bool(claims))
            checked |= {each.length for each in claims}
        for name, lies in CHEATERS.items():
            for turn, claim in enumerate(AGENT):
                if lies(claim.length, seen[:turn]):
                    expected[name] += chances[turn]
                    at_once[name] += seen[turn]
                    ever[name] += claim.length in checked
    print(expected, at_once, ever)
    for name in CHEATERS:
        assert 0 < expected[name] - 3 * expected[name] ** 0.5 < at_once[name] < ever[name] / 2, name


@pytest.mark.parametrize(
    ("name", "claims"),
    [
        ("single questions", QUESTION),
        ("chats of 5 turns", CHAT),
        ("agents, from 12,000 to 80,000 tokens in 30 turns", AGENT),
        ("the same, if the node lies only beyond 60,000", AGENT),
    ],
)
def test_the_documented_false_answers_until_an_audit(name, claims):
    chances = probabilities(claims)[[claim.length > 60_000 or "only" not in name for claim in claims]]
    unnoticed = np.cumprod([1, *(1 - chances)])
    by_default = unnoticed[:-1].sum() / (1 - unnoticed[-1])
    book, draws = AuditBook(0.05), np.random.default_rng(1).random((2000, blocks_of(ANSWER)))
    book.passed(["patient"], 1000)
    with_rate = 1 / np.mean([bool(book.sample(["patient"], each)) for each in draws])
    assert f"| {name} | {float(f'{by_default:.2g}'):.0f} | {with_rate:.1f} |" in BENCHMARKS.read_text().splitlines()


def test_the_documented_chances_that_one_answer_of_an_agent_is_checked():
    first, middle, last = (100 * (1 - np.prod(1 - probabilities(AGENT)[turn:])) for turn in (0, 14, 29))
    assert f"{first:.0f} % in the first turn, {middle:.0f} % in the 15th and {last:.2f} % in the last" in BENCHMARKS.read_text()


def test_neither_repetition_nor_a_false_cache_report_makes_the_chance_vanish():
    assert probabilities(QUESTION * 200).min() >= 0.05 / 1.5
    backlog = Backlog()
    backlog.add(None, np.zeros(999_999, np.int64), [1])
    assert backlog.probability(cached_tokens=10**9) == pytest.approx(0.05 / 10**6)


def test_a_backlog_restores_the_prompts_of_edited_turns():
    rng, backlog, text, prompts = np.random.default_rng(1), Backlog(), np.arange(20_000, dtype=np.int64), []
    for turn in range(40):
        prompts.append(np.append(text[: len(text) - rng.choice([0, 5, 90])], rng.integers(9, size=turn % 3, dtype=np.int64)))
        backlog.add(turn, prompts[-1], [turn] * 20)
        text = backlog.tokens
    assert [prompt.tolist() for _, prompt in backlog.take()] == [prompt.tolist() for prompt in prompts]


def test_a_mismatch_has_every_answer_checked_until_the_peer_passes_probation():
    auditor = new_auditor()
    auditor.book.settled([CALLER.peer_id], [["b"], ["c"]], Severity.MILD)
    assert all(audited_after(auditor, claim) for claim in AGENT[:5])
    auditor.book.passed([CALLER.peer_id], 10)
    assert not audited_after(auditor, AGENT[5])


def test_a_full_queue_does_not_exempt_the_next_answer():
    auditor = Auditor(None, None, None, floor=1.0)
    for claim in AGENT:
        auditor.submit_claim(claim)
    queued = [auditor._claims.get_nowait().claims[0].length for _ in range(MAX_QUEUED_AUDITS)]
    assert queued == [claim.length for claim in AGENT[-MAX_QUEUED_AUDITS:]]


def test_recording_an_answer_runs_no_python_per_cached_token():
    def lines(depth):
        auditor, claims, counter, before = new_auditor(), conversation(depth, 100, 2), count(), sys.gettrace()

        def trace(*_):
            next(counter)
            return trace

        sys.settrace(trace)
        try:
            for claim in claims:
                auditor.submit_claim(claim)
        finally:
            sys.settrace(before)
        return next(counter)

    assert lines(1_000) >= lines(100_000)
