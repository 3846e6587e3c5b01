"""Recomputes a claim on another pipeline, and measures the mismatch against the rounding of both."""

import hashlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

import numpy as np

from dsd_client.swarm.peers.pipeline_choice import RouteConstraints
from dsd_client.swarm.peers.stage import Stage, coarsest_dtype, names_of
from dsd_client.swarm.peers.swarm import Swarm
from dsd_client.swarm.peers.transfer import coarsest_possible
from dsd_client.swarm.session.audit_claim import Claim, Pipeline, shared_stages, stages_outside
from dsd_client.swarm.session.audit_lane import AuditLane
from dsd_client.swarm.session.lane_link import LaneLink, PrefixCaching
from dsd_core.errors import DsdError
from dsd_core.speculation.audit import Severity, edge_arithmetic, near_cuts, severity, severity_at_edge, tolerance_nats
from dsd_core.speculation.frames import Verdict
from dsd_core.speculation.ids import LaneId, TokenId
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.wire.codec import JUDGED_TOP_COUNT
from dsd_core.wire.hidden import DType
from dsd_engine.model.shape import ModelShape

FindPipeline = Callable[[Pipeline, RouteConstraints], Awaitable[Pipeline]]
"""A function that finds a pipeline that meets the constraints, avoiding the given stages where possible."""


