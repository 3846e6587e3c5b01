"""The signed record in which a peer advertises its addresses, layers and capacity."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, StrEnum
from typing import Protocol

from dsd_core.address import Address
from dsd_core.membership.ids import Handle, PeerId, handle_of
from dsd_core.membership.links import Adapter
from dsd_core.membership.nat_report import NatReport
from dsd_core.membership.orders import SwitchInfo
from dsd_core.membership.profile import Profile
from dsd_core.membership.resources import Resources
from dsd_core.membership.traffic import Traffic
from dsd_core.release import PROTOCOL_VERSION

REQUEST_SHARE = 7 / 8
"""The share of a node's KV cells that one request may use in a public swarm, where a stranger could otherwise lock all others
out."""
PAUSE_REASONS = ("paused", "hours", "battery", "traffic")
"""The problems of a peer that yields to its owner, as values of `dsd_core.waiting.Reason`."""


class Role(Enum):
    """The role of a peer's model in speculative decoding."""

    TARGET = "target"
    DRAFTER = "drafter"
    RELAY = "relay"
    """The peer has no model, is paused, or is incompatible. It only bootstraps and relays."""


class Reachability(StrEnum):
    """How peers outside its own network reach a peer."""

    UNKNOWN = ""
    """The record states none that this release knows."""
    UNTESTED = "untested"
    DIRECT = "direct"
    MAPPED = "mapped"
    """The peer is reached through a port that its router opened on request."""
    RELAYED = "relayed"
    UNREACHABLE = "unreachable"


NOT_DIALLABLE = (Reachability.RELAYED, Reachability.UNREACHABLE)
"""The states in which a peer's own addresses work only within its LAN."""


class State(Enum):
    """A peer's lifecycle state, which determines whether it accepts sessions."""

    JOINING = "joining"
    """The peer is loading. It already advertises its layers, so that other nodes can choose different ones."""
    SERVING = "serving"
    DRAINING = "draining"
    """The peer no longer accepts new sessions."""


class ModelIdentity(Protocol):
    """The two hashes by which peers compare models."""

    @property
    def manifest_hash(self) -> str: ...

    @property
    def fingerprint(self) -> str: ...


def is_same_model(one: ModelIdentity, other: ModelIdentity) -> bool:
    """Compare the manifest hashes, and the fingerprints if both sides have one."""
    is_fine_tune = one.fingerprint and other.fingerprint and one.fingerprint != other.fingerprint
    return one.manifest_hash == other.manifest_hash and not is_fine_tune


@dataclass(frozen=True, slots=True)
class Holding:
    """The part of a model that a peer holds."""

    model: str
    """The operator's name for the model. Peers compare models by hash, not by name."""
    manifest_hash: str
    """Hex SHA-256 over configuration and tensors."""
    dtype: str
    """The PyTorch name of the dtype, such as "float32"."""
    span: range
    num_layers: int
    hidden_size: int
    vocab_size: int
    max_positions: int
    """The model's maximum context length, in tokens."""
    fingerprint: str = ""
    """Hex SHA-256 over samples of every kind of tensor; "" if unknown."""
    revision: str = ""
    """The hub commit that the model was loaded from; "" for local files."""
    drafter: str = ""
    """The hub model that the peer recommends as a drafter, if any."""
    drafter_is_inherited: bool = False
    """The recommendation was taken from other peers."""
    activations: str = ""
    """The activation format, such as "rot8"; "" until the peer knows its swarm's."""
    settings: str = ""
    """The model's settings as they follow its name, such as "+yarn=4" (`dsd_core/model_settings.py`)."""


NO_HOLDING = Holding("", "", "float32", range(0), 0, 0, 0, 0)
"""The holding of a peer without a model."""


