"""Predicts the time per token of a node that holds the whole model and decodes ahead. No round trip is part of it.

The node's draft model shares its device, so the prediction is that of rounds: draft, then verify.
"""

from dataclasses import replace

from dsd_core.speculation.costs import CostCurve
from dsd_core.speculation.schedules.plan import MAX_TURN_ROWS, Measurements, best_blocking

NODE_ROUND_SECONDS = 0.0005
"""The host time between two passes of a node that decodes ahead: one step of its session, and no network."""
NODE_ACCEPTANCE = 0.7
"""The assumed share of a node's first drafts that are right. A small sibling has 0.57 in chat, and 0.98 in code."""
HEAD_PASS_SHARE = 0.1
"""The assumed time of a head's step, as a share of the target's pass. A head has one layer, and the output matrix."""


def ahead_token_seconds(
    curve: CostCurve, draft_seconds: float | None, *, has_head: bool = False, acceptance: float = NODE_ACCEPTANCE
) -> float:
    """Return the seconds per token of an otherwise idle node, whose passes through the whole model cost `curve`.

    `draft_seconds` is one step of its draft model, or None if it has none.
    """
    passes = tuple(curve.seconds(rows) for rows in range(1, MAX_TURN_ROWS + 1))
    measured = Measurements(acceptance, draft_seconds=0.0, network_seconds=0.0, curve=passes)
    return seconds_on_node(measured, draft_seconds, has_head=has_head)


def seconds_on_node(measured: Measurements, draft_seconds: float | None, *, has_head: bool) -> float:
    """Return the same from a client's measurements of that node, at their acceptance rate."""
    local = replace(measured, network_seconds=NODE_ROUND_SECONDS, request_seconds=0.0, late_seconds=0.0)
    head_seconds = HEAD_PASS_SHARE * measured.curve[0] if has_head else None
    steps = [seconds for seconds in (draft_seconds, head_seconds) if seconds is not None]
    if not steps:
        return local.plain_seconds
    return best_blocking(replace(local, draft_seconds=min(steps))).token_seconds
