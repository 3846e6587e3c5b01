"""Whom to believe: which blocks of an answer are checked on another chain, and what becomes of peers whose claims differ.

A stage's claim is a choice, and any chain with the same model can say how good that choice is: the audit feeds it the same
prefix and compares perturbed scores s. Nobody computes alike to the last bit, so what counts is the margin

    m = s(the checker's choice) - s(the claimed choice)      m <= d: a tie      d < m <= 10 d: mild      above: gross

The laws:
1. All of a peer's first blocks are checked, then a share of max(floor, 1 / checks passed in a row). BOINC's adaptive
   replication, but with a floor: without it patience pays.
2. A mismatch counts only when a third chain has settled it, and then against the minority.
3. Gross: banned at once. Mild: a strike. Strikes are never forgiven, and three of them ban. A rule that forgives, such as
   "three of the last twenty", never catches a liar who waits (tests/core/test_audit.py shows it).
4. Of a chain, only peers that the other two chains do without can be to blame. If that is one peer, it is; of several, nobody
   can say which, so each gets a strike, however gross the lie was.
"""

import math
from collections.abc import Hashable, Iterable, Sequence, Set
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Generic, TypeVar

from dsd_core.decoding.choice.sampling import COLDEST, SamplingParams
from dsd_core.decoding.frames import Verdict
from dsd_core.decoding.ids import TokenId

Peer = TypeVar("Peer", bound=Hashable)

BLOCK_TOKENS = 4
"""Tokens of an answer that are checked together."""
PROBATION = 10
"""First blocks of a peer that are all checked, so that a new identity gains nothing by lying."""
FLOOR = 0.05
"""The least share of a known peer's blocks that is checked. In simulations a liar who waited first got 20 blocks through;
without a floor more get through the longer he waits."""
STRIKES = 3
"""Small lies that ban a peer. In simulations where one check in 10,000 wronged an honest peer, three strikes banned 0.25 % of
the honest, and one 9 %."""
GROSS = 10.0
"""The multiple of the tolerance d (AUDIT_TOLERANCE_NATS) above which a lie is gross."""
EDGE = 0.1
"""The most by which the share that top-p keeps differs between honest machines: a likely token's, where two of them are
alike."""
EDGE_SHARE, EDGE_TOKENS = 0.25, 2
"""The same for the tokens that top-k keeps, as a share of them, and the fewest tokens: in bf16 many near its edge are equally
likely."""

EDGE_RATIO = 3.0
"""The same for the least share that min-p keeps, as a factor."""

QUANTISED = "quantised"
QUANTISED_TOP_K_FACTOR, QUANTISED_TOP_K_EXTRA = 3, 16
"""How far top-k is widened for quantised weights, whose logits differ by over a nat between kernels. With the edges above, one
honest choice in a thousand fell outside a top-k of 40 (SmolLM2-1.7B Q4_K_M)."""

CHECKED_CANDIDATES = 8
"""The length of a checker's list of candidates, unless a cut leaves fewer."""

AUDIT_TOLERANCE_NATS = {"float32": 1e-2, "bfloat16": 0.5, "float16": 0.1, QUANTISED: 2.0}
"""The tolerance d: the most nats by which the choices of honest machines differ, by the stages' dtype. Of 120,320 choices of
honest nodes, the embedded target's, 236 were not the checker's in bf16: 99.99 % lay within 0.08 of its own, edges of top-k and
top-p aside, and the furthest 0.33. In fp32 none was (`python -m benchmarks margins`). Of 2,048 choices of SmolLM2-1.7B
(Q4_K_M), 202 were not the checker's; the furthest lay 0.86 behind, and the gap between two likely tokens moved by up to 1.5.
The rest is a margin for other machines and larger models."""


def tolerance_nats(dtypes: Iterable[str], params: SamplingParams) -> float:
    """d among chains that compute in these: the coarsest one's, since what it rounds is no lie of the others.

    Scores are of logits / T, and so is what rounding makes of them.
    """
    coarsest = max(AUDIT_TOLERANCE_NATS[dtype] for dtype in dtypes)
    return coarsest / max(params.temperature, COLDEST) if 0 < params.temperature < 1 else coarsest


class Severity(IntEnum):
    """How far a claim is from what another chain computes."""

    TIE = 0
    MILD = 1
    GROSS = 2


def near_cuts(params: SamplingParams, arithmetic: str = "") -> tuple[SamplingParams, SamplingParams] | None:
    """The same with a few tokens fewer, and a few more, left by top-k, top-p and min-p; None where they leave all.

    At their edge two honest machines leave out different tokens, and then a margin says nothing of how well they compute:
    the token that one of them chooses is not there for the other. `severity_at_edge` judges by these two.
    """
    if params.temperature == 0 or (params.top_k == 0 and params.top_p == 1 and params.min_p == 0):
        return None
    if arithmetic == QUANTISED:
        ratio = math.exp(AUDIT_TOLERANCE_NATS[QUANTISED])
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
    """Of one claimed choice, by a checker's verdict with its best tokens. `tolerance` is d, in nats."""
    if claimed == check.choice:
        return Severity.TIE
    margin = _margin(claimed, check.choice, check, tolerance)
    return Severity.GROSS if margin is None else _by_margin(margin, tolerance)


