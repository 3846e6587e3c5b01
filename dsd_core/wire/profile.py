"""A stage's measurements of its backend for a benchmark report, and its wire form."""

from dataclasses import asdict, dataclass, fields

from dsd_core.speculation.costs import CostCurve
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
    """The pass times by rows, with logits for each and a reused graph."""
    new_graph_seconds: float
    """The time of a pass of one row, if the graph has to be built first."""


@dataclass(frozen=True, slots=True)
class ExpertCacheStats:
    """A stage's GPU cache of experts, and its counts in passes of up to 32 rows since the span was loaded."""

    nbytes: int
    """The expert cache's size; 0 while the backend cannot allocate it."""
    expert_bytes: int
    """The experts in host memory that compete for it."""
    cpu_share: float
    """The share of the misses that the CPU computes."""
    upload_bytes_per_second: int
    """The speed of the link to the GPU; 0 if it could not be timed."""
    hits: int = 0
    misses: int = 0
    uploaded_bytes: int = 0
    is_current: bool = False
    """Whether the counts include the latest passes."""


def profile_to_wire(
    counts: GraphCounts, plain: PlainTimes | None, expert_cache: ExpertCacheStats | None = None
) -> stage_pb2.ProfileResponse:
    rows, micros = costs_to_wire(plain.costs if plain else None)
    return stage_pb2.ProfileResponse(
        passes=counts.passes,
        reused_graphs=counts.reused,
        plain_rows=rows,
        plain_micros=micros,
        new_graph_micros=round(plain.new_graph_seconds * 1e6) if plain else 0,
        expert_cache=stage_pb2.ExpertCacheStats(**asdict(expert_cache)) if expert_cache else None,
    )


def profile_from_wire(profile: stage_pb2.ProfileResponse) -> tuple[GraphCounts, PlainTimes | None]:
    costs = curve_from_columns(profile.plain_rows, profile.plain_micros)
    plain = PlainTimes(costs, profile.new_graph_micros / 1e6) if costs else None
    return GraphCounts(profile.passes, profile.reused_graphs), plain


def expert_cache_from_wire(profile: stage_pb2.ProfileResponse) -> ExpertCacheStats | None:
    if not profile.HasField("expert_cache") or not 0 <= profile.expert_cache.cpu_share <= 1:
        return None
    return ExpertCacheStats(**{field.name: getattr(profile.expert_cache, field.name) for field in fields(ExpertCacheStats)})
