"""Selection of the model and the layers that a node serves, from its memory budget and the swarm's needs."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Protocol

from dsd_core.errors import DsdError
from dsd_core.membership.ids import Handle, PeerId, handle_of
from dsd_core.membership.names import clean_name
from dsd_core.membership.orders import OrderedModel
from dsd_core.membership.record import PeerRecord, PlacementInfo, is_same_model
from dsd_core.membership.releases import incompatible_with_missing_layers
from dsd_core.membership.traffic import Traffic
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.planning.drafter_choice import DraftModel, Round, choose_draft_model
from dsd_core.planning.memory.layout import MemoryLayout
from dsd_core.planning.memory.memory_plan import MemoryPlanner
from dsd_core.planning.memory.model_parts import ModelSize
from dsd_core.planning.memory.stage_plan import StagePlanner
from dsd_core.planning.memory.tiers import SpanEstimate
from dsd_core.planning.memory.workload import Workload
from dsd_core.planning.needs import SwarmModel, held_models, ordered_model
from dsd_core.planning.partition.members import SpanHolder, Speed, median_speed, members_of
from dsd_core.planning.partition.rebalancing import Rebalancer
from dsd_core.planning.token_rate import ROUTING_SECONDS
from dsd_core.sizes import MIB
from dsd_core.wire.hidden import DType
from dsd_core.wire.orders import MAX_REACH_LAYERS
from dsd_engine.loader.capabilities import runtime_sending, with_head_of
from dsd_engine.loader.find import find_pinned, find_wanted
from dsd_engine.loader.memory_planning import filling_machine, planner_of, with_memory_of, with_workload
from dsd_engine.loader.siblings import AUTO, NO_DRAFTER, DrafterSize, can_give_way, drafter_size
from dsd_engine.loader.stated_machine import has_llama_cpp_1_0
from dsd_engine.model.interface import Model, Runtime, Span
from dsd_engine.model.shape import ModelShape
from dsd_node.membership.machine_report import describe_gpus
from dsd_node.placement.blank_timing import time_blank_layers
from dsd_node.sizing import DEFAULT_SIZING, SESSION_POSITIONS, SESSIONS, Sizing

__all__ = ["SESSIONS", "SESSION_POSITIONS", "ServingPlan", "plan_serving"]

MIN_TIMED_GPU_BYTES, MIN_TIMED_CPU_BYTES = 32 * MIB, 2 * MIB
"""The weights that a token must read in a layer for its time to tell the device's speed. Below, overhead dominates."""


@dataclass(frozen=True, slots=True)
class SecondModel:
    """A model that a second node on this machine holds whole."""

    name: str
    shape: ModelShape
    device: str
    memory: int
    """The second node's budget for weights and KV cache, in bytes."""
    reserved: int
    """The second node's budget plus what its process takes of the device."""


