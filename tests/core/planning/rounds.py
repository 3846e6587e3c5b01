"""Feeds `Rebalancer` with records, round by round, to test its rules without nodes.

It is for the cases that tests/simulation cannot stage: spilling, lying peers, and hours of a large swarm.
"""

import math
import random
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import median

from dsd_core.membership.record import BetterSplit
from dsd_core.membership.traffic import MAX_DISTANT_PEERS
from dsd_core.planning.memory.hardware import Hardware
from dsd_core.planning.memory.memory_plan import MemoryPlanner
from dsd_core.planning.memory.model_parts import LayerParts, ModelParts, ModelSize
from dsd_core.planning.memory.tiers import SpanEstimate, profile_of
from dsd_core.planning.memory.workload import Workload
from dsd_core.planning.partition.flow import Connections
from dsd_core.planning.partition.members import SpanHolder
from dsd_core.planning.partition.own_speed import MIN_SAMPLES, OwnSpeed
from dsd_core.planning.partition.rebalancing import Rebalancer
from dsd_core.wire.records import MAX_ROUND_TRIPS
from testbed.placement.best_split import USUAL_ROW_SECONDS, Host, true_seconds

CLAIM_ROUNDS, MAX_CLAIMS = 3, 8
LOAD_ROUNDS = 3
"""The time to drain, to load from the disk and to calibrate."""
MAX_GOSSIP_ROUNDS = 2
SKIPPED_ROUNDS = 19
MIN_CONTEXT, MAX_CONTEXT = 4096, 131_072


@dataclass(frozen=True, slots=True)
class Computer(Host):
    calibration_error: float = 1.0
    is_fixed_to: range | None = None
    """The layers of a node with --layers."""
    layers_per_round: float = 2.0
    """The download rate."""
    fast_memory: float = math.inf
    """The part of `memory` with the speed `speed`. Layers beyond it take `spill_factor` times as long."""
    spill_factor: float = 1.0
    spill_error: float = 1.0
    """The factor by which its plan misses what spilling adds."""
    kv_bytes: float = 0.0
    """The KV cache of one token in one layer, beyond the MIN_CONTEXT tokens that a layer's size includes."""
    load_rounds: float = LOAD_ROUNDS
    """The time that a load takes."""
    takes_head: bool = False
    """If it is alone and too small for the model, it takes the last layers, as a node with a GPU does."""

    def estimate(self, size: ModelSize, span: range) -> SpanEstimate | None:
        nbytes = size.span_bytes(span)
        if nbytes > self.memory or span in size.refused:
            return None
        free = max(0.0, min(self.memory, self.fast_memory) - nbytes)
        context = min(MAX_CONTEXT, MIN_CONTEXT + free / self.kv_bytes / len(span)) if self.kv_bytes else MAX_CONTEXT
        return SpanEstimate(len(span) + self.spill_error * self.spilling(size, span), int(context), nbytes > self.fast_memory)

    def spilling(self, size: ModelSize, span: range) -> float:
        """Return what spilling adds to the time of `span`, in layers."""
        return len(span) * max(0.0, 1 - self.fast_memory / size.span_bytes(span)) * (self.spill_factor - 1)


@dataclass(slots=True)
class SimulatedNode:
    computer: Computer
    rebalancer: Rebalancer
    record: SpanHolder
    elders: frozenset[str]
    published: list[SpanHolder] = field(default_factory=list)
    """The node's record at the end of each round."""
    claims_left: int = MAX_CLAIMS
    busy_until: float = 0.0
    """The round in which the present claim, load or download ends."""
    on_disk: set[int] = field(default_factory=set)
    moves: int = 0
    is_spare: bool = False
    hides_readiness: bool = False
    better_split: BetterSplit | None = None
    quiet_rounds: float = math.inf
    """The time since it last worked for a request."""
    is_obedient: bool = True
    """If false, the node decides nothing, and a test sets its record."""
    load: float = 1.0
    """The factor by which other programs slow it down at present."""
    own_speed: OwnSpeed | None = None
    """The node's timings, if a test lets it time its layers in every round."""
    used_since: float = math.inf
    """When its present span became part of a pipeline."""
    fetched_layers: int = 0
    link_errors: dict[str, float] = field(default_factory=dict)
    """For some peers, the factor by which its last measurement misses the time of a row."""
    measured: object = None
    """The input that its links were last measured from."""


