"""Estimates a split's gain from stages that compute one answer's drafts at once (`speculation/schedules/taking_turns.py`).

A right draft costs only the time of the busiest machine, which on the user's includes the draft step. A wrong one costs the
whole round. So a second CPU speeds up a model that would fit the first. A GPU verifies several drafts in the time of one, which
leaves little for a split to gain, so this applies only where every member computes on a CPU and has a draft model.

The price is that the model stops while any of those machines is away.
"""

from collections.abc import Sequence
from dataclasses import replace

from dsd_core.planning.partition.members import SpanHolder
from dsd_core.planning.routes.routing import USUAL_ACCEPTANCE


def with_overlap(members: Sequence[SpanHolder]) -> list[SpanHolder]:
    """Mark all members if their stages would overlap."""
    overlaps = all(member.draft_layers for member in members)
    return [replace(member, overlaps=overlaps) for member in members]


def draft_seconds(member: SpanHolder) -> float:
    """Return the time per token that a member spends on drafting for its user."""
    return member.draft_layers * member.speed.layer_seconds if member.overlaps and member.has_user else 0.0


def overlapped_seconds(round_seconds: float, first_stage_seconds: float, busiest_seconds: float) -> float:
    """Return the time per token. After a wrong draft, the next token may also wait for that draft's pass at the first stage."""
    rejected = max(round_seconds, first_stage_seconds + busiest_seconds)
    return min(round_seconds, USUAL_ACCEPTANCE * busiest_seconds + (1 - USUAL_ACCEPTANCE) * rejected)
