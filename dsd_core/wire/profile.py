"""What a stage measures of its backend for a benchmark report, and its wire form."""

from dataclasses import dataclass

from dsd_core.decoding.costs import CostCurve
from dsd_core.wire.costs import costs_to_wire, curve_from_columns
from dsd_core.wire.v1 import stage_pb2


@dataclass(frozen=True, slots=True)
class GraphCounts:
    """A number of forward passes, and how many of them reused the compute graph of the pass before."""

    passes: int = 0
    reused: int = 0


@dataclass(frozen=True, slots=True)
class PlainTimes:
    """The seconds of the backend's own forward passes over a span's layers, without any code of DSD in between."""

    costs: CostCurve
    """By rows, with logits for each and a reused graph."""
    new_graph_seconds: float
    """Of one row, if the graph has to be built first."""


def profile_to_wire(counts: GraphCounts, plain: PlainTimes | None) -> stage_pb2.ProfileResponse:
    rows, micros = costs_to_wire(plain.costs if plain else None)
    return stage_pb2.ProfileResponse(
        passes=counts.passes,
        reused_graphs=counts.reused,
        plain_rows=rows,
        plain_micros=micros,
        new_graph_micros=round(plain.new_graph_seconds * 1e6) if plain else 0,
    )


def profile_from_wire(profile: stage_pb2.ProfileResponse) -> tuple[GraphCounts, PlainTimes | None]:
    costs = curve_from_columns(profile.plain_rows, profile.plain_micros)
    plain = PlainTimes(costs, profile.new_graph_micros / 1e6) if costs else None
    return GraphCounts(profile.passes, profile.reused_graphs), plain