class Home:
    """The nodes of one model. Each sees the others' records one or two rounds late.

    Requests time every pipeline all the time, and yet never delay a move. Unless a test clears `owner_orders`, an owner orders
    each better split as soon as the nodes advertise it.
    """

    def __init__(self, size: ModelSize, seed: int = 0, layer_bytes: float = 0.0, *, is_public: bool = False) -> None:
        """`layer_bytes` is what a layer's download weighs in the decisions, whatever unit `size` has."""
        self.size = size
        self._layer_bytes = layer_bytes
        self._is_public = is_public
        self.owner_orders = True
        self.nodes: dict[str, SimulatedNode] = {}
        self.now = 0
        self.changed_at = 0
        """The last round in which a node claimed, switched or began to serve."""
        self.unserved_rounds = 0
        self._used = self.connections()
        self._delays = random.Random(seed)

    def join(
        self,
        computer: Computer,
        earlier: SimulatedNode | None = None,
        link_errors: dict[str, float] | None = None,
        claim: range | None = None,
    ) -> SimulatedNode:
        """Start a node. `earlier` is the same machine before a restart, which has left its disk and its last span."""
        last = earlier.record.span if earlier else None
        speed = computer.speed.scaled(computer.estimate_error)
        reach = b"" if computer.is_fixed_to else reach_of(self.size, computer.memory)
        rebalancer = Rebalancer(computer.name, planner_of(self.size, computer.memory), last, is_public=self._is_public)
        record = SpanHolder(computer.name, range(0), speed, reach, is_serving=False)
        record = replace(record, usual_row_seconds=USUAL_ROW_SECONDS, has_user=computer.has_user)
        if reach:
            profile = profile_of(partial(computer.estimate, self.size), reach)
            record = replace(record, profile=profile, gpu=computer.gpu, is_estimated=True, layer_bytes=self._layer_bytes)
        node = self.nodes[computer.name] = SimulatedNode(computer, rebalancer, record, frozenset(self.nodes))
        node.link_errors = link_errors or {}
        if any(other.computer.place != computer.place for other in self.nodes.values()):
            self._measure_links(node)  # A node does so before its first claim if it has distant peers.
        node.record = replace(node.record, span=claim or computer.is_fixed_to or self._first_span(node))
        node.busy_until, self.changed_at = self.now + CLAIM_ROUNDS, self.now
        if earlier:
            node.on_disk = earlier.on_disk
        return node

    def place(self, computer: Computer, span: range) -> SimulatedNode:
        """Add a node that has served `span` for long."""
        node = self.join(computer, claim=span)
        node.record = replace(node.record, is_serving=True, is_estimated=False)
        node.claims_left, node.on_disk, node.published = 0, set(span), [node.record]
        return node

    def leave(self, name: str) -> SimulatedNode:
        return self.nodes.pop(name)

    def run(self, rounds: int) -> None:
        for _ in range(rounds):
            self.now += 1
            for node in self.nodes.values():
                if node.is_obedient:
                    self._advance(node)
            for node in self.nodes.values():
                node.published = [*node.published[-MAX_GOSSIP_ROUNDS:], node.record]
            self._used = self.connections()
            self.unserved_rounds += not self._used.has_pipeline

    def run_quickly(self, rounds: int) -> None:
        """Run, but skip SKIPPED_ROUNDS whenever all nodes have seen the latest records. Timers may fire that late."""
        until = self.now + rounds
        while self.now < until:
            self.run(1)
            if all(_is_known(node) for node in self.nodes.values()):
                self.now = min(until, self.now + SKIPPED_ROUNDS)

    def connections(self) -> Connections:
        return Connections(len(self.size.layers), (node.record.span for node in self.nodes.values() if node.record.is_serving))

    @property
    def spans(self) -> dict[str, range]:
        return {name: node.record.span for name, node in self.nodes.items()}

    def pipelines(self) -> list[dict[str, range]]:
        """Return every complete pipeline of serving nodes."""
        serving = {name: node.record.span for name, node in self.nodes.items() if node.record.is_serving}
        complete: list[dict[str, range]] = []
        unfinished: list[tuple[dict[str, range], int]] = [({}, 0)]
        while unfinished:
            stages, boundary = unfinished.pop()
            if boundary == len(self.size.layers):
                complete.append(stages)
            unfinished += [(stages | {name: span}, span.stop) for name, span in serving.items() if span.start == boundary]
        return complete

    def seconds_per_token(self) -> float:
        """Return the true time per token of the fastest pipeline, which is the one that clients choose."""
        computers = {name: node.computer for name, node in self.nodes.items()}
        return min((true_seconds(computers, stages) for stages in self.pipelines()), default=math.inf)

    def _first_span(self, node: SimulatedNode) -> range:
        return node.rebalancer.first_span(self._view(node), node.elders, node.computer.takes_head)

    def _measure_links(self, node: SimulatedNode) -> None:
        computer, others = node.computer, [other.computer for other in self.nodes.values() if other is not node]
        if node.measured == (inputs := (computer, others, dict(node.link_errors))):
            return
        node.measured, nearest = inputs, sorted(others, key=computer.round_trip)[:MAX_ROUND_TRIPS]
        node.record = replace(node.record, round_trips={other.name: computer.round_trip(other) for other in nearest})
        distant = [other.name for other in nearest if other.place != computer.place][:MAX_DISTANT_PEERS]
        if distant:
            rows = {name: computer.row_seconds * node.link_errors.get(name, 1.0) for name in distant}
            node.record = replace(node.record, row_seconds=rows, usual_row_seconds=median(rows.values()))

    def _advance(self, node: SimulatedNode) -> None:
        computer, is_done = node.computer, self.now >= node.busy_until
        self._measure_links(node)
        if node.claims_left:
            if is_done:
                self._revise_claim(node)
            return
        if is_done and not node.record.is_serving:
            _store(node, node.record.span)
            node.used_since = math.inf
            speed = computer.speed.scaled(computer.calibration_error)
            node.record = replace(node.record, speed=speed, is_serving=True, next_span=None, is_ready=False)
            node.record = replace(node.record, is_estimated=node.record.profile is not None)
            self.changed_at = self.now
        elif is_done and node.record.next_span:
            _store(node, node.record.next_span)
            node.record = replace(node.record, is_ready=not node.hides_readiness)
        if node.record.is_serving and node.record.span in self._used:
            self._time_requests(node)
        if not (computer.is_fixed_to or node.record.is_leaving):
            self._rebalance(node)

    def _time_requests(self, node: SimulatedNode) -> None:
        node.used_since, span = min(node.used_since, self.now), node.record.span
        if own := node.own_speed:
            seconds = node.computer.speed.seconds(span, len(self.size.layers))
            seconds += node.computer.speed.layer_seconds * node.computer.spilling(self.size, span)
            own.observe(span, seconds * node.load)
            node.record = replace(node.record, speed=own.speed, profile=own.profile or node.record.profile)
        if node.record.is_estimated and self.now - node.used_since >= MIN_SAMPLES:
            node.record = replace(node.record, is_estimated=False)

    def _revise_claim(self, node: SimulatedNode) -> None:
        span = node.computer.is_fixed_to or self._first_span(node)
        node.claims_left = 0 if span == node.record.span else node.claims_left - 1
        node.record = replace(node.record, span=span)
        loading = _download_rounds(node, span) + node.computer.load_rounds
        node.busy_until = self.now + (CLAIM_ROUNDS if node.claims_left else loading)

    def _rebalance(self, node: SimulatedNode) -> None:
        decision = node.rebalancer.step(self._view(node), self.now, quiet=node.quiet_rounds, is_ordered=self.owner_orders)
        wanted, node.is_spare = decision.next_span, decision.is_spare
        node.hides_readiness = decision.hides_readiness
        node.better_split = decision.better_split
        node.record = replace(node.record, awaits_order=decision.better_split is not None)
        if decision.switch and wanted:
            is_ready = node.record.is_ready and node.record.next_span == wanted
            node.record = replace(node.record, span=wanted, is_serving=False, next_span=wanted, is_ready=is_ready)
            node.busy_until = self.now + _download_rounds(node, wanted) + node.computer.load_rounds
            node.moves, self.changed_at = node.moves + 1, self.now
        elif node.record.is_serving and wanted != node.record.next_span:
            node.record = replace(node.record, next_span=wanted, is_ready=False)
            node.busy_until = self.now + _download_rounds(node, wanted or range(0))

    def _view(self, node: SimulatedNode) -> list[SpanHolder]:
        others = (other.published for other in self.nodes.values() if other is not node and other.published)
        seen = [records[-self._delays.randint(1, MAX_GOSSIP_ROUNDS) :][0] for records in others]
        return sorted([node.record, *seen], key=lambda member: member.peer)


def planner_of(size: ModelSize, memory: int) -> MemoryPlanner:
    """Return the planner of one device with `memory` bytes, for a model whose layers include their KV cache."""
    parts = ModelParts(tuple(map(LayerParts, size.layers)), size.ends, common_bytes=size.buffers, refused=size.refused)
    return MemoryPlanner(parts, Hardware(memory, counts_transients=False), Workload(MIN_CONTEXT, 1, 1, MAX_CONTEXT))


def reach_of(size: ModelSize, memory: int) -> bytes:
    """Return, for each layer, the length of the longest span from it on that can be served with this memory."""
    planner = planner_of(size, memory)
    return bytes(len(planner.widest(start)) for start in range(len(size.layers)))


def _is_known(node: SimulatedNode) -> bool:
    """Return whether all peers have seen the node's latest record."""
    oldest = node.published[0]
    return oldest == node.record and oldest.awaits_order == node.record.awaits_order


def _store(node: SimulatedNode, span: range) -> None:
    node.fetched_layers += len(set(span) - node.on_disk)
    node.on_disk |= set(span)


def _download_rounds(node: SimulatedNode, span: range) -> float:
    return len(set(span) - node.on_disk) / node.computer.layers_per_round
