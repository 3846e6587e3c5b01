"""Audit policy: which blocks of a completion are recomputed on another pipeline, and how mismatching peers are penalised.

Any pipeline with the same model can check a claimed choice: the audit sends it the same prefix and compares perturbed scores
s. Machines do not agree bit for bit, so the test is on the margin

    m = s(the checker's choice) - s(the claimed choice)      m <= d: a tie      d < m <= 10 d: mild      above: gross

Rules:
1. With an explicit rate, all of a peer's first blocks are checked, then a share of max(floor, 1 / checks passed in a row).
   BOINC's adaptive replication, but with a floor: without one, a peer could build up trust and then cheat. The default
   schedule is in audit_budget.py, and puts a peer on probation only after a mismatch.
2. A mismatch counts only when a third pipeline has settled it, and then against the minority. Each pair of pipelines has its
   own tolerance. A third that is too imprecise to see the mismatch settles nothing, so its claim of 16 bits acquits nobody.
3. Gross: banned at once. Mild: a strike. Strikes never expire, and three of them ban. A sliding window, such as
   "three of the last twenty", never catches a patient cheater (tests/core/speculation/test_audit.py shows it).
4. Only peers that are in neither of the other two pipelines can be blamed. If there are several, the culprit is unknown,
   so each gets one strike, however gross the mismatch.
"""

import math
from collections.abc import Hashable, Iterable, Sequence, Set
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Generic, TypeVar

from dsd_core.speculation.frames import Verdict
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.sampling.sampling import MIN_TEMPERATURE, SamplingParams

Peer = TypeVar("Peer", bound=Hashable)

BLOCK_TOKENS = 4
"""The number of consecutive completion tokens that are audited together."""
PROBATION = 10
"""The number of a new peer's blocks that are all audited, so that a fresh identity gains nothing by cheating."""
FLOOR = 0.05
"""The minimum share of a trusted peer's blocks that is audited. In simulations, a cheater that first built up trust got 20
blocks through; without a floor, that number grows with the time it waits."""
STRIKES = 3
"""The number of mild mismatches that ban a peer. In simulations with one false positive in 10,000 checks, three strikes
banned 0.25 % of honest peers, and one strike 9 %."""
GROSS = 10.0
"""The multiple of the audit tolerance (AUDIT_TOLERANCE_NATS) above which a mismatch is gross."""
EDGE = 0.1
"""The allowed difference between honest fp32 machines in the probability mass that top-p keeps: about one likely token's."""
EDGE_SHARE, EDGE_TOKENS = 0.25, 2
"""The allowed difference between them in the tokens that top-k keeps, as a share of k and as a minimum count. Many tokens near
the cutoff may be equally likely."""

EDGE_RATIO = 3.0
"""The factor by which the min-p cutoff may differ between them."""

QUANTISED = "quantised"
COARSE_ARITHMETIC = frozenset({QUANTISED, "bfloat16", "float16"})
"""The kinds of arithmetic whose logits differ by over a nat between honest machines. Their cutoffs move by the tolerance."""
QUANTISED_TOP_K_FACTOR, QUANTISED_TOP_K_EXTRA = 3, 16
"""How far top-k is widened for them. With the edges above, one honest choice in a thousand fell outside a top-k of 40
(SmolLM2-1.7B Q4_K_M)."""
MAX_CUTOFF_NATS = 30.0
"""The furthest that a cutoff is moved, which keeps its ratio finite at any temperature."""

CHECKED_CANDIDATES = 8
"""The number of top tokens in an auditing pipeline's verdict, unless top-k, top-p or min-p leave fewer."""

MIXTURE = "quantised mixture"
AUDIT_TOLERANCE_NATS = {"float32": 1e-2, "bfloat16": 2.0, "float16": 2.0, QUANTISED: 2.0, MIXTURE: 4.0}
"""The audit tolerance d by the stages' dtype: the maximum score gap between honest machines' choices, in nats.

None of 120,320 honest choices of the embedded toy model differed from the checker's in fp32 (`python -m benchmarks margins`).
Of 2,048 choices of SmolLM2-1.7B (Q4_K_M), 202 differed; the largest gap was 0.86, and the gap between two likely tokens moved
by up to 1.5. In 16 bits, rounding can send a token to another expert: against fp32, that gap moved by up to 1.7 in bf16 and 1.8
in fp16, on 384 tokens of Granite 3.1 1B-A400M. The rest is headroom for other machines and larger models.
llama.cpp's backends also choose other experts than each other. That moved logits of tiny random mixtures by up to 4.4, and
their choices stayed within the tolerance of a mixture (tests/faults/gguf/test_vulkan_outliers.py).
"""
ACTIVATION_TOLERANCE_NATS = {"fp32": 0.0, "bf16": 0.25, "rot8": 0.5, "rot6": 2.0, "rot5": 2.5, "rot4": 4.0}
"""The minimum audit tolerance by the format of hidden states between stages, in nats.

Each exceeds the largest change in the gap between two likely tokens of SmolLM2-1.7B on four stages, though for bf16 barely.
The changes were measured against uncompressed hidden states, at every position of a text.
For rot8, rot5 and rot4 that is of `python -m benchmarks rotated_error`; that of rot6 is extrapolated from them.
"""


