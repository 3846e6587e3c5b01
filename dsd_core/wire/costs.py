"""The wire form of a stage's cost curves. A curve is only a hint, so a malformed one is ignored rather than refused."""

from collections.abc import Sequence

from dsd_core.speculation.costs import MAX_POINTS, CostCurve
from dsd_core.speculation.schedules.ahead_plan import ahead_token_seconds
from dsd_core.wire.v1 import stage_pb2


def costs_to_wire(curve: CostCurve | None) -> tuple[list[int], list[int]]:
    """Return the columns `pass_rows` and `pass_micros`."""
    points = curve.points if curve else ()
    return [rows for rows, _ in points], [max(1, round(seconds * 1e6)) for _, seconds in points]


def costs_from_wire(description: stage_pb2.DescribeResponse) -> CostCurve | None:
    """Return the advertised curve, or None if there is no valid one."""
    return curve_from_columns(description.pass_rows, description.pass_micros)


def draft_seconds_from_wire(description: stage_pb2.DescribeResponse) -> float | None:
    """Return the time of a step of the draft model with which a stage decodes ahead, or None if it has none."""
    return description.draft_micros / 1e6 if description.decodes_ahead and description.draft_micros else None


def ahead_seconds_from_wire(description: stage_pb2.DescribeResponse) -> float | None:
    """Predict the time per token of a stage that decodes ahead. Return None if it cannot, or has no valid curve."""
    curve = costs_from_wire(description)
    if curve is None or not description.decodes_ahead:
        return None
    return ahead_token_seconds(curve, draft_seconds_from_wire(description), has_head=description.HasField("head"))


def curve_from_columns(rows: Sequence[int], micros: Sequence[int]) -> CostCurve | None:
    """Return the curve of these two columns, or None if they are not valid."""
    if len(rows) != len(micros) or len(rows) > MAX_POINTS:
        return None
    try:
        return CostCurve(tuple((count, time / 1e6) for count, time in zip(rows, micros, strict=True)))
    except ValueError:
        return None
