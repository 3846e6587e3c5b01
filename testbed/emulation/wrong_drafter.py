"""Wrap a drafter so that it keeps its cost and confidence but proposes wrong tokens."""

from dataclasses import dataclass, replace

from dsd_client.drafters.local import DrafterSource, SessionDrafter
from dsd_core.speculation.drafting.contexts import Contexts, Proposal, TimedProposals, compute_seconds
from dsd_core.speculation.events import DraftedToken
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.sampling.target import ChoiceRule


@dataclass(frozen=True, slots=True)
class WrongDrafts:
    """A drafter source that shifts each token of `right` by one in the vocabulary."""

    right: DrafterSource
    vocab_size: int

    async def open(self, rule: ChoiceRule, capacity: int) -> "WrongDrafter":
        return WrongDrafter(await self.right.open(rule, capacity), self.vocab_size)


@dataclass(frozen=True, slots=True)
class WrongDrafter:
    """One session's drafter with shifted tokens."""

    right: SessionDrafter
    vocab_size: int

    @property
    def name(self) -> str:
        return f"anything but {self.right.name}"

    @property
    def is_local(self) -> bool:
        return self.right.is_local

    @property
    def device(self) -> str:
        return self.right.device

    async def opened(self) -> None:
        await self.right.opened()

    async def propose(
        self, contexts: Contexts, *, steps: int, candidates: int, least: float = 0.0
    ) -> tuple[Proposal, ...]:
        proposals = await self.right.propose(contexts, steps=steps, candidates=candidates, least=least)
        wrong = (tuple(tuple(map(self._wrong, branch)) for branch in proposal) for proposal in proposals)
        return TimedProposals(wrong, compute_seconds(proposals))

    async def close(self) -> None:
        await self.right.close()

    def _wrong(self, drafted: DraftedToken) -> DraftedToken:
        return replace(drafted, token=TokenId((drafted.token + 1) % self.vocab_size))