def edge_arithmetic(arithmetic: str, activations: Iterable[str]) -> str:
    """Return the arithmetic for `near_cuts` and `severity_at_edge`. Coarse activations move cutoffs as quantised kernels do."""
    return QUANTISED if arithmetic == MIXTURE or set(activations) - {"fp32", "bf16"} else arithmetic


def tolerance_nats(dtypes: Iterable[str], params: SamplingParams, activations: Iterable[str] = ()) -> float:
    """Return the audit tolerance in nats between pipelines with these dtypes and activations: that of the least precise one.

    Scores are based on logits / T, so rounding errors and the tolerance grow at temperatures below 1.
    """
    coarsest = max(AUDIT_TOLERANCE_NATS[dtype] for dtype in dtypes)
    coarsest = max([coarsest, *(ACTIVATION_TOLERANCE_NATS[name] for name in activations)])
    return coarsest / max(params.temperature, MIN_TEMPERATURE) if 0 < params.temperature < 1 else coarsest


class Severity(IntEnum):
    """The size of a mismatch between a claimed choice and the auditing pipeline's result."""

    TIE = 0
    MILD = 1
    GROSS = 2


def near_cuts(
    params: SamplingParams, arithmetic: str = "", tolerance: float = 0.0
) -> tuple[SamplingParams, SamplingParams] | None:
    """Return `params` with tighter and with looser top-k, top-p and min-p cutoffs, or None if no cutoff applies.

    Near a cutoff, honest machines drop different tokens, so one may choose a token that the other has excluded and the
    margin is meaningless. `severity_at_edge` uses both variants instead. In coarse arithmetic, the cutoffs move by the
    `tolerance` in nats, and at least by that of the arithmetic at this temperature.
    """
    if params.temperature == 0 or (params.top_k == 0 and params.top_p == 1 and params.min_p == 0):
        return None
    if arithmetic in COARSE_ARITHMETIC:
        ratio = math.exp(min(max(tolerance, tolerance_nats([arithmetic], params)), MAX_CUTOFF_NATS))
        top_k = params.top_k and max(params.top_k, min(QUANTISED_TOP_K_FACTOR * params.top_k + QUANTISED_TOP_K_EXTRA, 1 << 20))
        top_p = ratio * params.top_p / (ratio * params.top_p + (1 - params.top_p))  # its odds, times the ratio
        return replace(params, top_k=1), replace(params, top_k=top_k, top_p=top_p, min_p=params.min_p / ratio)
    at_edge = max(EDGE_TOKENS, round(params.top_k * EDGE_SHARE)) if params.top_k else 0  # 0 means no cut, and stays so
    least_k, least_p = params.top_k and max(1, params.top_k - at_edge), max(params.top_p - EDGE, params.top_p / 2)
    more = replace(
        params, top_k=params.top_k + at_edge, top_p=min(params.top_p + EDGE, 1.0), min_p=params.min_p / EDGE_RATIO
    )
    return replace(params, top_k=least_k, top_p=least_p, min_p=min(params.min_p * EDGE_RATIO, 1.0)), more


def severity(claimed: TokenId, check: Verdict, tolerance: float) -> Severity:
    """Classify a claimed choice against a checker's verdict with top tokens. `tolerance` is in nats."""
    if claimed == check.choice:
        return Severity.TIE
    margin = _margin(claimed, check.choice, check, tolerance)
    return Severity.GROSS if margin is None else _by_margin(margin, tolerance)


def severity_at_edge(claimed: TokenId, fewer: Verdict, more: Verdict, tolerance: float, arithmetic: str = "") -> Severity:
    """Classify a claimed choice under top-k, top-p or min-p, given a checker's verdicts for both variants of `near_cuts`.

    An honest machine's token set lies between the two, so its choice is in the looser set and scores no worse than the best
    of the tighter one. A token that is missing altogether counts only as mild.
    """
    if arithmetic in COARSE_ARITHMETIC:
        # Even the likeliest token, which `fewer` chooses, may have lost its place to one that is nearly as likely.
        logprobs = {candidate.token: candidate.log_prob for candidate in more.top}
        if claimed in logprobs and logprobs.get(fewer.choice, -math.inf) - logprobs[claimed] <= tolerance:
            return Severity.TIE
    margin = _margin(claimed, fewer.choice, more, tolerance)
    return Severity.MILD if margin is None else _by_margin(margin, tolerance)