@dataclass(frozen=True)
class ServingPlan:
    """A model, with the runtime and the memory budget that this machine has for it."""

    source: Model
    runtime: Runtime
    size: ModelSize
    """The model's memory with the fewest sessions, if nothing spills."""
    memory: int
    """The budget for weights and KV cache on the GPUs, or else on the one device, in bytes."""
    speed: Speed | None = None
    """The result of the speed test; None for the swarm's median."""
    last_layers: range | None = None
    """The span that the node served before it was restarted."""
    banned: BannedPeers = field(default_factory=lambda: BannedPeers(None))
    """The peers that this node refuses, and so cannot form a pipeline with."""
    is_public: bool = False
    """Whether anyone may join the swarm."""
    weight_bytes: int = 0
    """The whole model's weights, on the device and beside it."""
    sizing: Sizing = DEFAULT_SIZING
    drafter_bytes: int = 0
    """The memory of the draft model that `sizing` names."""
    is_drafter_general: bool = False
    drafter_family: tuple[DraftModel, ...] = ()
    """The automatic draft model and its larger sizes."""
    draft_layers: float = 0.0
    with_head: Runtime | None = field(default=None, repr=False)
    """A runtime with the draft head that placement leaves memory for. Only its head counts."""
    second: SecondModel | None = None
    """The second model of `sizing`, whose memory is no part of `memory`."""
    second_problem: DsdError | None = None
    """Why there is no `second`, although `sizing` names one."""

    @property
    def reserved(self) -> int:
        """The bytes that are left for a second node."""
        return self.second.reserved if self.second else 0

    @property
    def all_layers(self) -> range:
        return range(self.source.shape.num_layers)

    @property
    def can_branch(self) -> bool:
        """Whether the model verifies trees of drafts. Recurrent layers verify only chains."""
        return not any(layer.session_bytes for layer in self.planner.parts.layers)

    @property
    def timed_bytes_per_second(self) -> float | None:
        """The rate at which the fastest device reads weights by the speed test, or None if that tells nothing."""
        parts, has_gpu = self.planner.parts, bool(self.planner.hardware.gpus)
        if self.speed is None or parts.read_bytes < (MIN_TIMED_GPU_BYTES if has_gpu else MIN_TIMED_CPU_BYTES):
            return None
        seconds, is_mixture = self.speed.layer_seconds, parts.active_share < 1
        reading_seconds = max(seconds / 2, seconds - ROUTING_SECONDS if is_mixture else seconds)
        return parts.read_bytes / reading_seconds if reading_seconds else None

    @property
    def gpu_bytes_per_second(self) -> float | None:
        """The rate at which the fastest GPU reads weights, as timed or else as assumed; None without a GPU."""
        gpus = self.planner.hardware.gpus
        return (self.timed_bytes_per_second or gpus[0].bytes_per_second) if gpus else None

    @cached_property
    def planner(self) -> MemoryPlanner:
        drafts = DrafterSize(memory=self.drafter_bytes, is_general=self.is_drafter_general)
        # Only a runtime with a planner of its own can take a draft model's memory back.
        sizing = replace(self.sizing, options=replace(self.sizing.options, drafter_loan=None))
        return planner_of(self.runtime, workload_of(self.source, sizing, drafts), self.memory)

    @cached_property
    def stage_planner(self) -> StagePlanner:
        """The planner that also decides whether a last span loads the head of `with_head`."""
        planner = self.planner
        head_parts = with_head_of(self.runtime, self.with_head).parts() if self.with_head else None
        return StagePlanner(planner.parts, planner.hardware, planner.workload, head_parts)

    def expecting_head(self, with_head: Runtime | None) -> "ServingPlan":
        """Return the plan for a pipeline whose last stage may load the draft head of that runtime."""
        runtime = with_workload(self.runtime, replace(self.planner.workload, has_head=with_head is not None))
        return replace(self, runtime=runtime, with_head=with_head)

    def across_homes(self) -> "ServingPlan":
        """Return the plan for a swarm that has distant members. Only the draft model's memory differs."""
        return replace(self, runtime=with_workload(self.runtime, replace(self.planner.workload, is_distant=True)))

    def for_round(self, round_: Round) -> "ServingPlan":
        """Return the plan that leaves spare memory to the size of draft model that suits the user's pipeline."""
        family, workload = self.drafter_family, self.planner.workload
        if not (family and workload.drafter_bytes):
            return self
        wanted = choose_draft_model(family, round_, self.gpu_bytes_per_second)
        if wanted == family[0]:
            return self
        return replace(self, runtime=with_workload(self.runtime, replace(workload, larger_drafter_bytes=wanted.memory)))

    def drafter_memory(self, layout: MemoryLayout) -> int:
        """Return the bytes that a layout leaves for the draft model, within the budget or beside `--memory`."""
        return layout.reserved_bytes if self.planner.workload.drafter_bytes else self.drafter_bytes

    def fits(self, span: range) -> bool:
        """Return whether the node can serve `span` in any way."""
        return self.planner.fits(span)

    def estimate(self, span: range) -> SpanEstimate | None:
        if (layout := self.planner.layout(span)) is None:
            return None
        return SpanEstimate(layout.relative_time, self.planner.context_tokens(layout), layout.spills)

    def layout_of(self, span: Span) -> MemoryLayout | None:
        """Return the layout with which a span was loaded, or None if it exceeds the plan."""
        return getattr(span, "layout", None) or self.planner.layout(span.layers)

    def summary(self, span: Span) -> dict[str, Any]:
        """Say where the parts of a loaded span lie, how long a request may be, and what is left for a draft model."""
        if (layout := self.layout_of(span)) is None:
            where = f"{span.layers.start}:{span.layers.stop} on {self.runtime.device}"
            return {"layout": where, "context_tokens": 0, "drafter_bytes": 0, "spilled_bytes": 0}
        return {
            "layout": layout.describe(),
            "context_tokens": self.planner.context_tokens(layout),
            "drafter_bytes": self.drafter_memory(layout),
            "spilled_bytes": layout.spilled_bytes,
        }

    def kv_budget(self, span: Span, measured: int, memory: int | None) -> int:
        """Return the KV cache budget of a loaded span, given a safe share of the `measured` free bytes, and `--memory`.

        That share is cautious, since it knows nothing of the model. The node keeps to its plan if the memory is really there.
        """
        budget = (measured if memory is None else min(measured, memory - span.weight_bytes)) - self.reserved
        if (layout := self.layout_of(span)) is None:
            return max(0, budget)
        unseen = self._unseen_bytes(layout, memory)
        planned, free = span.kv_bytes(layout.tokens) + self.planner.shared_cache_bytes(layout), span.free_bytes()
        lent = layout.reserved_bytes if layout.cache_beside_drafter else 0  # After a move, the draft model is still loaded.
        return max(budget - unseen, planned if free is None else min(planned, free + lent))

    def spare_bytes(self, span: Span, kv_budget: int, memory: int | None) -> int:
        """Return the memory of a loaded span's device, within `--memory`, that neither the plan nor its KV cache may need."""
        layout = self.layout_of(span)
        if layout is None or layout.cache_beside_drafter:  # Then the KV cache even needs the draft model's.
            return 0
        limits = [span.free_bytes(), None if memory is None else memory - span.weight_bytes]
        free = min((limit for limit in limits if limit is not None), default=0)
        return max(0, free - kv_budget - self._unseen_bytes(layout, memory) - self.reserved)

    def _unseen_bytes(self, layout: MemoryLayout, memory: int | None) -> int:
        """Return the planned memory that still looks free once the span has loaded.

        A GPU has allocated its compute buffers by then, and its free bytes leave out the draft model's. A CPU's do neither.
        """
        if layout.gpus and memory is None:
            return 0
        return layout.reserved_bytes + self.planner.large_pass_bytes(layout)

    def request_bytes(self, span: Span, budget: int) -> int:
        """Return how much of a KV cache `budget` one request may reserve. The plan sets that, unless the model does."""
        usual = int(budget * self.planner.workload.request_share)
        if (layout := self.layout_of(span)) is None:
            return usual
        context = self.planner.context_tokens(layout)
        planned = min(budget, span.kv_bytes(context))
        return planned if context < self.source.shape.max_positions else max(planned, usual)

    def with_memory_of(self, first: "ServingPlan") -> "ServingPlan":
        """Return the plan with the memory that was free for `first`, since the span that is loaded now will be unloaded.

        That includes the second node's, so the plan must not have reserved any yet.
        """
        runtime, earlier = with_memory_of(self.runtime, first.runtime), first.runtime
        is_same_device = (earlier.device == "cpu") == (runtime.device == "cpu")
        is_same_budget = self.sizing.options.budget == first.sizing.options.budget
        memory = max(first.memory + first.reserved, self.memory) if is_same_device and is_same_budget else self.memory
        return replace(self, runtime=runtime, memory=memory)

    def layers(
        self,
        peer: PeerId,
        records: Sequence[PeerRecord] = (),
        elders: frozenset[PeerId] = frozenset(),
        traffic: Traffic | None = None,
        round_trips: Mapping[Handle, float] | None = None,
    ) -> range:
        """Return the span that `peer` should load, given the swarm's `records`. Raises OutOfCapacity if no layer fits.

        `traffic` and `round_trips` describe its links while it has no record. Without them, its uplink counts as the slowest.
        """
        if self.last_layers and self.awaits_upgrade(records) and self.fits(self.last_layers):
            return self.last_layers
        members = {member.peer: member for member in self.members(records)}
        if (claimed := members.pop(peer, None)) is None:
            ids = {handle_of(PeerId(each)): each for each in members}
            measured = {ids[handle]: seconds for handle, seconds in (round_trips or {}).items() if handle in ids}
            traffic = traffic or Traffic({}, max((each.usual_row_seconds for each in members.values()), default=0.0))
            claimed = SpanHolder(peer, range(0), Speed(0.0), is_serving=False, round_trips=measured).carrying(traffic, ids)
        offer = self.offer()
        members[peer] = replace(
            claimed,
            speed=self.speed or median_speed(members.values()),
            reach=offer.reach,
            profile=offer.profile,
            draft_layers=offer.draft_layers,
            has_drafter=offer.has_drafter,
            drafts_ahead=offer.drafts_ahead,
            gpu=clean_name(describe_gpus(self.runtime.gpus)),
            is_estimated=True,
        )
        ordered = [members[each] for each in sorted(members)]
        return self.rebalancer(peer).first_span(ordered, elders, on_gpu=self.runtime.device != "cpu")

    def awaits_upgrade(self, records: Sequence[PeerRecord]) -> bool:
        """Return whether a machine of another protocol has layers that the swarm lacks. Its upgrade is cheaper than two moves.

        In a public swarm nobody is waited for, since any stranger could claim to be such a machine.
        """
        return any(record.swarm for record in incompatible_with_missing_layers(self.source.shape, records))

    def members(self, records: Iterable[PeerRecord]) -> list[SpanHolder]:
        """Describe the nodes with which this one can form a pipeline."""
        shape = self.source.shape
        targets = (record for record in records if record.is_active_target)
        same = (record for record in targets if is_same_model(record.holding, shape) and record.peer not in self.banned)
        kind = shape.num_layers, self.runtime.dtype.value
        return members_of(record for record in same if (record.holding.num_layers, record.holding.dtype) == kind)

    def rebalancer(self, peer: PeerId) -> Rebalancer:
        return Rebalancer(peer, self.planner, self.last_layers, is_public=self.is_public)

    def sizes(self) -> dict[str, Any]:
        """Return the fields of `PlacementInfo` from which clients tell how much memory the swarm lacks."""
        size = self.size
        end_bytes = max(size.ends.first, size.ends.last) + size.buffers
        return {"layer_bytes": max(size.layers), "end_bytes": end_bytes, "model_bytes": self.weight_bytes}

    def offer(self) -> PlacementInfo:
        """Return what a node with automatic placement advertises: its speed, the spans that fit, and what they cost."""
        speed, planner = self.speed or Speed(0.0), self.stage_planner
        reach, profile = (planner.reach, planner.profile) if len(self.all_layers) <= MAX_REACH_LAYERS else (b"", None)
        times = speed.layer_seconds, speed.head_seconds
        offer = PlacementInfo(*times, reach, profile=profile, is_estimated=True)
        offer = replace(offer, draft_layers=self.draft_layers, has_drafter=self.drafter_bytes > 0)
        return replace(offer, drafts_ahead=planner.drafts_ahead)


