"""Makes a session's drafter of a program's own `Drafter`."""

import time
from dataclasses import dataclass
from functools import partial

from dsd_client.swarm.plugins.checks import CheckedDrafter, plugin_name
from dsd_client.swarm.plugins.runner import PluginRunner
from dsd_core.speculation.drafting.contexts import Contexts, Drafter, Proposal, TimedProposals
from dsd_core.speculation.drafting.guessers import MultiStep
from dsd_core.speculation.sampling.target import ChoiceRule


class PluginDrafter:
    """Grows branches from a plug-in's guesses. It has no fallback, which would hide a fault from the plug-in's author."""

    is_local = True
    device = ""

    def __init__(self, drafter: Drafter, vocab_size: int, runner: PluginRunner) -> None:
        self.name = plugin_name(drafter)
        self._branches = MultiStep(CheckedDrafter(drafter, vocab_size))
        self._runner = runner

    async def opened(self) -> None:
        """Return immediately, because the program has made the drafter."""

    async def propose(self, contexts: Contexts, *, steps: int, candidates: int, least: float = 0.0) -> tuple[Proposal, ...]:
        return await self._runner.call("drafting", partial(self._propose, contexts, steps, candidates, least))

    async def close(self) -> None:
        """Do nothing, because the session closes its runner."""

    def _propose(self, contexts: Contexts, steps: int, candidates: int, least: float) -> TimedProposals:
        began = time.perf_counter()
        proposals = self._branches.propose(contexts, steps=steps, candidates=candidates, least=least)
        return TimedProposals(proposals, time.perf_counter() - began)


@dataclass(frozen=True, slots=True)
class PluginSource:
    """The source of the drafter of the session that owns `runner`."""

    drafter: Drafter
    vocab_size: int
    runner: PluginRunner

    async def open(self, rule: ChoiceRule, capacity: int) -> PluginDrafter:
        return PluginDrafter(self.drafter, self.vocab_size, self.runner)
