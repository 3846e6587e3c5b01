"""The drafter interface: batched requests for continuations at several points of a session's tree."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from dsd_core.speculation.events import DraftedToken
from dsd_core.speculation.ids import TokenId

MAX_CONTEXTS = 8
"""The maximum number of contexts in one draft request."""
CANDIDATES = 4
"""The default number of branches after a tree token. Three do nearly as well; with two, simulations with cheap rows took 8
to 16 % longer."""
MAX_CANDIDATES = 8
"""The maximum number of candidates that a drafter proposes for one position."""
MAX_STEPS = 64
"""The maximum length of a drafted branch, in tokens."""

Candidates = tuple[DraftedToken, ...]
"""Different tokens for one position, best first."""

Proposal = tuple[tuple[DraftedToken, ...], ...]
"""The branches drafted for one context, best first. They differ in their first token, and there may be none."""


class TimedProposals(tuple[Proposal, ...]):
    """The proposals of a drafter that times itself, as a stage does. Of any other, a session knows only the round trip."""

    seconds: float | None
    """The time for which the drafter computed, without its waits for a core or for other requests."""

    def __new__(cls, proposals: Iterable[Proposal], seconds: float | None) -> "TimedProposals":
        timed = super().__new__(cls, proposals)
        timed.seconds = seconds
        return timed


def compute_seconds(proposals: Sequence[Proposal]) -> float | None:
    """Return the time that a drafter has reported with its proposals, if any."""
    return proposals.seconds if isinstance(proposals, TimedProposals) else None


@dataclass(frozen=True, slots=True)
class Contexts:
    """A batch of contexts to draft after: the shared committed tokens (`trunk`) and each context's drafts (`tails`).

    The trunk is passed once, so requests stay cheap for long texts. A drafter may free everything that does not extend it.
    """

    trunk: Sequence[TokenId]
    tails: tuple[tuple[TokenId, ...], ...]
    group_size: int = 1
    """The sessions that got their verdicts together with this one, itself included. They are all about to ask for drafts."""

    @classmethod
    def after(cls, *tokens: TokenId) -> "Contexts":
        """Return a batch with the single context `tokens`."""
        return cls(tokens, ((),))

    def beyond(self, runs: Sequence[Candidates]) -> "Contexts":
        """Return these contexts, each extended by its run of drafts."""
        further = ((*tail, *(drafted.token for drafted in run)) for tail, run in zip(self.tails, runs, strict=True))
        return Contexts(self.trunk, tuple(further))


class BranchDrafter(Protocol):
    """Proposes tokens for one session, each with the estimated probability that the target chooses it after its ancestors.

    Not thread-safe. Call `close` to free its resources.
    """

    def propose(self, contexts: Contexts, *, steps: int, candidates: int, least: float = 0.0) -> tuple[Proposal, ...]:
        """Return up to `candidates` branches per context: the first of up to `steps` tokens, the others of one token.

        The first branches keep growing while any of them has a joint probability of at least `least`. With several
        candidates, their later tokens may carry their `siblings`.
        """
        ...

    def close(self) -> None: ...


@runtime_checkable
class Drafter(Protocol):
    """The public protocol of a drafter, which predicts the next token. DSD grows branches by asking it again."""

    def guess(self, contexts: Contexts, count: int, /) -> Sequence[Sequence[DraftedToken]]:
        """Return up to `count` next tokens, best first, for each context `[*contexts.trunk, *tail]` of `contexts.tails`."""
        ...


class Guesser(Drafter, Protocol):
    """A `Drafter` that belongs to one session, which closes it."""

    def guess(self, contexts: Contexts, count: int, /) -> tuple[Candidates, ...]: ...

    def close(self) -> None: ...
