"""Whether a pipeline's draft head can be used, and what its tapped hidden states cost."""

from collections.abc import Sequence
from dataclasses import replace

from dsd_client.swarm.peers.pipeline_costs import pipeline_costs
from dsd_client.swarm.peers.stage import Stage
from dsd_client.swarm.peers.transfer import hop_formats
from dsd_core.errors import ProtocolError
from dsd_core.speculation.costs import PipelineCosts
from dsd_core.speculation.frames import HeadInfo
from dsd_core.wire.heads import BLOCK_KINDS, head_info_from_wire, tap_bytes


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
