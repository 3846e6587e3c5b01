"""The assumptions: where volunteers and clients live, what they own, and what a round through them truly takes."""

import cmath
import math
import random
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import pairwise

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from benchmarks.public_swarm.sized_model import MB, SizedModel
from dsd_core.activations.choice import link_row_bytes
from dsd_core.address import Address
from dsd_core.membership.ids import PeerId, handle_of
from dsd_core.membership.profile import Profile
from dsd_core.membership.record import Capacity, MachineInfo, PeerRecord, PlacementInfo, Reachability, Role, State
from dsd_core.membership.traffic import MAX_DISTANT_PEERS, Traffic
from dsd_core.network.identity import Identity
from dsd_core.planning.memory.hardware import Hardware
from dsd_core.planning.memory.memory_plan import MemoryPlanner
from dsd_core.planning.memory.tiers import SpanEstimate, profile_of
from dsd_core.planning.memory.workload import Workload
from dsd_core.planning.partition.members import Speed
from dsd_core.planning.routes.routing import ROWS_PER_ROUND
from dsd_core.planning.routes.ways import TYPICAL_FRAME_TOKENS
from dsd_core.release import PROTOCOL_VERSION
from dsd_core.wire.records import MAX_ROUND_TRIPS
from testbed.large_swarm import HOLDING
from testbed.placement.clubs import CARDS, HEAD_MB, LAYER_MB, SIZE

LAYERS, CONTEXT_TOKENS = len(SIZE.layers), 4096
MODEL = SizedModel(
    "sim/sized",
    num_layers=LAYERS,
    layer_bytes=MB * SIZE.layers[0],
    token_bytes=8200,
    end_bytes=MB * HEAD_MB,
    max_positions=HOLDING.max_positions,
    size=SIZE,
)
CONTINENTS, CONTINENT_RADIUS = {0j: 2, 0.095 + 0j: 2, -0.058 + 0.127j: 1}, 0.012
"""The centre and the weight of each continent. A distance is a round trip in seconds."""
OCEAN_SECONDS = 0.08
"""A longer round trip counts as far."""
ACCESS_SECONDS, DETOUR = (0.005, 0.008), 0.1
"""The delay of a home's own link, and the share by which the path between two homes deviates from the map."""
UPLINK_MBITS, RELAY_MBITS = (10, 20, 20, 40, 40, 100, 300), 20
REACHABILITY = {Reachability.DIRECT: 1, Reachability.MAPPED: 2, Reachability.RELAYED: 7}
SYMMETRIC_SHARE = 0.15
"""The share of the relayed machines whose NAT allows no hole punching."""
CPU_SHARE, CPU = 0.1, (24, 50)
"""The share of machines without a GPU, and their memory in GiB and bandwidth in GB/s."""
ROW_SHARE, PREFILL_ROW_SECONDS = 0.045, 0.0008
"""The time that each further row adds to a pass, and that of a prompt's row in a stage."""


@dataclass(eq=False)
class Machine:
    """The truth about a volunteer or a client."""

    number: int
    identity: Identity
    place: complex
    access_seconds: float
    uplink_mbits: float
    reachability: Reachability
    is_symmetric: bool
    gpu: str
    gib: int
    speed: Speed
    detour: float = DETOUR
    span: range = range(0)
    relays: list["Machine"] = field(default_factory=list)

    @property
    def peer(self) -> PeerId:
        return self.identity.peer_id

    @property
    def address(self) -> Address:
        return Address(f"node{abs(self.number)}.example.org", 4100)

    @property
    def is_relayed(self) -> bool:
        return self.reachability is Reachability.RELAYED

    def pass_seconds(self, rows: int) -> float:
        return self.speed.seconds(self.span, LAYERS) * (1 + ROW_SHARE * (rows - 1))


def draw_machine(seed: int, number: int) -> Machine:
    """Return a machine that depends only on its arguments. Number 0 is the founder, which has an open port."""
    draw = random.Random(f"{seed} {number}")
    identity = Identity(Ed25519PrivateKey.from_private_bytes(draw.randbytes(32)))
    [centre] = draw.choices(list(CONTINENTS), list(CONTINENTS.values()))
    place = centre + cmath.rect(CONTINENT_RADIUS * math.sqrt(draw.random()), draw.uniform(0, math.tau))
    access_seconds, uplink = draw.uniform(*ACCESS_SECONDS), draw.choice(UPLINK_MBITS)
    [reachability] = draw.choices(list(REACHABILITY), list(REACHABILITY.values())) if number else [Reachability.DIRECT]
    is_symmetric = reachability is Reachability.RELAYED and draw.random() < SYMMETRIC_SHARE
    gpu = "" if draw.random() < CPU_SHARE else draw.choice(sorted(CARDS))
    gib, bandwidth = CARDS.get(gpu, CPU)
    speed = Speed(LAYER_MB / 1000 / bandwidth, HEAD_MB / 1000 / bandwidth)
    return Machine(number, identity, place, access_seconds, uplink, reachability, is_symmetric, gpu, gib, speed)


def draw_clients(seed: int, count: int) -> list[Machine]:
    return [draw_machine(seed, -1 - number) for number in range(count)]


# -- links -------------------------------------------------------------------------------------------------------------


