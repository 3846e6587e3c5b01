"""Audits bound how many false tokens are accepted, check few blocks, and blame only peers that could have lied."""

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

from dsd_core.speculation.audit import (
    PROBATION,
    AuditBook,
    Severity,
    blocks_of,
    near_cuts,
    positions_of,
    severity,
    severity_at_edge,
    tolerance_nats,
)
from dsd_core.speculation.frames import Candidate, Verdict
from dsd_core.speculation.ids import TokenId, TreeTokenId
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule, verdict

# -- severity ----------------------------------------------------------------------------------------------------------

D = 0.01


def check(*scores: float) -> Verdict:
    top = tuple(Candidate(TokenId(token), -1.0, score) for token, score in enumerate(scores))
    return Verdict(TreeTokenId(1), TokenId(0), 0.0, top, 1.0)


@pytest.mark.parametrize(
    ("behind", "expected"),
    [
        (0.0, Severity.TIE),
        (D * 0.99, Severity.TIE),
        (D * 1.01, Severity.MILD),
        (D * 9.99, Severity.MILD),
        (D * 10.1, Severity.GROSS),
    ],
)
def test_severity_depends_on_the_score_gap_relative_to_the_tolerance(behind: float, expected: Severity) -> None:
    assert severity(TokenId(1), check(2.0, 2.0 - behind), D) is expected


def test_the_checkers_own_choice_is_a_tie() -> None:
    assert severity(TokenId(0), check(2.0, 1.0), D) is Severity.TIE
    assert severity(TokenId(0), check(), D) is Severity.TIE, "also of one that sends no statistics"


def test_the_largest_measured_gap_between_honest_kernels_is_a_tie() -> None:
    """The gap is that of a quantised model, from `python -m benchmarks margins`."""
    assert severity(TokenId(1), check(2.0, 2.0 - 1.46), tolerance_nats(["quantised"], SamplingParams())) is Severity.TIE


def test_an_unlisted_token_is_gross_but_only_mild_at_a_truncation_boundary() -> None:
    assert severity(TokenId(9), check(2.0, 1.0), D) is Severity.GROSS
    assert severity_at_edge(TokenId(9), check(2.0, 1.0), check(2.0, 1.0), D) is Severity.MILD


def test_at_a_truncation_boundary_a_token_is_compared_with_the_stricter_cutoff() -> None:
    fewer, more = check(2.0, 1.0), check(2.0, 1.0, 1.9, -7.0)
    assert severity_at_edge(TokenId(2), fewer, more, 0.2) is Severity.TIE
    assert severity_at_edge(TokenId(1), fewer, more, 0.2) is Severity.MILD
    assert severity_at_edge(TokenId(3), fewer, more, 0.2) is Severity.GROSS


@pytest.mark.parametrize(("dtype", "measured_gap"), [("bfloat16", 1.26), ("float16", 1.54)])
def test_a_real_mixtures_rounding_in_16_bits_is_a_tie_against_fp32(dtype, measured_gap):
    tolerance = tolerance_nats([dtype, "float32"], SamplingParams())
    assert severity(TokenId(1), check(2.0, 2.0 - measured_gap), tolerance) is Severity.TIE


@pytest.mark.sampled("core")
@pytest.mark.parametrize("temperature", [0.0, 0.02, 0.2, 1.0, 1.5])
def test_rounding_differences_are_ties_at_any_temperature(temperature: float) -> None:
    params, rng = SamplingParams(temperature=temperature, seed=5), np.random.default_rng(3)
    rule, tolerance = ChoiceRule(params, top_count=8), tolerance_nats(["bfloat16", "float32"], params)
    for position in range(1000):
        logits = rng.normal(size=50).astype(np.float32)
        rounded = logits + rng.uniform(-0.2, 0.2, size=50).astype(np.float32)
        claimed = verdict(TreeTokenId(1), rounded, rule, position=position).choice
        assert severity(claimed, verdict(TreeTokenId(1), logits, rule, position=position), tolerance) is Severity.TIE


def test_a_false_token_is_gross_even_at_a_tiny_temperature() -> None:
    params = SamplingParams(temperature=1e-12, seed=5)
    told = verdict(TreeTokenId(1), np.array([36, 0], dtype=np.float32), ChoiceRule(params, top_count=2), position=1)
    assert severity(TokenId(1), told, tolerance_nats(["bfloat16"], params)) is Severity.GROSS