@dataclass(frozen=True, slots=True)
class Capacity:
    """A peer's KV capacity in tokens, and its speed. A frame of n tokens takes `frame_seconds + n * node_seconds`."""

    free_positions: int
    total_positions: int
    frame_seconds: float = 0.0
    """The fixed compute time per frame. Like `node_seconds`, it is 0 until measured."""
    node_seconds: float = 0.0
    context_tokens: int = 0
    """The most tokens that one request may use; 0 until the peer has loaded its layers."""


@dataclass(frozen=True, slots=True)
class MachineInfo:
    """A peer's description of its machine and of what it is doing."""

    name: str = ""
    """The machine's name, for display only; "" if it publishes none."""
    gpu: str = ""
    """The GPUs that the peer computes on; "" on a CPU."""
    memory_bytes: int = 0
    """The memory budget for weights and KV cache; 0 if unknown."""
    loaded_bytes: int = 0
    bytes_to_load: int = 0
    """The size of the download or load that is under way; 0 if there is none."""
    problem: str = ""
    """A code for what keeps the peer from being useful, such as "copied_key"."""
    layout: str = ""
    """Which parts of the peer's span lie in which memory, in one line for display."""
    served_requests: int = 0
    computed_tokens: int = 0
    """The sessions that the peer has opened in all its runs, and the rows that it has computed, drafts included."""
    second_model: str = ""
    """The name of the model that a second node is to keep loaded on this machine."""
    voucher: bytes = field(default=b"", repr=False)
    """The proof that only such a second node has. `network.access.voucher.first_node_of` verifies it."""
    resources: Resources | None = None
    """The memory and speeds that the peer has for another model; None in a public swarm, and on PyTorch."""
    link_problem: str = ""
    """Why the peer's worker has no link to a neighbour's, and the remedy, in one line for display."""
    served_seconds: int = 0
    sent_bytes: int = 0
    """The rest of the peer's `Totals`. While it is idle, they are up to an hour old."""

    @property
    def loaded_share(self) -> float:
        return self.loaded_bytes / self.bytes_to_load if self.bytes_to_load else 0.0


@dataclass(frozen=True, slots=True)
class BetterSplit:
    """The gain of a split that waits for an owner's order, because the move to it would pause the model."""

    speedup: float = 1.0
    """The present time per token, divided by that of the split."""
    context: int = 0
    """The split's context in tokens; 0 unless it is longer than the present one."""


@dataclass(frozen=True, slots=True)
class PlacementInfo:
    """The figures from which peers plan a split of the model with a node."""

    layer_seconds: float = 0.0
    """The compute time of one layer for one token; 0 if unknown."""
    head_seconds: float = 0.0
    """The compute time of the LM head for one token."""
    reach: bytes = b""
    """The number of layers that fit in the node's memory, from each layer on; empty if the node keeps its span."""
    next_span: range | None = None
    """The span that the node proposes to move to."""
    is_ready: bool = False
    """The weights of `next_span` are on the node's disk."""
    is_spare: bool = False
    """The fastest pipeline does not need the node."""
    layer_bytes: int = 0
    """The memory that the model's largest layer needs, with its KV cache."""
    end_bytes: int = 0
    """The most memory that a span needs besides its layers: buffers, and the embedding or the LM head."""
    model_bytes: int = 0
    """The size of the whole model's weights."""
    is_leaving: bool = False
    """The node is about to stop, and serves only until others have taken over its layers."""
    profile: Profile | None = None
    """The speed and the context that the spans within `reach` would have; never None unless `reach` is empty."""
    traffic: Traffic | None = None
    """The costs of the node's links and its prefix cache; None until it has reported them."""
    is_estimated: bool = False
    """Too few requests have been timed on the node's span, so its speed may be far off."""
    draft_layers: float = 0.0
    """The time of a step of its gateway's draft model, in multiples of `layer_seconds`; 0 without one, and on a GPU."""
    has_drafter: bool = False
    """The node plans its memory for a draft model, on any device."""
    drafts_ahead: bool = False
    """Whether the node would have memory for a draft model of its own beside the whole model."""
    better_split: BetterSplit | None = None
    """The gain of a move to other layers that waits for an owner's order, if there is one."""
    orders_rebalance: bool = False
    """The node's owner has given that order."""


