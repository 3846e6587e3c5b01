"""Relaxed acceptance: rules for committing a draft that is not the target's choice. It is lossy, so it is opt-in.

    tolerance = most · (1 - importance) · λ            0 for key tokens; λ is 0 where there is no latency to hide
    draft x is accepted given the choice y    ⇔   x = y, or  tolerance > 0  and  s(y) - s(x) <= tolerance
                                                   and the remaining drift budget covers s(y) - s(x)

s is the perturbed score: the log-probability at temperature 0, plus Gumbel noise above it. A rule on plain log-probabilities
would accept x at tolerance 0 whenever a less likely y was sampled. With `most` = 0, or if every token is a key token,
acceptance is exact at any temperature.

Every committed token's s is thus within `most` · λ of the best. The guarantee in docs/ADAPTIVE.md rests on this alone, and
`kl_bound` also on key tokens never being relaxed.

A window gives the late rule (after FLy, arXiv 2511.22972, but within the tolerance): a tolerated draft is committed only once
that many following positions match. Their drafts are already in the pipeline, so the check costs no extra round trip.

The guarantee. Let p be a token's probability under exact sampling, δ = `most` · λ, and

    high(p) = p / (p + (1 - p) e^-δ)          low(p) = p / (p + (1 - p) e^δ)

Then an answer, or its beginning, is written with a probability between low(p₁) … low(pₙ) and high(p₁) … high(pₙ). Proof:

1. The target gives each token the score log p + G, and chooses the best. The G are independent Gumbel noise, one for each
   position and token. By the Gumbel-max identity, a token has the best score with probability p. Adding δ to its score
   multiplies its odds by e^δ. So it comes within δ of the best with probability high(p), and it leads all others by more than
   δ with probability low(p).
2. A session commits only a token whose score is within δ of the best. All else that a rule considers can only refuse a draft.
3. Fix an answer. That fixes every p along it, so each position's scores depend on that position's noise alone, and are
   independent of the others.
4. By 2, the answer is written only if each of its tokens is within δ of the best, and it is certainly written if each leads by
   more than δ. By 1 and 3, these two events have the probabilities high(p₁) … high(pₙ) and low(p₁) … low(pₙ).

The proof never asks why a draft was proposed, sent or accepted. So it covers every drafter and rule, and failovers, which keep
the seed. It does not bound one token given the text before it, because a decision can depend on later positions' noise.
`kl_bound` is log(high(p) / p), and 0 where the text alone rules out relaxing. `test_guarantee.py` tries hostile drafters.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from dsd_core.errors import UsageError
from dsd_core.speculation.acceptance.importance import CLASSES_UNKNOWN, KeyTokens, SemanticImportance
from dsd_core.speculation.acceptance.protocols import AcceptanceRule, ImportanceSignal, Ruling, VerifiedDraft
from dsd_core.speculation.frames import Candidate, Verdict
from dsd_core.speculation.ids import TokenId

if TYPE_CHECKING:  # `--help` imports this module, and should not wait for numpy.
    from dsd_core.speculation.tree import TreeToken

TOLERANCE_NATS = 2.0
"""The default tolerance of relaxed acceptance, in nats.
Less leaves few drafts to accept. 3 is faster, but adds more than half of Q4_K_M's KL divergence to SmolLM2 (BENCHMARKS.md)."""
LATE_WINDOW = 3
"""The number of following positions that must match before the late rule accepts a draft. A larger window accepts fewer."""
STRICT_BELOW = 2.0
"""The network round-trip time, in draft steps, up to which acceptance stays exact. A LAN is below it."""
LAX_ABOVE = 8.0
"""The network round-trip time, in draft steps, from which the full tolerance applies. At this point, with five of six drafts
right, accepting a third of the misses saves a fifth of the time per token. With thresholds of 8 and 24, slow machines would
never relax acceptance, even on long links."""


@dataclass(frozen=True, slots=True)
class RelaxedDraft:
    """A draft accepted in place of the target's choice. `drift` is the gap between their perturbed scores, in nats."""

    node: TreeToken
    drift: float


def adaptive_rule(draft: VerifiedDraft, importance: float) -> bool:
    """The DSD paper's `AcceptanceRule`: the less important a token is, the larger the tolerance."""
    tolerance = draft.tolerance * (1 - importance)
    return tolerance > 0 and draft.gap is not None and draft.gap <= tolerance


def fixed_rule(draft: VerifiedDraft, importance: float) -> bool:
    """The baseline `AcceptanceRule`, which has one tolerance for all tokens."""
    return adaptive_rule(draft, 0.0)


class Exact:
    """Exact acceptance: a draft token is committed if and only if it is the target's choice."""

    def forgive(self, verdict: Verdict, drafts: Sequence[TreeToken], drifted: float) -> RelaxedDraft | None:
        return None

    def kl_bound(self, verdict: Verdict, token: TokenId) -> float:
        return 0.0


