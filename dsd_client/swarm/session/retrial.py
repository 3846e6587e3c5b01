"""Settles open disputes by recomputation, once a third pipeline has joined or a damaged node has repaired itself.

A side of a dispute computes the disputed answer again, and a pipeline without any of that side's suspects checks it. If they
agree, the suspects in both are cleared. If that ends the dispute, the side that has changed its result gets a strike, so a liar
that agrees just to be let in again is soon banned.
"""

import asyncio
import logging
import time
from collections.abc import Sequence
from dataclasses import replace

from dsd_client.processing.target_model import TargetModel
from dsd_client.swarm.failover.timers import SIDE_CALL_SECONDS
from dsd_client.swarm.peers.disputes import Dispute
from dsd_client.swarm.peers.pipeline_choice import select_pipeline
from dsd_client.swarm.peers.stage import Stage, names_of
from dsd_client.swarm.peers.swarm import Swarm
from dsd_client.swarm.session.audit_arbiter import Arbiter, report_audit
from dsd_client.swarm.session.audit_claim import Claim, Pipeline
from dsd_core.errors import DsdError
from dsd_core.membership.ids import PeerId
from dsd_core.speculation.audit import Severity
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.system.tasks import TaskSet, cancel_all, in_background

log = logging.getLogger(__name__)

MIN_PAUSE_SECONDS, MAX_PAUSE_SECONDS = 15.0, 3600.0
"""The bounds of the pause between two retrials of a dispute."""
PAUSE_FACTOR = 20
"""The pause as a multiple of the last recomputation's time, which keeps retrials to the 5 % that audits may cost."""
CHECK_SECONDS = 300.0
"""How long a call waits for a suspect to check its weights, and the interval of such calls. A node checks no more often."""
SAMPLE = (
    "The river had risen overnight, so the ferry stayed on the far bank and the market opened late. A baker counted 48 loaves, "
    "sold 17 of them before noon, and gave 6 to the school, which left 25. Her son, who was learning to program, wrote "
    "`def left(total, sold): return total - sold` and asked why anybody would still count by hand. She answered that water "
    "boils at 100 degrees whether or not one measures it, that Paris is the capital of France, and that a sum which has not "
    "been checked is only a guess. In the evening the rain stopped, the water fell, and the first boat came across with the "
    "letters, two bicycles and a doctor. Nobody had been ill, but everybody was glad to see him."
)
"""The text that is recomputed for the dispute of an earlier run or of a deleted chat, since a user's text is not saved."""
MAX_SAMPLE_TOKENS = 200
"""The length limit of the sample, which fits any stage's KV cache."""