@dataclass(frozen=True, slots=True)
class SharingInfo:
    """Whether a peer serves weights to its peers."""

    is_on: bool = False
    is_hashing: bool = False
    root: str = ""
    """The hex SHA-256 of the hash list of the peer's model; "" if it has none."""
    drafter: str = ""
    """The draft model that the peer fetches for its gateway; "" if there is none."""
    drafter_root: str = ""
    """The hex SHA-256 of the hash list of `drafter`; "" if the peer has none."""
    hashed_percent: int = 0
    """The progress while `is_hashing`."""


@dataclass(frozen=True, slots=True)
class PeerRecord:
    """A peer's advertisement of itself. A record with a higher sequence number supersedes earlier ones."""

    peer: PeerId
    swarm: bytes
    """The id of the peer's swarm, or b"" for the public swarm."""
    sequence: int
    ttl_seconds: int
    """The record's lifetime, measured from its arrival on the receiver's clock."""
    protocol: int
    addresses: tuple[Address, ...]
    """The peer's addresses, in order of preference."""
    role: Role
    state: State
    holding: Holding
    capacity: Capacity
    round_trips: Mapping[Handle, float] = field(default_factory=dict)
    """The measured round-trip times to other peers, in seconds."""
    reachability: Reachability = Reachability.UNKNOWN
    relays: tuple[Address, ...] = ()
    """The relays that forward connections to the peer, in order of preference."""
    relay_round_trip: float = 0.0
    """The round-trip time between the peer and its first relay, in seconds."""
    machine: MachineInfo = MachineInfo()
    placement: PlacementInfo = PlacementInfo()
    sharing: SharingInfo = SharingInfo()
    order: bytes = field(default=b"", repr=False)
    """The founder's signed order as the peer passes it on. `network.founder.latest_order` verifies it."""
    switch: SwitchInfo | None = None
    """The peer's progress with the founder's latest order; None unless it follows orders."""
    adapters: tuple[Adapter, ...] = ()
    """The peer's interfaces on local networks, which may be faster than the way to its `addresses`."""
    nat: NatReport = field(default_factory=NatReport)
    credential: bytes = field(default=b"", repr=False)
    """Shows under whose invitation the peer runs. `network.access.control.AccessControl` verifies it."""
    code_signature: bytes = field(default=b"", repr=False)
    """Shows instead that the peer has its private swarm's shared code."""
    release: str = ""
    """The release of DSD that the peer names; "" if its record had no space for it."""
    unused_holding: Holding = NO_HOLDING
    """The layers that an incompatible peer would serve after an upgrade."""

    @property
    def handle(self) -> Handle:
        return handle_of(self.peer)

    @property
    def is_active_target(self) -> bool:
        """Whether the peer serves layers of a target model, or is about to. A draining peer does not count."""
        return self.role is Role.TARGET and self.state is not State.DRAINING

    @property
    def is_second(self) -> bool:
        """Whether the peer is a machine's second node, whose model is never the swarm's own. No stranger can claim that."""
        return bool(self.swarm and self.machine.voucher)

    @property
    def second_model(self) -> str:
        """The name of the model of this machine's second node, or "". It too counts only in a private swarm."""
        return self.machine.second_model if self.swarm else ""

    @property
    def is_incompatible(self) -> bool:
        """Whether the peer speaks another protocol. It stays a member, with the role of a relay, so that it can be named."""
        return self.protocol != PROTOCOL_VERSION

    @property
    def is_paused(self) -> bool:
        """Whether its owner or their limits keep the peer from serving. Once it has drained, it has the role of a relay."""
        return self.machine.problem in PAUSE_REASONS


@dataclass(frozen=True, slots=True)
class SignedRecord:
    """A peer record with its signature and the exact signed bytes, which are forwarded unchanged."""

    record: PeerRecord
    content: bytes = field(repr=False)
    signature: bytes = field(repr=False)
