"""A drafter that sleeps instead of computing and matches the sleeping target at a configured rate."""

import time
from collections.abc import Sequence
from dataclasses import dataclass

from dsd_core.speculation.drafting.contexts import Candidates, Contexts
from dsd_core.speculation.drafting.guessers import MultiStep
from dsd_core.speculation.events import DraftedToken
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.prefix import common_prefix
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_engine.drafters.local import LocalDrafter
from dsd_engine.model.compute_thread import ComputeThread
from testbed.emulation.sleeping_model import Agreement, Path, SleepingModel
from testbed.emulation.sleeping_span import wait_until

BRANCH_SHARE = 0.1
"""The relative cost of each additional context in a draft step."""


@dataclass(frozen=True, slots=True)
class SleepingDrafts:
    """A drafter source whose steps take `step_seconds` (t_d), plus a tenth for each additional context in the batch."""

    model: SleepingModel
    agreement: Agreement
    step_seconds: float

    async def open(self, rule: ChoiceRule, capacity: int) -> "SleepingDrafter":
        return SleepingDrafter(SleepingGuesser(self), ComputeThread("drafter"))


class SleepingDrafter(LocalDrafter):
    """One session's sleeping drafter, with its own thread."""

    def __init__(self, guesser: "SleepingGuesser", thread: ComputeThread) -> None:
        super().__init__("waiting", lambda: MultiStep(guesser), thread)
        self._own_thread = thread

    async def close(self) -> None:
        await super().close()
        self._own_thread.close()


class SleepingGuesser:
    """Proposes candidates that include the target's choice at the rank given by the `Agreement`."""

    def __init__(self, drafts: SleepingDrafts) -> None:
        self._drafts = drafts
        self._trunk: list[TokenId] = []
        self._paths: list[Path] = []

    def guess(self, contexts: Contexts, count: int) -> tuple[Candidates, ...]:
        drafts = self._drafts
        due = time.perf_counter() + drafts.step_seconds * (1 + BRANCH_SHARE * (len(contexts.tails) - 1))
        trunk = self._follow(contexts.trunk)
        guesses = tuple(self._candidates(self._along(tail, trunk), count) for tail in contexts.tails)
        wait_until(due)
        return guesses

    def close(self) -> None:
        pass

    def _candidates(self, path: Path, count: int) -> Candidates:
        candidates = self._drafts.model.candidates(path, self._drafts.agreement, count)
        return tuple(DraftedToken(TokenId(token), confidence) for token, confidence in candidates)

    def _follow(self, trunk: Sequence[TokenId]) -> Path:
        """Return the path hash of `trunk`, reusing the prefix shared with the previous call as a KV cache would."""
        shared = common_prefix(self._trunk, trunk)
        del self._trunk[shared:], self._paths[shared:]
        for token in trunk[shared:]:
            self._paths.append(self._along((token,), self._paths[-1] if self._paths else self._drafts.model.root))
            self._trunk.append(token)
        return self._paths[-1]

    def _along(self, tokens: Sequence[TokenId], path: Path) -> Path:
        for token in tokens:
            path = self._drafts.model.extend(path, token)
        return path
