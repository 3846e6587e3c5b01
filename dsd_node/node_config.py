"""What a node is told when it starts."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from dsd_core.address import Address
from dsd_core.errors import InvalidSpan, UsageError
from dsd_core.membership.recommendation import WITHDRAWN
from dsd_core.membership.record import Role
from dsd_core.model.names import HubName
from dsd_core.wire.records import MAX_MODEL_CHARACTERS
from dsd_node.quotas import PEER_SHARE

LONGEST_KEEP_SECONDS = 1800.0
"""The most seconds that a text is kept for its caller. After as long clients forget what a node said that it keeps."""


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """What a node serves, and where."""

    model: str | None
    """A directory or hub id; None for the model that the swarm serves, or else the embedded one."""
    layers: str | None
    """A:B for the layers [A, B); None for those that fit and that the swarm lacks most."""
    listen: Address
    announce: Address | None = None
    """The address that others dial, where it is not the one listened on."""
    device: str = "auto"
    dtype: str = "auto"
    json: bool = False
    data_dir: Path | None = None
    """Where the node's key is kept; with None it has one for this run alone."""
    insecure_loopback: bool = False
    """Without TLS, for programs of this machine."""
    memory: int | None = None
    """Bytes that weights and sessions may take; None for what is free, with headroom."""
    peer_share: float = PEER_SHARE
    """The most that one peer may hold of the node's memory, sessions and calls."""
    keep_seconds: float = LONGEST_KEEP_SECONDS
    """What was read for a caller stays here for so long after the answer, so that the next question reads only what is new."""
    join: Sequence[str] = ()
    """Addresses or tokens of peers; with none, whom the node knew last, or nobody."""
    private: bool = False
    """In a swarm for holders of its token alone."""
    lan: bool = True
    """To be found on the LAN, and to find others there, unless the node listens on loopback."""
    round_seconds: float = 1.0
    """Of gossip."""
    role: Role = Role.TARGET
    metrics: Address | None = None
    """Where Prometheus may ask, if it may."""
    deterministic: bool = False
    """Compute with batch-invariant kernels. Drafters ignore it, since drafts do not change the text."""
    recommend_drafter: str | None = None
    """The hub model that clients should draft with; None passes on the swarm's recommendation, and "none" withdraws it."""

    def __post_init__(self) -> None:
        if self.recommend_drafter and self.recommend_drafter != WITHDRAWN:
            _require_hub_model(self.recommend_drafter)
        if self.announce and (self.announce.is_unspecified or not self.announce.port):
            raise UsageError(f"nobody can dial {self.announce}; announce the address and port by which others reach this node")


def _require_hub_model(drafter: str) -> None:
    name = HubName.parse(drafter) if len(drafter) <= MAX_MODEL_CHARACTERS else None
    if name is None or "/" not in name.repository_id or name.repository_id.endswith(".gguf"):
        raise UsageError(
            f"clients cannot download the drafter {drafter[:100]!r}; "
            f"recommend a hub model as OWNER/NAME[:QUANTISATION], in at most {MAX_MODEL_CHARACTERS} characters"
        )


def parse_layers(layers: str) -> range:
    """`A:B` as the layers [A, B). Raises InvalidSpan."""
    first, separator, end = layers.partition(":")
    if not separator or not (layers.isascii() and first.isdigit() and end.isdigit()):
        raise InvalidSpan(f"{layers!r} names no layers; write A:B for the layers from A up to, not including, B")
    return range(int(first), int(end))