def direct_seconds(one: Machine, other: Machine) -> float:
    """Return the round trip without a relay."""
    deviation = hash((one.number * other.number, one.number + other.number)) % 997 / 997 * 2 - 1
    return one.access_seconds + other.access_seconds + (1 + one.detour * deviation) * abs(one.place - other.place)


def unpunched_seconds(caller: Machine, node: Machine) -> float:
    """Return the round trip that gossip measures, and that a first call has."""
    relayed = (direct_seconds(caller, relay) + direct_seconds(relay, node) for relay in node.relays)
    return min(relayed, default=direct_seconds(caller, node))


def punched_seconds(caller: Machine, node: Machine) -> float:
    """Return the round trip once a hole has been punched, if the two NATs allow one."""
    return unpunched_seconds(caller, node) if _stays_relayed(caller, node) else direct_seconds(caller, node)


def _stays_relayed(caller: Machine, node: Machine) -> bool:
    return node.is_relayed and (caller.is_symmetric or node.is_symmetric)


@cache
def _row_seconds(mbits: float) -> float:
    if mbits == math.inf:
        return 0.0
    rate = mbits * 1e6 / 8
    return link_row_bytes(HOLDING.hidden_size, "Q4_K_M", rate, 0.02, PREFILL_ROW_SECONDS, 4) / rate


def _hop_seconds(sender: Machine, receiver: Machine) -> float:
    mbits = min(sender.uplink_mbits, RELAY_MBITS) if _stays_relayed(sender, receiver) else sender.uplink_mbits
    return punched_seconds(sender, receiver) / 2 + ROWS_PER_ROUND * _row_seconds(mbits)


# -- routes ------------------------------------------------------------------------------------------------------------


def round_seconds(client: Machine, route: Sequence[Machine], rows: int = TYPICAL_FRAME_TOKENS) -> float:
    """Price a round as routing does, but by the true links and speeds."""
    ends = (punched_seconds(client, route[0]) + punched_seconds(client, route[-1])) / 2
    return ends + sum(_hop_seconds(*hop) for hop in pairwise(route)) + sum(stage.pass_seconds(rows) for stage in route)


def best_route(client: Machine, nodes: Iterable[Machine]) -> tuple[Machine, ...]:
    """Return the route with the shortest round, for a client that knows every node and every link."""
    ending = defaultdict[int, list[tuple[float, tuple[Machine, ...]]]](list)
    for node in sorted(nodes, key=lambda each: each.span.start):
        arrivals = [(seconds + _hop_seconds(route[-1], node), route) for seconds, route in ending[node.span.start]]
        if node.span.start == 0:
            arrivals = [(punched_seconds(client, node) / 2, ())]
        if arrivals:
            seconds, route = min(arrivals, key=lambda arrival: arrival[0])
            ending[node.span.stop].append((seconds + node.pass_seconds(TYPICAL_FRAME_TOKENS), (*route, node)))
    return min((route for _, route in ending[LAYERS]), key=lambda route: round_seconds(client, route))


# -- records -----------------------------------------------------------------------------------------------------------


@cache
def memory_plan(gib: int) -> tuple[MemoryPlanner, bytes, Profile]:
    """Return the real memory planner of such a machine, with the reach and the profile that it advertises."""
    hardware = Hardware((gib - 1) << 30, counts_transients=False)
    planner = MemoryPlanner(MODEL.parts, hardware, Workload(CONTEXT_TOKENS, 4, 1, HOLDING.max_positions))

    def estimate(span: range) -> SpanEstimate | None:
        layout = planner.layout(span)
        return SpanEstimate(layout.relative_time, planner.context_tokens(layout)) if layout else None

    reach = bytes(len(planner.widest(start)) for start in range(LAYERS))
    return planner, reach, profile_of(estimate, reach)


def record_of(node: Machine, members: Iterable[Machine]) -> PeerRecord:
    """Return the record of a node that has gossiped with all `members`. Without a span, it is still joining."""
    measured = sorted((unpunched_seconds(node, other), handle_of(other.peer)) for other in members if other is not node)
    round_trips = {handle: seconds for seconds, handle in measured[:MAX_ROUND_TRIPS]}
    row_seconds, (_, reach, profile) = _row_seconds(node.uplink_mbits), memory_plan(node.gib)
    traffic = Traffic(dict.fromkeys(list(round_trips)[:MAX_DISTANT_PEERS], row_seconds), row_seconds or 1e-6)
    single = node.pass_seconds(1)
    placement = PlacementInfo(
        node.speed.layer_seconds,
        node.speed.head_seconds,
        reach,
        model_bytes=LAYERS * MODEL.layer_bytes,
        profile=profile,
        is_estimated=not node.span,
        traffic=traffic,
    )
    return PeerRecord(
        *(node.peer, b"", 1, 86_400, PROTOCOL_VERSION, (node.address,), Role.TARGET),
        state=State.SERVING if node.span else State.JOINING,
        holding=replace(HOLDING, span=node.span),
        capacity=Capacity(CONTEXT_TOKENS, CONTEXT_TOKENS, (1 - ROW_SHARE) * single, ROW_SHARE * single),
        round_trips=round_trips,
        reachability=node.reachability,
        relays=tuple(relay.address for relay in node.relays),
        relay_round_trip=min((direct_seconds(node, relay) for relay in node.relays), default=0.0),
        machine=MachineInfo("a-desktop", node.gpu, node.gib << 30),
        placement=placement,
    )
