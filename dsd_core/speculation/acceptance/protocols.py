"""The public protocols of relaxed acceptance, which DSD's own rules and a program's plug-ins both implement.

VerifiedDraft --> ImportanceSignal --> importance --> AcceptanceRule --> accepted or not
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from dsd_core.speculation.frames import Candidate, Verdict
from dsd_core.speculation.ids import TokenId


@dataclass(frozen=True, slots=True)
class VerifiedDraft:
    """A draft token, with what the target and the drafter have said about its position."""

    token: TokenId
    choice: TokenId
    """The token that the target has sampled, which exact acceptance would commit."""
    gap: float | None
    """How far the draft's score is below the choice's, in nats, or None if the draft is not in `top`.

    A score is the log-probability, plus the Gumbel noise of sampling at a temperature above 0.
    """
    top: tuple[Candidate, ...]
    """The target's best tokens by score, starting with its choice. There are up to eight, or `logprobs` if that is more."""
    entropy: float
    """The entropy of the distribution that the target has sampled from, in nats."""
    confidences: Mapping[TokenId, float]
    """The drafter's probability for each draft that competes for the position, including this one."""
    context: Sequence[TokenId] = field(default=(), repr=False)
    """All tokens before the draft, including the prompt. The ids of an image's rows lie beyond the vocabulary."""
    tolerance: float = 0.0
    """The request's `tolerance` times its `latency_factor`, in nats. A rule is free to ignore it."""

    @classmethod
    def of(
        cls, token: TokenId, verdict: Verdict, confidences: Mapping[TokenId, float], context: Sequence[TokenId] = (),
        tolerance: float = 0.0,
    ) -> "VerifiedDraft":  # fmt: skip
        """Describe the draft `token` at the position that `verdict` decides."""
        gap = next((verdict.top[0].score - each.score for each in verdict.top if each.token == token), None)
        return cls(token, verdict.choice, gap, verdict.top, verdict.entropy or 0.0, confidences, context, tolerance)


class ImportanceSignal(Protocol):
    """A signal of importance: a function, or an object with this method.

    It is asked before a rule is. With `record_drafts` it is asked about all other drafts too, whose `gap` may be 0 or None.
    """

    def __call__(self, draft: VerifiedDraft, /) -> float:
        """Return how much it would matter to commit `draft` in place of the target's choice, from 0 to 1."""
        ...


class AcceptanceRule(Protocol):
    """A rule of acceptance: a function, or an object with this method.

    It is asked about drafts that differ from the target's choice, the smallest gap first, until it accepts one. It is not asked
    about a draft outside `top`, the sampling filters or the drift budget, nor about one that is ranked below the choice.
    """

    def __call__(self, draft: VerifiedDraft, importance: float, /) -> bool:
        """Return whether to commit `draft` in place of the target's choice."""
        ...


@dataclass(frozen=True, slots=True)
class Ruling:
    """The values that a signal and a rule have returned for one draft."""

    importance: float
    is_accepted: bool