def severity_at_edge(claimed: TokenId, fewer: Verdict, more: Verdict, tolerance: float, arithmetic: str = "") -> Severity:
    """Likewise where top-k, top-p or min-p leave tokens out, by a checker's verdicts with both of `near_cuts`.

    What an honest machine keeps lies between the two. So its choice is among the more, and not behind the best of the fewer.
    A token that is missing altogether is no more than mild.
    """
    if arithmetic == QUANTISED:
        # Even the likeliest token, which `fewer` chooses, may have lost its place to one that is nearly as likely.
        logprobs = {candidate.token: candidate.log_prob for candidate in more.top}
        if claimed in logprobs and logprobs.get(fewer.choice, -math.inf) - logprobs[claimed] <= tolerance:
            return Severity.TIE
    margin = _margin(claimed, fewer.choice, more, tolerance)
    return Severity.MILD if margin is None else _by_margin(margin, tolerance)


def _margin(claimed: TokenId, best: TokenId, check: Verdict, tolerance: float) -> float | None:
    """How far the claimed token is behind `best`, by a verdict's candidates; None if it is unlisted and cannot be a tie."""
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
    """What is known of a peer."""

    passed: int = 0
    """Checks passed in a row."""
    strikes: int = 0
    banned: bool = False


class AuditBook(Generic[Peer]):
    """The standings of all peers, and the schedule and the sentences that follow from them."""

    def __init__(self, floor: float = FLOOR) -> None:
        self.floor = floor
        self._standings: dict[Peer, Standing] = {}

    def standing(self, peer: Peer) -> Standing:
        return self._standings.setdefault(peer, Standing())

    def restore(self, peer: Peer, *, strikes: int) -> None:
        """What an earlier run has found. Checks passed are not kept: who comes back is looked at anew."""
        self.standing(peer).strikes = strikes

    @property
    def banned(self) -> Set[Peer]:
        return {peer for peer, standing in self._standings.items() if standing.banned}

    def sample(self, chain: Sequence[Peer], draws: Sequence[float]) -> list[int]:
        """Which blocks of an answer to check, one uniform draw in [0, 1) for each. The least trusted peer decides."""
        least = min(self.standing(peer).passed for peer in chain)
        chosen: list[int] = []
        for block, draw in enumerate(draws):
            if draw < _rate(least + len(chosen), self.floor):
                chosen.append(block)
        return chosen

    def passed(self, chain: Sequence[Peer], blocks: int) -> None:
        for peer in chain:
            self.standing(peer).passed += blocks

    def disputed(self, *chains: Sequence[Peer]) -> None:
        """Two chains differ and no third is to be had: nobody is to blame, and everybody is on probation again."""
        for peer in {peer for chain in chains for peer in chain}:
            self.standing(peer).passed = 0

    def settled(self, wrong: Sequence[Peer], right: Sequence[Sequence[Peer]], found: Severity) -> Set[Peer]:
        """Chains in `right` agree against `wrong`. Returns the peers that this has banned."""
        believed = {peer for chain in right for peer in chain}
        culprits = [peer for peer in wrong if peer not in believed]
        for peer in culprits:
            self._sentence(self.standing(peer), found, alone=len(culprits) == 1)
        return {peer for peer in culprits if self.standing(peer).banned}

    def caught(self, peer: Peer) -> bool:
        """At what needs no judge: a claim that cannot be, whatever the model. A strike; whether it has banned the peer."""
        standing = self.standing(peer)
        self._sentence(standing, Severity.MILD, alone=True)
        return standing.banned

    def _sentence(self, standing: Standing, found: Severity, *, alone: bool) -> None:
        standing.passed = 0
        standing.strikes += 1
        standing.banned = standing.banned or standing.strikes >= STRIKES or (found is Severity.GROSS and alone)


def blocks_of(answer_tokens: int) -> int:
    return math.ceil(answer_tokens / BLOCK_TOKENS)


def positions_of(blocks: Sequence[int], answer_tokens: int) -> list[int]:
    """Offsets into the answer of the tokens in some of its blocks."""
    starts = (block * BLOCK_TOKENS for block in blocks)
    return [offset for start in starts for offset in range(start, min(start + BLOCK_TOKENS, answer_tokens))]


def _rate(passed: int, floor: float) -> float:
    return 1.0 if passed < PROBATION else max(floor, 1 / passed)
