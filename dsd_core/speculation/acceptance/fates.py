"""The outcomes of the drafts for a committed position, which a session reports on request."""

from dataclasses import dataclass
from enum import Enum

from dsd_core.speculation.acceptance.protocols import VerifiedDraft
from dsd_core.speculation.ids import TokenId


class Fate(Enum):
    """The outcome of a draft."""

    ACCEPTED = "accepted"
    """The draft was committed, and is the target's choice."""
    RELAXED = "relaxed"
    """The draft was committed in place of the target's choice."""
    REJECTED = "rejected"
    """Another token was committed."""


@dataclass(frozen=True, slots=True)
class DecidedDraft:
    """A draft for a position that has been committed. `rank` 0 is the drafter's first candidate."""

    draft: VerifiedDraft
    rank: int
    fate: Fate
    importance: float | None
    """The importance by which a rule has judged the draft, or None if no rule was asked."""


def fate_of(draft: TokenId, committed: TokenId, choice: TokenId) -> Fate:
    if draft != committed:
        return Fate.REJECTED
    return Fate.ACCEPTED if draft == choice else Fate.RELAXED
