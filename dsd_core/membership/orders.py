"""The founder's order, which names its swarm's model, and what each node reports about following it.

    current=A                  every following node serves A
    current=A, proposed=B      they plan a split of B and download it, while A serves
    current=B                  all were ready; they drain and load. After a failure the founder orders A again instead

Every member repeats the latest order in its record, so a node that returns learns it from any peer. The founder of a
public swarm is called its host.
"""

from dataclasses import dataclass, field

from dsd_core.membership.ids import PeerId
from dsd_core.membership.profile import Profile

PUBLIC_PROOF = b"dsd-public-swarm"
"""The text that a host signs in place of a founder's proof, so that no statement for a private swarm counts in a public one."""


@dataclass(frozen=True, slots=True)
class OrderedModel:
    """A model that the founder has resolved. Followers check whatever they find under its name against the hashes."""

    name: str
    """A hub name, or a path on the founder's machine. A long path is cut short."""
    manifest_hash: str
    fingerprint: str = ""
    revision: str = ""
    """The hub commit; "" for local files."""
    dtype: str = "float32"
    weights_root: str = ""
    """The hex SHA-256 of the hash list that verifies weights from peers; "" if the founder shares none."""
    settings: str = ""
    """The model's settings, as in `Holding`."""


@dataclass(frozen=True, slots=True)
class Order:
    """The founder's statement of the swarm's model. One with a higher sequence number supersedes it."""

    founder: PeerId
    proof: bytes = field(repr=False)
    """Shows a holder of the swarm's secret that the secret was derived from the key of `founder`."""
    sequence: int
    current: OrderedModel
    proposed: OrderedModel | None = None
    is_stored_only: bool = False
    """Whether a request has asked for the wanted model. Nodes then load the layers that they have stored, or none."""
    switched_by: str = ""
    """The user who asked for the switch to `current`, for display; "" if the founder was started with that model."""

    @property
    def is_public(self) -> bool:
        """Whether the host of a public swarm has signed it. Any stranger may then be among the nodes."""
        return self.proof == PUBLIC_PROOF

    @property
    def wanted(self) -> OrderedModel:
        """The model that following nodes should have on their disks."""
        return self.proposed or self.current


@dataclass(frozen=True, slots=True)
class SwitchInfo:
    """A following node's answer to an order whose model it does not hold yet."""

    sequence: int = 0
    """The order that this answers; 0 if the node has nothing to do, or has not yet read the model's header."""
    reach: bytes = b""
    """The number of layers that fit in the node's memory, from each layer of that model on."""
    layer_seconds: float = 0.0
    head_seconds: float = 0.0
    span: range = range(0)
    """The layers that the node will load. Until it has chosen, those that it served last time, if any."""
    is_ready: bool = False
    """The weights of `span` are on the node's disk."""
    loaded_bytes: int = 0
    bytes_to_load: int = 0
    error: str = ""
    """Why the node could not get or load the model, in one line."""
    exit_code: int = 0
    """The exit code of that error."""
    profile: Profile | None = None
    """The speed and the context that the spans within `reach` would have."""
