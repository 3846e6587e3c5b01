"""A node's part in a public swarm's switches: whether it is the host, and whether it follows the host."""

from dataclasses import asdict, dataclass, replace
from pathlib import Path

from dsd_core.errors import UsageError
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import Role
from dsd_core.network import private_file
from dsd_core.network.identity import KEY_FILE, Identity
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.private_json import read_json, write_json
from dsd_core.network.seeds import Seeds
from dsd_node.node_config import NodeConfig

FILE, VERSION = "follow.json", 1
"""A file in a volunteer's data directory with its `Consent`, from its first start in a public swarm."""
TERMS = "whichever model the swarm's host chooses, now and later, within its limits (--no-follow)"


@dataclass(frozen=True, slots=True)
class Consent:
    """Whether a volunteer follows the host if its options do not say."""

    version: int
    follows: bool


def with_own_host(seeds: Seeds, config: NodeConfig, peer: PeerId) -> Seeds:
    """Name this node as the host if it starts a public swarm, or started one before swarms had hosts.

    Such a founder has never named a peer's address, has named the model, and has not volunteered since hosts exist.
    """
    if seeds.anchor or seeds.host or config.join or config.role is not Role.TARGET:
        return seeds
    is_volunteer = bool(seeds.introducers) or config.model is None or agrees_to_follow(None, config.data_dir)
    return seeds if is_volunteer and _has_other_peers(seeds, peer) else replace(seeds, host=peer)


def hosts_key(data_dir: Path) -> Identity | None:
    """Return the key in a node's data directory if it is that of its swarm's host. Raises UsageError."""
    host = LastSwarm(data_dir).seeds(()).host
    if host is None or not (data_dir / KEY_FILE).exists():
        return None
    identity = Identity.load_or_create(data_dir)
    return identity if identity.peer_id == host else None


def agrees_to_follow(follow: bool | None, data_dir: Path | None) -> bool:
    """Return whether the owner lets the host choose the model, given --follow. A file that is not understood means no."""
    if follow is not None:
        return follow
    if data_dir is None:
        return True
    if not private_file.exists(data_dir / FILE):
        return not _has_volunteered_before(data_dir)
    return read_json(data_dir / FILE, Consent) == Consent(VERSION, follows=True)


def follows_host(config: NodeConfig) -> bool:
    """Return whether a volunteer with these settings will load the models that the host orders."""
    is_free = config.model is None and config.layers is None and config.role is Role.TARGET
    return is_free and agrees_to_follow(config.follow, config.data_dir)


def keep_consent(data_dir: Path | None) -> None:
    """Save the default, before the node saves the peers that would change it. Raises StorageFull or UsageError."""
    if data_dir and not private_file.exists(data_dir / FILE):
        write_json(data_dir / FILE, asdict(Consent(VERSION, agrees_to_follow(None, data_dir))))


def _has_volunteered_before(data_dir: Path) -> bool:
    """Return whether an earlier release ran here in a public swarm. Its owner was never told that a host may switch."""
    if not (data_dir / KEY_FILE).exists():
        return False
    try:
        saved = LastSwarm(data_dir).seeds(())
    except UsageError:
        return True
    return not (saved.anchor or saved.host) and _has_other_peers(saved, Identity.load_or_create(data_dir).peer_id)


def _has_other_peers(seeds: Seeds, own: PeerId) -> bool:
    return any(peer != own for _, peer in seeds.peers)