def test_a_gross_mismatch_is_detected_with_negative_scores() -> None:
    """Scores are log-probabilities at temperature 0."""
    assert severity(TokenId(1), check(-0.5, -3.0), D) is Severity.GROSS


# -- the schedule ------------------------------------------------------------------------------------------------------


def test_every_block_is_audited_during_probation() -> None:
    assert AuditBook[str]().sample(["a"], [0.999] * 30) == list(range(PROBATION))


def test_the_audit_rate_falls_with_passed_blocks_down_to_a_floor() -> None:
    book = AuditBook[str]()
    book.passed(["a"], 12)
    assert book.sample(["a"], [0.0833, 0.0834]) == [0]
    book.passed(["a"], 1000)
    assert book.sample(["a"], [0.049, 0.051]) == [0]


def test_the_least_trusted_peer_sets_a_pipelines_audit_rate() -> None:
    book = AuditBook[str]()
    book.passed(["a"], 1000)
    assert book.sample(["a", "new"], [0.9] * 12) == list(range(PROBATION))


def test_a_mismatch_puts_a_peer_on_probation_again() -> None:
    book = AuditBook[str]()
    book.passed(["a", "b", "c"], 1000)
    book.settled(["a"], [["b"], ["c"]], Severity.MILD)
    assert book.sample(["a"], [0.9]) == [0]
    assert book.sample(["b"], [0.9]) == []


def test_blocks_map_to_positions_and_the_last_may_be_partial() -> None:
    assert blocks_of(9) == 3
    assert positions_of([0, 2], 9) == [0, 1, 2, 3, 8]


# -- blame -------------------------------------------------------------------------------------------------------------


def test_a_gross_mismatch_bans_a_sole_suspect_at_once() -> None:
    book = AuditBook[str]()
    assert book.settled(["first", "liar"], [["first", "b"], ["c", "d"]], Severity.GROSS) == {"liar"}
    assert book.banned == {"liar"}
    assert book.standing("first").strikes == 0


def test_a_gross_mismatch_with_several_suspects_gives_each_a_strike() -> None:
    book = AuditBook[str]()
    assert book.settled(["x", "y"], [["b"], ["c"]], Severity.GROSS) == set()
    assert [book.standing(peer).strikes for peer in "xybc"] == [1, 1, 0, 0]


def test_a_peer_that_also_served_a_correct_pipeline_is_not_blamed() -> None:
    book = AuditBook[str]()
    assert book.settled(["x"], [["x"], ["c"]], Severity.GROSS) == set()
    assert book.standing("x").strikes == 0


def test_three_strikes_ban_however_long_ago_they_were() -> None:
    book = AuditBook[str]()
    for _ in range(2):
        assert book.settled(["x"], [["b"], ["c"]], Severity.MILD) == set()
        book.passed(["x"], 10**6)
    assert book.settled(["x"], [["b"], ["c"]], Severity.MILD) == {"x"}


def test_strikes_of_an_earlier_run_count() -> None:
    book = AuditBook[str]()
    book.restore("x", strikes=2)
    assert book.settled(["x"], [["b"], ["c"]], Severity.MILD) == {"x"}


def test_a_dispute_without_a_third_pipeline_resets_trust_but_gives_no_strikes() -> None:
    book = AuditBook[str]()
    book.passed(["a", "b"], 100)
    book.disputed(["a"], ["b"])
    assert [(book.standing(peer).strikes, book.standing(peer).passed) for peer in "ab"] == [(0, 0), (0, 0)]


# -- simulated dishonest peers -----------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Liar:
    """When it lies, and how grossly. `lies` is told its standing, which it cannot know: the worst case."""

    lies: Callable[[AuditBook[str], random.Random], bool]
    found: Severity = Severity.GROSS
    colluding: float = 0.0
    """The share of checkers that say what it says."""


def watched(book: AuditBook[str]) -> bool:
    return book.standing("liar").passed < 2 * PROBATION


ALWAYS = Liar(lambda book, chance: True)
RANDOM = Liar(lambda book, chance: chance.random() < 0.1)
PATIENT = Liar(lambda book, chance: book.standing("liar").passed >= 60)
ADAPTIVE = Liar(lambda book, chance: not watched(book))
COLLUDING = Liar(lambda book, chance: True, colluding=0.3)
SUBTLE = Liar(lambda book, chance: True, Severity.MILD)
SUBTLE_ADAPTIVE = Liar(lambda book, chance: not watched(book), Severity.MILD)