class PeerSource(Protocol):
    """Finds models whose weights may come from peers. The methods block."""

    def find(self, name: str | None, records: Sequence[PeerRecord], last_commit: str = "") -> Model: ...

    def find_served(self, wanted: SwarmModel, root: str = "") -> Model: ...


def plan_serving(
    model: str | OrderedModel | None,
    device: str,
    dtype: str,
    memory: int | None,
    records: Sequence[PeerRecord],
    last_commit: str = "",
    sizing: Sizing = DEFAULT_SIZING,
    peers: PeerSource | None = None,
    states: DType | None = None,
) -> ServingPlan:
    """Resolve the model, runtime and memory budget of a node. This downloads headers but no weights.

    `model=None` selects the swarm's model, or else the embedded one. `memory=None` uses the free memory, less some headroom.
    `last_commit` is the hub commit at which this node last served `model`. `states` is the dtype of the hidden states to
    send; by default it is `dtype`, and for "auto" the swarm's.

    Raises ModelNotFound, UnsupportedModel, InvalidWeights or UsageError.
    """
    held = [ordered_model(model)] if isinstance(model, OrderedModel) else held_models(records)
    wanted = held[0] if held else None
    if isinstance(model, OrderedModel):
        source = peers.find_served(held[0], model.weights_root) if peers else find_wanted(wanted)
    elif peers:
        source = peers.find(model, records, last_commit)
    else:
        source = find_pinned(model, held, last_commit) if model else find_wanted(wanted)
    if wanted and dtype == "auto" and is_same_model(wanted, source.shape):
        states = next((each for each in DType if each.value == wanted.dtype), None)
        dtype = "auto" if states else wanted.dtype
    runtime = runtime_sending(source, device, states, dtype) if states else source.runtime(device, dtype)
    has_snapshots = sizing.options.has_snapshots and has_llama_cpp_1_0(runtime)
    sizing = replace(sizing, options=replace(sizing.options, budget=memory, has_snapshots=has_snapshots))
    return plan_runtime(source, runtime.with_memory(sizing.options), sizing)