@dataclass(frozen=True, slots=True)
class Adaptive:
    """Relaxed acceptance with its limits. Without plug-ins, it is the DSD paper's adaptive acceptance.

    A verdict without top tokens is treated as in exact mode. Raises UsageError for settings that are out of range.
    """

    most: float
    """The maximum tolerance in nats, which applies to tokens of importance 0."""
    latency_factor: float = 1.0
    """The factor λ in [0, 1] that scales the tolerance by network latency; fixed when the session opens."""
    drift_budget: float = math.inf
    """The maximum total drift of one completion, in nats."""
    key_tokens: KeyTokens = CLASSES_UNKNOWN
    weighs_importance: bool = True
    """Whether importance scales the tolerance. False gives the baseline: one tolerance for all tokens."""
    window: int = 0
    """The number of following positions that must match under the late rule; 0 disables that rule."""
    eligible: Callable[[Sequence[Candidate]], Sequence[Candidate]] = tuple
    """Selects those of a verdict's top tokens that may be committed."""
    rule: AcceptanceRule | None = None
    """A plug-in that replaces DSD's rule. It may exceed the tolerance, so the guarantee does not hold."""
    signal: ImportanceSignal | None = None
    """A plug-in that replaces DSD's signal, and with it the key tokens."""

    def __post_init__(self) -> None:
        if not 0 <= self.most <= MAX_TOLERANCE_NATS:
            raise UsageError(f"the tolerance is {self.most}", f"it must be between 0 and {MAX_TOLERANCE_NATS:.0f} nats")
        if not self.drift_budget >= 0:
            raise UsageError(f"the drift budget is {self.drift_budget}", "it must be at least 0 nats")
        if not 0 <= self.latency_factor <= 1:
            raise UsageError(f"the latency factor is {self.latency_factor}", "it must be between 0 and 1")
        if self.window < 0:
            raise UsageError(f"the late rule's window is {self.window}", "it must be at least 0")

    @property
    def has_plugins(self) -> bool:
        """Whether `judge` runs a program's code, which may fail or stall, and so must not run within a session's step."""
        return self.rule is not None or self.signal is not None

    @property
    def tolerance(self) -> float:
        """The tolerance of a token of importance 0, in nats."""
        return self.most * self.latency_factor

    def near_misses(
        self, verdict: Verdict, drafts: Sequence[TreeToken], drifted: float, context: Sequence[TokenId] = ()
    ) -> list[tuple[RelaxedDraft, VerifiedDraft]]:
        """Return the drafts to judge, the smallest gap first. `drifted` is the budget spent, in nats."""
        scores = {candidate.token: candidate.score for candidate in self.eligible(verdict.top)}
        beliefs = {draft.token: draft.confidence for draft in drafts}
        near = [RelaxedDraft(draft, verdict.top[0].score - scores[draft.token]) for draft in drafts if draft.token in scores]
        affordable = sorted((each for each in near if drifted + each.drift <= self.drift_budget), key=attrgetter("drift"))
        judged = affordable[:1] if self.rule is None else affordable  # DSD's rules were measured on the nearest alone.
        return [(each, VerifiedDraft.of(each.node.token, verdict, beliefs, context, self.tolerance)) for each in judged]

    def judge(self, draft: VerifiedDraft) -> Ruling:
        """Ask the signal and then the rule about a near miss."""
        signal = self.signal or SemanticImportance(self.key_tokens)
        rule = self.rule or (adaptive_rule if self.weighs_importance else fixed_rule)
        importance = signal(draft)
        return Ruling(importance, rule(draft, importance))

    def forgive(self, verdict: Verdict, drafts: Sequence[TreeToken], drifted: float) -> RelaxedDraft | None:
        """Return the draft to accept instead of the verdict's choice, if any. This is for replays, which have no session."""
        near = self.near_misses(verdict, drafts, drifted)
        return next((relaxed for relaxed, draft in near if self.judge(draft).is_accepted), None)

    def kl_bound(self, verdict: Verdict, token: TokenId) -> float:
        """Return the log of the largest factor by which DSD's rules can raise the probability of sampling `token` here."""
        # The tolerance that importance leaves depends on the noise, so only the largest one gives a bound.
        log_prob = next((candidate.log_prob for candidate in verdict.top if candidate.token == token), None)
        keeps_key_tokens = self.weighs_importance and self.signal is None
        if log_prob is None or (keeps_key_tokens and token in self.key_tokens.always):
            return 0.0
        others = max(0.0, -math.expm1(log_prob))
        return -math.log1p(others * math.expm1(-self.tolerance))


Acceptance = Exact | Adaptive

MAX_TOLERANCE_NATS = 20.0
"""The maximum tolerance, in nats. A larger one would accept practically any draft."""


RULES: Mapping[str, Mapping[str, Any]] = {
    "adaptive": {},
    "late": {"window": LATE_WINDOW},
    "fixed": {"weighs_importance": False},
}
"""Settings of `Adaptive` for each lossy mode. `fixed` is the baseline that the others have to beat."""
WITH_REASONING = "+reasoning"
"""The suffix of a mode that also relaxes reasoning, which may then get longer and take more time than was saved."""
SAFE_MODES = ("exact", "adaptive", "late", f"adaptive{WITH_REASONING}", f"late{WITH_REASONING}")
"""The modes that keep code, numbers and copied text exact."""
MODES = (*SAFE_MODES, "fixed")
CUSTOM_MODE = "custom"
"""The mode that statistics report for a plug-in's rule. No request can ask for it by this name."""


def latency_factor(network_seconds: float, draft_seconds: float) -> float:
    """Return λ(L / t_d) in [0, 1], which scales a session's tolerance by the network latency that there is to hide.

    `network_seconds` is the round-trip time excluding the stages' compute time.
    """
    if network_seconds <= 0:
        return 0.0
    steps = network_seconds / draft_seconds if draft_seconds > 0 else math.inf
    return min(max((steps - STRICT_BELOW) / (LAX_ABOVE - STRICT_BELOW), 0.0), 1.0)


def contenders(verdict: Verdict, sent: Sequence[TreeToken]) -> list[TreeToken]:
    """Return those of the drafts in flight that would save time by standing in for the target's choice.

    If the choice is itself among them, only better-ranked drafts do: the pipeline has run further ahead on their branches.
    """
    choice_rank = next((draft.rank for draft in sent if draft.token == verdict.choice), math.inf)
    return [draft for draft in sent if draft.rank < choice_rank]