BLOCKS = 20_000


def wrong_blocks(liar: Liar, seed: int, book: AuditBook[str]) -> int | None:
    """How many lies were believed before the ban; None if it never came."""
    chance = random.Random(seed)
    wrong = 0
    for _ in range(BLOCKS):
        lie = liar.lies(book, chance)
        checked = bool(book.sample(["liar"], [chance.random()]))
        if checked and lie and chance.random() >= liar.colluding:
            if book.settled(["liar"], [["b"], ["c"]], liar.found):
                return wrong
        elif checked:
            book.passed(["liar"], 1)
            wrong += lie
        else:
            wrong += lie
    return None


def all_wrong_blocks(liar: Liar) -> list[int | None]:
    return [wrong_blocks(liar, seed, AuditBook[str]()) for seed in range(200)]


@pytest.mark.sampled("core")
@pytest.mark.parametrize("liar", [ALWAYS, RANDOM, PATIENT, ADAPTIVE, COLLUDING], ids=range(5))
def test_peers_that_return_gross_mismatches_are_banned_within_a_few_blocks(liar: Liar) -> None:
    wrong = all_wrong_blocks(liar)
    assert None not in wrong
    assert np.mean([count for count in wrong if count is not None]) <= 25
    assert np.percentile([count for count in wrong if count is not None], 95) <= 70


@pytest.mark.parametrize("liar", [SUBTLE, SUBTLE_ADAPTIVE], ids=range(2))
def test_peers_that_return_only_mild_mismatches_are_eventually_banned(liar: Liar) -> None:
    wrong = all_wrong_blocks(liar)
    assert None not in wrong
    assert np.mean([count for count in wrong if count is not None]) <= 75


class Forgiving(AuditBook[str]):
    """The obvious rule, which is the broken one: three strikes within the last twenty checks."""

    def __init__(self) -> None:
        super().__init__()
        self.recent: list[bool] = []

    def passed(self, chain: object, blocks: int) -> None:
        self.recent = [*self.recent, False][-20:]
        super().passed(["liar"], blocks)

    def settled(self, wrong: object, right: object, found: Severity) -> set[str]:
        self.recent = [*self.recent, True][-20:]
        self.standing("liar").passed = 0
        return {"liar"} if sum(self.recent) >= 3 else set()


@pytest.mark.faults("core")
def test_expiring_strikes_would_never_ban_an_adaptive_liar() -> None:
    """The liar lies only outside probation, so each strike expires before the next one."""
    waiting = Liar(lambda book, chance: not watched(book), Severity.MILD)
    outcomes = [wrong_blocks(waiting, seed, Forgiving()) for seed in range(20)]
    assert outcomes.count(None) == 20
    assert None not in [wrong_blocks(waiting, seed, AuditBook[str]()) for seed in range(20)]


# -- honest peers ------------------------------------------------------------------------------------------------------


def test_audits_of_an_honest_peer_check_few_blocks() -> None:
    """The share is over its first 2,000 blocks, in answers of 16 blocks."""
    shares = []
    for seed in range(200):
        chance, book, checked = random.Random(seed), AuditBook[str](), 0
        for _ in range(125):
            chosen = book.sample(["honest"], [chance.random() for _ in range(16)])
            book.passed(["honest"], len(chosen))
            checked += len(chosen)
        shares.append(checked / 2000)
    assert np.mean(shares) <= 0.06


@pytest.mark.faults("core")
@pytest.mark.parametrize("cut", [{"top_p": 0.95}, {"top_k": 4}, {"top_k": 8, "top_p": 0.9}])
def test_honest_differences_at_a_truncation_boundary_are_ties(cut: dict[str, Any]) -> None:
    """Logits differ by about 0.02 nats, as in bf16, so one peer sometimes truncates the token that the other samples."""
    params = SamplingParams(temperature=0.9, seed=5, **cut)
    rules = [ChoiceRule(near, top_count=8) for near in (params, *(near_cuts(params) or ()))]
    rng, doubted = np.random.default_rng(3), 0
    for position in range(4000):
        logits = rng.gumbel(size=200).astype(np.float32) * 2
        claimed = verdict(TreeTokenId(1), logits, rules[0], position=position).choice
        other = logits + rng.normal(size=200).astype(np.float32) * 0.02
        own, fewer, more = [verdict(TreeTokenId(1), other, rule, position=position) for rule in rules]
        if severity(claimed, own, 0.5) > Severity.TIE:
            doubted += 1
            assert severity_at_edge(claimed, fewer, more, 0.5) is Severity.TIE
    assert doubted, "no claim was at an edge, so nothing was tried"