def plan_runtime(source: Model, runtime: Runtime, sizing: Sizing) -> ServingPlan:
    """Plan the memory of a runtime that has the options of `sizing`. It may time blank layers on each device."""
    drafts = drafter_size(source, sizing.drafter) if sizing.drafter else NO_DRAFTER
    memory, drafter = sizing.options.budget, drafts.memory
    workload = workload_of(source, sizing, drafts)
    runtime, usable = filling_machine(runtime, workload, time_blank_layers)
    size = runtime.size(workload.context_length, workload.min_sessions)
    whole, bare = range(source.shape.num_layers), runtime.parts().size()
    enough = runtime.size(source.shape.max_positions, sizing.sessions).span_bytes(whole) + drafter
    budget = next(each for each in (memory, usable, enough) if each is not None)
    weights = bare.span_bytes(whole) - bare.buffers
    plan = ServingPlan(source, runtime, size, budget, weight_bytes=weights, sizing=sizing, drafter_bytes=drafter)
    plan = replace(plan, is_drafter_general=drafts.is_general, drafter_family=drafts.family)
    return replace(plan, draft_layers=_draft_layers(runtime, drafts.weights))


def _draft_layers(runtime: Runtime, drafter_weights: int) -> float:
    """Return `PlacementInfo.draft_layers`. The time of one row follows the bytes of weights that it reads."""
    read = runtime.parts().read_bytes
    return math.ceil(4 * drafter_weights / read) / 4 if drafter_weights and runtime.device == "cpu" else 0.0


def workload_of(source: Model, sizing: Sizing, drafts: DrafterSize) -> Workload:
    """Return what a node plans its memory for. `drafts` is the size of the draft model that `sizing` names."""
    most, drafter = source.shape.max_positions, sizing.drafter
    is_named = drafter not in (None, AUTO)
    return Workload(
        context_length=min(most, sizing.least_context),
        sessions=sizing.sessions,
        min_sessions=min(sizing.min_sessions, sizing.sessions),
        max_context=most,
        drafter_bytes=drafts.memory,
        drafter_gives_way=bool(drafter and sizing.options.drafter_loan and can_give_way(drafter)),
        drafter_spares_context=drafts.is_general,
        drafter_may_spill=is_named or sizing.second_model is None,
        is_drafter_named=is_named,
        request_share=sizing.options.request_share,
        has_snapshots=sizing.options.has_snapshots,
        is_context_given=sizing.context_length is not None,
    )
