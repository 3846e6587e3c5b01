"""Combines the advertised costs of a pipeline's stages and draft head into the prior for planning speculation."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import chain, pairwise, repeat

from dsd_client.swarm.peers.pipeline_choice import links_of
from dsd_client.swarm.peers.stage import CPU_SALT, Decoding, Stage
from dsd_client.swarm.peers.transfer import hop_formats, row_seconds
from dsd_core.errors import ProtocolError
from dsd_core.network.cpu_tag import TAG_BYTES, cpu_tag, gpu_tags
from dsd_core.planning.drafter_choice import LOCAL_ROUND, Round
from dsd_core.planning.routes.ways import stage_seconds
from dsd_core.planning.token_rate import STAGE_SECONDS
from dsd_core.speculation.costs import PipelineCosts
from dsd_core.speculation.frames import HeadInfo
from dsd_core.wire.costs import draft_seconds_from_wire
from dsd_core.wire.heads import BLOCK_KINDS, head_info_from_wire, tap_bytes

WITH_DRAFT_MODEL = Decoding(has_draft_model=True)


def pipeline_costs(
    stages: Sequence[Stage], *, drafts_locally: bool, drafter_device: str = "", extra_row_bytes: Sequence[int] = ()
) -> PipelineCosts:
    """Combine cost curves, link delays and device tags. `drafts_locally` says whether this process runs a draft model.

    `extra_row_bytes` gives, for each hop between stages, the bytes per row that the session sends besides hidden states.
    """
    curves = tuple(stage.costs for stage in stages)
    cores, own_gpus = list(map(_cores_of, stages)), set(gpu_tags(CPU_SALT, drafter_device))
    own_devices = own_gpus or ({cpu_tag(CPU_SALT)} if drafts_locally else set())
    beside = (index for index, stage in enumerate(stages) if own_devices & {cores[index], *stage.description.gpu_tags})
    return PipelineCosts(
        stages=curves,
        network_seconds=_network_seconds(stages),
        stages_share_cores=any(tag and cores.count(tag) > 1 for tag in cores),
        drafter_stage=next(beside, None),
        on_gpus=any(stage.description.gpu_tags for stage in stages),
        drafter_on_cpu=cpu_tag(CPU_SALT) in own_devices.intersection(cores),
        prefers_chains=any(stage.description.prefers_chains for stage in stages),
        rollback_rows=min((stage.description.rollback_rows for stage in stages if stage.description.prefers_chains), default=0),
        link_row_seconds=_link_row_seconds(stages, extra_row_bytes),
        decodes_ahead=len(stages) == 1 and stages[0].description.decodes_ahead,
        node_draft_seconds=draft_seconds_from_wire(stages[0].description),
    )


def round_of(stages: Sequence[Stage]) -> Round:
    """Predict the round of a pipeline, for the choice of a draft model. A node that would decode ahead needs none."""
    if stages[0].offer_for(WITH_DRAFT_MODEL).is_faster_ahead(stages[0].round_trip):
        return LOCAL_ROUND
    network_seconds = _network_seconds(stages)
    pass_seconds = sum(STAGE_SECONDS + stage_seconds(stage.record) for stage in stages if stage.record)
    can_branch = not any(stage.description.prefers_chains for stage in stages)
    return Round(network_seconds + pass_seconds, network_seconds, can_branch)


def leads_on_own_cores(stages: Sequence[Stage]) -> bool:
    """Return whether the first of several stages, and no other, computes on the cores of this process."""
    is_here = [_cores_of(stage) == cpu_tag(CPU_SALT) for stage in stages]
    return len(stages) > 1 and is_here[0] and not any(is_here[1:])


def _cores_of(stage: Stage) -> bytes:
    """Return the tag of the cores on which a stage computes, or no bytes if it uses a GPU or they are unknown."""
    return stage.description.cpu_tag if len(stage.description.cpu_tag) == TAG_BYTES else b""


def _link_row_seconds(stages: Sequence[Stage], extra_row_bytes: Sequence[int]) -> tuple[float, ...]:
    hops = zip(pairwise(stages), hop_formats(stages), chain(extra_row_bytes, repeat(0)), strict=False)
    return tuple(seconds for ends, activations, extra in hops if (seconds := row_seconds(*ends, activations, extra)))


def _network_seconds(stages: Sequence[Stage]) -> float:
    """Sum the one-way delays. Routing assumes the worst of an unmeasured link; a plan needs the likeliest value."""
    stated = links_of(stages).stated
    round_trips = stages[0].round_trip + stages[-1].round_trip
    for one, other in pairwise(stages):
        measured = [stated[ends] for ends in ((one, other), (other, one)) if ends in stated]
        # The path through the client bounds the direct one from both sides, whatever the peers claim.
        shortest, longest = abs(one.round_trip - other.round_trip), one.round_trip + other.round_trip
        round_trips += min(max(min(measured, default=longest / 2), shortest), longest)
    return round_trips / 2


def usable_head(stages: Sequence[Stage]) -> HeadInfo | None:
    """Return the last stage's head, unless it is invalid or needs taps that an earlier stage cannot pass on."""
    try:
        head = head_info_from_wire(stages[-1].description)
    except ProtocolError:
        return None  # A head affects only speed, so the stage can still serve.
    passes_taps = all(stage.description.passes_taps for stage in stages[:-1])
    return head if head and (passes_taps or not head.taps) else None


def with_head_costs(costs: PipelineCosts, stages: Sequence[Stage], head: HeadInfo | None) -> PipelineCosts:
    """Add the head that a session uses, if any, to the costs of its pipeline."""
    if head is None:
        return costs
    extra = [
        tap_bytes(head.taps, end_layer=stage.span.stop, hidden_size=stage.model.hidden_size, activations=activations)
        for stage, activations in zip(stages, hop_formats(stages), strict=False)
    ]
    tapped = pipeline_costs(stages, drafts_locally=False, extra_row_bytes=extra)
    costs = replace(costs, has_head=True, head_drafts_blocks=head.kind in BLOCK_KINDS)
    return replace(costs, tapped_link_row_seconds=tapped.link_row_seconds)