class Retrials:
    """Pursues the arbiter's disputes while `run` is active."""

    def __init__(self, arbiter: Arbiter, swarm: Swarm, target: TargetModel) -> None:
        self._arbiter = arbiter
        self._checks = arbiter.checks
        self._swarm = swarm
        self._target = target
        self._disputes = swarm.disputes

    async def run(self) -> None:
        tasks = TaskSet()
        try:
            while True:
                tasks.start(self._pursue(await self._arbiter.new_disputes.get()))
        finally:
            await cancel_all(list(tasks))

    async def retry_all(self) -> None:
        """Give each open dispute one retrial now."""
        for dispute in list(self._disputes.open):
            await self._ask_for_weight_checks(dispute, SIDE_CALL_SECONDS)
            await self._retry(dispute)

    async def _pursue(self, dispute: Dispute) -> None:
        pause = MIN_PAUSE_SECONDS
        async with in_background(self._repeat_weight_checks(dispute)):
            while dispute.suspects:
                await asyncio.sleep(pause)
                seconds = await self._retry(dispute)
                pause = min(max(PAUSE_FACTOR * seconds, MIN_PAUSE_SECONDS), MAX_PAUSE_SECONDS)
        self._arbiter.evidence.pop(dispute, None)

    async def _repeat_weight_checks(self, dispute: Dispute) -> None:
        """Keep a call open to each suspect, since one with a large model takes minutes to find its damage, and then leaves."""
        while len(dispute.suspects) > 1:
            await asyncio.gather(self._ask_for_weight_checks(dispute, CHECK_SECONDS), asyncio.sleep(CHECK_SECONDS))

    async def _ask_for_weight_checks(self, dispute: Dispute, seconds: float) -> None:
        suspects = [stage for stage in await self._stages(dispute) if stage.peer in dispute.suspects]
        sides = ([stage for stage in suspects if stage.peer in peers] for peers in (dispute.claimant, dispute.checker))
        await asyncio.gather(*(report_audit(side, is_outvoted=False, seconds=seconds) for side in sides))

    async def _stages(self, dispute: Dispute) -> list[Stage]:
        try:
            return await self._swarm.stages_with_suspects(self._target.shape, dispute)
        except DsdError as error:
            log.debug("a retrial found no stages: %s", error)
            return []

    async def _retry(self, dispute: Dispute) -> float:
        """Try to clear each side of a dispute, and return the seconds that recomputation has taken."""
        present = await self._stages(dispute)
        precise = [stage for stage in present if self._checks.greedy_tolerance([stage]) <= dispute.tolerance_nats]
        began = time.monotonic()
        for peers in dispute.claimant, dispute.checker:
            try:
                await self._retry_side(dispute, peers, precise)
            except (DsdError, TimeoutError) as error:
                log.debug("a retrial was abandoned: %s", error)
        return time.monotonic() - began

    async def _retry_side(self, dispute: Dispute, peers: Sequence[PeerId], stages: Sequence[Stage]) -> None:
        suspects = dispute.suspects.keys() & set(peers)
        tried = [stage for stage in stages if stage.peer in suspects]
        if not tried:
            return
        earlier = self._arbiter.evidence.get(dispute)
        claim = earlier or await self._sample_claim()
        side = _pipeline_through(tried, stages, dispute, claim)
        claim = replace(claim, pipeline=side)
        checker = _independent_pipeline(stages, suspects, dispute, claim)
        if self._checks.greedy_tolerance(side, checker) > dispute.tolerance_nats:
            return
        offsets = list(claim.choices)
        if await self._checks.compare(await self._checks.recomputed(claim), offsets, checker) > Severity.TIE:
            return
        cleared = dispute.suspects.keys() & {stage.peer for stage in (*side, *checker)}
        if earlier and cleared == dispute.suspects.keys():
            was_right = await self._checks.compare(claim, offsets, checker) is Severity.TIE
            for peer in cleared.intersection(dispute.checker if was_right else dispute.claimant):
                self._arbiter.strike(peer, "it changed its result after a failed audit")
        log.info("a recomputation has cleared %s", " and ".join(dispute.suspects.get(peer, peer) for peer in cleared))
        self._disputes.release(dispute, cleared)

    async def _sample_claim(self) -> Claim:
        encoded = await asyncio.to_thread(self._target.tokens, SAMPLE)
        first, *tokens = encoded[: min(MAX_SAMPLE_TOKENS, self._target.shape.max_positions)]
        return Claim((), ChoiceRule(SamplingParams(temperature=0.0)), [first], tuple(tokens), dict(enumerate(tokens)))


def _pipeline_through(tried: Sequence[Stage], stages: Sequence[Stage], dispute: Dispute, claim: Claim) -> Pipeline:
    """Return a pipeline that has its layers from the `tried` suspects wherever it can. Raises DsdError.

    Any stage that is no suspect may complete it, since those of the disputed pipeline may have left for good.
    """
    layers = {layer for stage in tried for layer in stage.span}
    others = [stage for stage in stages if stage.peer not in dispute.suspects and layers.isdisjoint(stage.span)]
    return select_pipeline([*tried, *others], wishes=claim.constraints)


def _independent_pipeline(stages: Sequence[Stage], without: set[PeerId], dispute: Dispute, claim: Claim) -> Pipeline:
    """Return a pipeline that can check `claim`, with as few of the other side's suspects as possible. Raises DsdError."""
    others = [stage for stage in stages if stage.peer not in without]
    avoided = frozenset(names_of([stage for stage in others if stage.peer in dispute.suspects]))
    return select_pipeline(others, wishes=replace(claim.constraints, serving=avoided, is_audit=True))