class ClaimChecker:
    """Runs the sessions of audits. `arithmetic` names the stages' numeric precision if their dtype does not determine it."""

    def __init__(self, find_pipeline: FindPipeline, arithmetic: str, must_share_prefix: Callable[[Stage, Claim], bool]) -> None:
        self._find_pipeline = find_pipeline
        self._arithmetic = arithmetic
        self._must_share_prefix = must_share_prefix
        self.cache_misses = 0
        """The sessions of the present audit that found nothing in the prefix cache."""

    async def other_pipeline(self, heard: Pipeline, claim: Claim, shunned: Pipeline = ()) -> Pipeline | None:
        """Return a pipeline with at least one peer that is not in `heard`, or None if there is none.

        One that is as precise as the claim goes first, unless it shares more stages with `heard`, which could spoil the audit.
        The stages in `shunned` are the last resort.
        """
        required = replace(claim.constraints, failed=frozenset(names_of(shunned)))
        fastest = await self._find_pipeline(heard, required)
        if not stages_outside(fastest, heard):
            return None
        if self.tolerance(claim, fastest) <= self.tolerance(claim):
            return fastest
        try:
            other = await self._find_pipeline(heard, self._more_precise(claim, stages_outside(fastest, heard)))
        except DsdError:
            return fastest
        is_as_independent = all(shared_stages(other, each) <= shared_stages(fastest, each) for each in (heard, shunned))
        is_more_precise = self.tolerance(claim, other) < self.tolerance(claim, fastest)
        return other if stages_outside(other, heard) and is_as_independent and is_more_precise else fastest

    def _more_precise(self, claim: Claim, stages: Pipeline) -> RouteConstraints:
        """Return the constraints for an auditor without what makes `stages` less precise than the claim."""
        is_fp32 = not self._arithmetic and coarsest_dtype(claim.pipeline) is DType.FLOAT32
        if is_fp32 and coarsest_dtype(stages) is not DType.FLOAT32:
            return replace(claim.constraints, computes_in_fp32=True)
        return replace(claim.constraints, computes_in_fp32=is_fp32, failed=frozenset(names_of(stages)))  # They compress.

    async def recomputed(self, claim: Claim) -> Claim:
        """Return the claim with the choices that its pipeline makes now."""
        verdicts = await self._verdicts(claim, list(claim.choices), claim.pipeline, claim.rule.params)
        return replace(claim, choices={offset: verdict.choice for offset, verdict in verdicts.items()})

    async def compare(self, claim: Claim, offsets: Sequence[int], checker: Pipeline, *others: Pipeline) -> Severity:
        """Recompute the completion at `offsets` on `checker`, and return the severity of the worst mismatch.

        The rounding of the claim, of the checker and of the `others` is tolerated.
        """
        tolerance = self.tolerance(claim, checker, *others)
        checks = await self._verdicts(claim, offsets, checker, claim.rule.params)
        found = {offset: severity(claim.choice(offset), check, tolerance) for offset, check in checks.items()}
        doubtful = [offset for offset, level in found.items() if level > Severity.TIE]
        pipelines = claim.pipeline, checker, *others
        arithmetic = self._arithmetic or coarsest_dtype([stage for each in pipelines for stage in each]).value
        arithmetic = edge_arithmetic(arithmetic, map(coarsest_possible, pipelines))
        cuts = near_cuts(claim.rule.params, arithmetic, tolerance)
        if doubtful and cuts is not None:
            fewer, more = [await self._verdicts(claim, doubtful, checker, cut) for cut in cuts]
            for offset in doubtful:
                found[offset] = severity_at_edge(claim.choice(offset), fewer[offset], more[offset], tolerance, arithmetic)
        return max(found.values())

    async def _verdicts(
        self, claim: Claim, offsets: Sequence[int], checker: Pipeline, params: SamplingParams
    ) -> dict[int, Verdict]:
        """Return the verdicts of `checker` at `offsets` of the completion, sampled with `params`."""
        if claim.is_deleted:
            raise DsdError("its chat has been deleted")
        rule = replace(claim.rule, params=params, top_count=JUDGED_TOP_COUNT)
        # The choice at an offset is the verdict of the preceding token.
        wanted = {len(claim.prompt) + offset - 1: offset for offset in offsets}
        text = np.concatenate([claim.prompt, claim.tokens])[: max(wanted) + 1].tolist()
        keeping = self._prefix_caching(claim, checker, text[: min(wanted)])
        link = await LaneLink(LaneId(0), checker, rule, len(text), keeping=keeping, images=claim.images).opened()
        self.cache_misses += not link.held[0]
        verdicts = await AuditLane(link, text, wanted).run()
        return {wanted[position]: verdict for position, verdict in verdicts.items()}

    def _prefix_caching(self, claim: Claim, checker: Pipeline, prefix: Sequence[TokenId]) -> PrefixCaching | None:
        """Cache an audit under a tag of its own, so that it cannot take over or shorten the conversation's prefix.

        An explicit rate cannot wait for capacity. Where two copies would evict each other in every turn, it shares one.
        """
        if claim.kept is None:
            return None
        tags = {stage.peer: claim.kept.tag(stage.peer) for stage in checker}
        shared = [stage for stage in checker if stage.peer in claim.peers]
        if any(self._must_share_prefix(stage, claim) for stage in shared):
            return PrefixCaching(tags.__getitem__, prefix, disk_key=claim.kept.disk_key, chat_label=claim.kept.chat_label)
        audit_tags = {peer: hashlib.sha256(b"dsd-audit:" + tag).digest() for peer, tag in tags.items()}
        return PrefixCaching(audit_tags.__getitem__, prefix, chat_label=claim.kept.chat_label)

    def tolerance(self, claim: Claim, *checkers: Pipeline) -> float:
        return self._tolerance_at(claim.rule.params, [claim.pipeline, *checkers])

    def greedy_tolerance(self, *pipelines: Pipeline) -> float:
        """Return the audit tolerance in nats between the pipelines' greedy choices."""
        return self._tolerance_at(SamplingParams(temperature=0.0), pipelines)

    def _tolerance_at(self, params: SamplingParams, pipelines: Sequence[Pipeline]) -> float:
        rounding = [self._arithmetic or coarsest_dtype(pipeline).value for pipeline in pipelines]
        return tolerance_nats(rounding, params, map(coarsest_possible, pipelines))


async def pipeline_without(swarm: Swarm, model: ModelShape, avoided: Pipeline, required: RouteConstraints) -> Pipeline:
    """Return a pipeline that meets `required`, using the stages in `avoided` only if necessary."""
    return await swarm.pipeline(model, replace(required, serving=frozenset(names_of(avoided)), is_audit=True))