def _margin(claimed: TokenId, best: TokenId, check: Verdict, tolerance: float) -> float | None:
    """Return the claimed token's score gap to `best` in nats, or None if the verdict omits it and it cannot be a tie."""
    scores = {candidate.token: candidate.score for candidate in check.top}
    lead = scores.get(best, -math.inf)
    if claimed in scores:
        return lead - scores[claimed]
    # In a flat distribution there are more ties than a verdict lists.
    if len(scores) >= CHECKED_CANDIDATES and (least := lead - min(scores.values())) <= tolerance:
        return least
    return None


def _by_margin(margin: float, tolerance: float) -> Severity:
    if margin <= tolerance:
        return Severity.TIE
    return Severity.MILD if margin <= GROSS * tolerance else Severity.GROSS


@dataclass(slots=True)
class Standing:
    """A peer's audit record."""

    passed: int = 0
    """Checks passed in a row."""
    strikes: int = 0
    banned: bool = False
    has_mismatched: bool = False


class AuditBook(Generic[Peer]):
    """The audit records of all peers, which determine audit rates, strikes and bans."""

    def __init__(self, floor: float = FLOOR) -> None:
        self.floor = floor
        self._standings: dict[Peer, Standing] = {}

    def standing(self, peer: Peer) -> Standing:
        return self._standings.setdefault(peer, Standing())

    def restore(self, peer: Peer, *, strikes: int) -> None:
        """Restore a peer's strikes from an earlier run. Passed checks are not restored, so the peer starts on probation."""
        self.standing(peer).strikes = strikes

    @property
    def banned(self) -> Set[Peer]:
        return {peer for peer, standing in self._standings.items() if standing.banned}

    def sample(self, pipeline: Sequence[Peer], draws: Sequence[float]) -> list[int]:
        """Return the blocks to audit, given one uniform draw in [0, 1) per block. The least trusted peer sets the rate."""
        least = min(self.standing(peer).passed for peer in pipeline)
        chosen: list[int] = []
        for block, draw in enumerate(draws):
            if draw < _rate(least + len(chosen), self.floor):
                chosen.append(block)
        return chosen

    def suspects(self, pipeline: Sequence[Peer]) -> bool:
        """Return whether one of the peers is on probation because of a mismatch."""
        return any(standing.has_mismatched and standing.passed < PROBATION for standing in map(self.standing, pipeline))

    def passed(self, pipeline: Sequence[Peer], blocks: int) -> None:
        for peer in pipeline:
            self.standing(peer).passed += blocks

    def disputed(self, *pipelines: Sequence[Peer]) -> None:
        """Put all peers back on probation, without strikes, after a mismatch that no third pipeline could settle."""
        for peer in {peer for pipeline in pipelines for peer in pipeline}:
            standing = self.standing(peer)
            standing.passed, standing.has_mismatched = 0, True

    def settled(self, wrong: Sequence[Peer], right: Sequence[Sequence[Peer]], found: Severity) -> Set[Peer]:
        """Penalise the peers of pipeline `wrong` that are in none of the agreeing pipelines `right`. Return those banned."""
        believed = {peer for pipeline in right for peer in pipeline}
        culprits = [peer for peer in wrong if peer not in believed]
        for peer in culprits:
            self._sentence(self.standing(peer), found, alone=len(culprits) == 1)
        return {peer for peer in culprits if self.standing(peer).banned}

    def caught(self, peer: Peer) -> bool:
        """Give a peer a strike for a claim that no model could produce, and return whether the peer is now banned."""
        standing = self.standing(peer)
        self._sentence(standing, Severity.MILD, alone=True)
        return standing.banned

    def _sentence(self, standing: Standing, found: Severity, *, alone: bool) -> None:
        standing.passed, standing.has_mismatched = 0, True
        standing.strikes += 1
        standing.banned = standing.banned or standing.strikes >= STRIKES or (found is Severity.GROSS and alone)


def blocks_of(answer_tokens: int) -> int:
    return math.ceil(answer_tokens / BLOCK_TOKENS)


def positions_of(blocks: Sequence[int], answer_tokens: int) -> list[int]:
    """Return the offsets within the completion of all tokens in `blocks`."""
    starts = (block * BLOCK_TOKENS for block in blocks)
    return [offset for start in starts for offset in range(start, min(start + BLOCK_TOKENS, answer_tokens))]


def _rate(passed: int, floor: float) -> float:
    return 1.0 if passed < PROBATION else max(floor, 1 / passed)
