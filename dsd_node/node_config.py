"""The startup configuration of a node."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from dsd_core.address import Address
from dsd_core.errors import InvalidSpan, UsageError
from dsd_core.membership.recommendation import WITHDRAWN
from dsd_core.membership.record import REQUEST_SHARE, Role
from dsd_core.wire.records import MAX_MODEL_CHARACTERS
from dsd_engine.weights.hub.names import HubName
from dsd_node.limits.hours import Hours
from dsd_node.limits.quotas import PEER_SHARE
from dsd_node.relay.limits import RelayConfig
from dsd_node.sizing import DEFAULT_SIZING, Sizing

MAX_PREFIX_CACHE_SECONDS = 1800.0
"""The maximum lifetime of a cached prefix, in seconds. Clients forget a node's cached prefixes after the same time."""
MIN_UPLOAD_MEGABITS = 0.1
"""The lowest upload limit. Below it, a peer's smallest requests would miss their deadline."""


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """The settings of a node: its model and layers, network addresses and resource limits."""

    model: str | None
    """A directory or hub id; None for the model that the swarm serves, or else the embedded one."""
    layers: str | None
    """A:B for the layers [A, B); None for those that fit and that the swarm lacks most."""
    listen: Address
    announce: Address | None = None
    """The address advertised to peers, if it differs from `listen`."""
    device: str = "auto"
    dtype: str = "auto"
    json: bool = False
    data_dir: Path | None = None
    """The directory for the node's key and known peers; None uses a temporary identity."""
    insecure_loopback: bool = False
    """Whether to disable TLS, which is allowed only on a loopback address."""
    memory: int | None = None
    """The memory budget for weights and KV cache, in bytes; None uses the free memory, less some headroom."""
    peer_share: float = PEER_SHARE
    """One peer's quota, as a fraction of the node's KV cache, sessions and concurrent RPCs."""
    keep_seconds: float = MAX_PREFIX_CACHE_SECONDS
    """The prefix cache lifetime in seconds, counted from a session's last frame; 0 disables prefix caching."""
    join: Sequence[str] = ()
    """Addresses or join tokens of seed peers. If it is empty, the peers saved by the last run are used."""
    private: bool = False
    """Whether the swarm admits only holders of its join token."""
    lan: bool = True
    """Whether to use mDNS discovery on the LAN. It is always off for a node that listens on loopback."""
    round_seconds: float = 1.0
    """The duration of a gossip round, in seconds."""
    role: Role = Role.TARGET
    metrics: Address | None = None
    """The address of the Prometheus endpoint; None disables it."""
    deterministic: bool = False
    """Compute with batch-invariant kernels. Drafters ignore it, since drafts do not change the text."""
    recommend_drafter: str | None = None
    """The hub model that clients should draft with; None passes on the swarm's recommendation, and "none" withdraws it."""
    relay: RelayConfig = field(default_factory=RelayConfig)
    draft_head: str = "auto"
    """The last stage's draft head: a GGUF file or hub name, "auto" for the model's own MTP layer if it has one, or "off"."""
    sizing: Sizing = DEFAULT_SIZING
    activations: str | None = None
    """The format of hidden states between stages, such as "auto", "fp32" or "rot8". None adopts the swarm's."""
    port_mapping: bool = False
    """Whether a node that peers cannot dial may ask its router for a port. The command line enables it by default."""
    name: str | None = None
    """The machine's name for its peers. None publishes the host name in a private swarm, and no name in a public one."""
    wait: bool = False
    """Whether to retry while an address, the seeds or the hub are not up yet, instead of exiting."""
    share_weights: bool | None = None
    """Whether to offer the model's weights to peers, and to ask them before the hub. None does so in a private swarm."""
    follow: bool | None = None
    """Whether a public swarm's host may change this node's model. None does so unless the node is older than that default."""
    upload_megabits: float | None = None
    """The cap on weights sent to all peers together, in Mbit/s."""
    prefix_cache_disk_bytes: int = 0
    """The disk budget of cached prefixes; 0 keeps them only in memory."""
    idle_unload_seconds: float | None = None
    """The time without a request after which the span is unloaded until the next one; None keeps it loaded."""
    hours: Hours | None = None
    """The times of day at which the node serves; None for all."""
    serve_on_battery: bool = False
    """Whether a public swarm's volunteer also serves on battery. Any other node always does."""
    traffic_limit_bytes: int = 0
    """The cap on what the node sends and receives in a calendar month; 0 for none."""
    pause_dir: Path | None = None
    """The directory of the `dsd up` that runs this node."""
    beside: Path | None = None
    """The data directory of the machine's first node, if this is its second."""
    new_options: Sequence[str] = field(default=(), compare=False)
    """The just typed options among "layers" and "draft-head". If they do not suit the model, they are refused."""

    @property
    def has_launcher(self) -> bool:
        """Whether `dsd up` runs this node, and saves its options."""
        return bool(self.pause_dir or self.beside)

    @property
    def control_dir(self) -> Path | None:
        """The directory in which `dsd pause` puts its marker files. Without TLS, nothing checks that it is private."""
        return self.pause_dir or (None if self.beside or self.insecure_loopback else self.data_dir)

    @property
    def discovers_on_lan(self) -> bool:
        return self.lan and not self.listen.is_loopback

    def for_swarm(self, *, is_private: bool) -> "NodeConfig":
        """Return the settings in a swarm. mDNS would join a public node to strangers, who could then read its prompts."""
        return replace(self, lan=self.lan and is_private)

    def for_planning(self, *, is_private: bool) -> "NodeConfig":
        """Return the settings to plan with. The planner must not quantise a KV cache where others compare the logits."""
        options = self.sizing.options
        may_quantise = options.may_quantise_kv and is_private and self.role is Role.TARGET and not self.deterministic
        options = replace(options, may_quantise_kv=may_quantise, has_snapshots=not self.deterministic)
        options = replace(options, request_share=1.0 if is_private else REQUEST_SHARE)
        return replace(self, sizing=replace(self.sizing, options=options))

    def __post_init__(self) -> None:
        if self.recommend_drafter and self.recommend_drafter != WITHDRAWN:
            _require_hub_model(self.recommend_drafter)
        if self.upload_megabits is not None and not self.upload_megabits >= MIN_UPLOAD_MEGABITS:
            raise UsageError(f"--upload-limit is at least {MIN_UPLOAD_MEGABITS} Mbit/s", "for none, use --no-share-weights")
        if self.idle_unload_seconds is not None and not (self.idle_unload_seconds > 0 and self.role is Role.TARGET):
            raise UsageError("--idle-unload takes a positive number of minutes, and does not work with --role drafter")
        if self.announce and (self.announce.is_unspecified or not self.announce.port):
            raise UsageError(
                f"nobody can dial {self.announce}", "announce the address and port by which others reach this node"
            )


def _require_hub_model(drafter: str) -> None:
    name = HubName.parse(drafter) if len(drafter) <= MAX_MODEL_CHARACTERS else None
    if name is None or "/" not in name.repository_id or name.repository_id.endswith(".gguf"):
        raise UsageError(
            f"clients cannot download the drafter {drafter[:100]!r}",
            f"recommend a hub model as OWNER/NAME[:QUANTISATION], in at most {MAX_MODEL_CHARACTERS} characters",
        )


def parse_layers(layers: str) -> range:
    """Parse `A:B` into the layer range [A, B). Raises InvalidSpan if the text is malformed."""
    first, separator, end = layers.partition(":")
    if not separator or not (layers.isascii() and first.isdigit() and end.isdigit()):
        raise InvalidSpan(f"{layers!r} is not a layer range", "write A:B for the layers from A up to, not including, B")
    return range(int(first), int(end))