@pytest.mark.parametrize("cut", [{"top_p": 0.5}, {"top_k": 1}, {"top_k": 5}, {"top_k": 40}, {"min_p": 0.1}])
def test_quantisation_noise_at_a_truncation_boundary_is_a_tie_and_unlikely_tokens_are_not(cut: dict[str, Any]) -> None:
    params = SamplingParams(temperature=1.0, seed=5, **cut)
    rules = [ChoiceRule(near, top_count=8) for near in near_cuts(params, "quantised") or ()]
    rng, tolerance, caught = np.random.default_rng(3), tolerance_nats(["quantised"], params), 0
    for position in range(300):
        logits = rng.gumbel(size=400).astype(np.float32) * 2
        rounded = logits + rng.uniform(-0.7, 0.7, size=400).astype(np.float32)
        claimed = verdict(TreeTokenId(1), rounded, ChoiceRule(params), position=position).choice
        fewer, more = [verdict(TreeTokenId(1), logits, rule, position=position) for rule in rules]
        assert severity_at_edge(claimed, fewer, more, tolerance, "quantised") is Severity.TIE
        caught += severity_at_edge(TokenId(int(logits.argmin())), fewer, more, tolerance, "quantised") > Severity.TIE
    assert caught > 200


@pytest.mark.parametrize("arithmetic", ["bfloat16", "float16", "quantised"])
@pytest.mark.parametrize("temperature", [1.0, 0.6, 0.3])
@pytest.mark.parametrize("cut", [{"top_p": 0.8}, {"top_p": 0.95, "top_k": 20}, {"min_p": 0.2}])
def test_a_logit_error_within_the_tolerance_may_carry_a_token_over_a_cutoff(arithmetic, temperature, cut) -> None:
    """The checker's runner-up trails by 1.8 nats more than the claimant's, as measured in 16 bits."""
    params = SamplingParams(temperature=temperature, seed=5, **cut)
    tolerance, doubted = tolerance_nats([arithmetic], params), 0
    rules = [ChoiceRule(near, top_count=8) for near in (params, *near_cuts(params, arithmetic))]
    rounded, logits = (np.array([0.0, -gap, -20.0], np.float32) for gap in (temperature, temperature + 1.8))
    for position in range(12):
        claimed = verdict(TreeTokenId(1), rounded, rules[0], position=position).choice
        own, fewer, more = [verdict(TreeTokenId(1), logits, rule, position=position) for rule in rules]
        doubted += severity(claimed, own, tolerance) > Severity.TIE
        assert severity_at_edge(claimed, fewer, more, tolerance, arithmetic) is Severity.TIE
        assert severity_at_edge(TokenId(2), fewer, more, tolerance, arithmetic) > Severity.TIE
    assert doubted or "top_k" in cut


def test_cutoffs_stay_valid_at_the_lowest_temperature() -> None:
    _, more = near_cuts(SamplingParams(1e-9, top_p=0.5, min_p=0.1), "bfloat16")
    assert (more.top_p, more.min_p) == (pytest.approx(1.0), pytest.approx(0.0))


def test_an_unlisted_token_may_be_a_tie_only_if_all_listed_ones_are() -> None:
    assert severity(TokenId(9), check(2.0, *[1.5] * 7), 1.0) is Severity.TIE
    assert severity(TokenId(9), check(2.0, *[1.5] * 6, 0.5), 1.0) is Severity.GROSS


def test_there_are_no_nearby_cutoffs_without_truncation_or_when_greedy() -> None:
    assert near_cuts(SamplingParams()) is None
    assert near_cuts(SamplingParams(temperature=1.0, seed=1)) is None
    assert near_cuts(SamplingParams(top_k=40)) is None, "greedy takes the best, whatever else is left"


def test_nearby_cutoffs_bracket_the_original_and_stay_valid() -> None:
    for top_p, top_k in ((0.01, 1), (1.0, 1), (0.99, 0)):
        params = SamplingParams(0.5, top_p, top_k, seed=1)
        fewer, more = near_cuts(params) or (params, params)
        assert 0 < fewer.top_p <= params.top_p <= more.top_p <= 1
        assert (fewer.top_k > 0) == (params.top_k > 0) == (more.top_k > 0)
