"""`revoke` on the host of a public swarm, where nodes have no invitations and are revoked by their keys."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from dsd_core.address import Address
from dsd_core.errors import UsageError
from dsd_core.local_state.node_files import running_nodes
from dsd_core.membership.ids import PeerId, parse_peer_id
from dsd_core.membership.names import ID_CHARACTERS, with_id
from dsd_core.membership.record import PeerRecord
from dsd_core.network.access.control import AccessControl
from dsd_core.network.access.ledger import revoke_nodes
from dsd_core.network.identity import Identity
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.seeds import Seeds
from dsd_core.network.tls.known_peers import KnownPeers
from dsd_core.network.transport import Secure
from dsd_node.commands.saved_peers import describe_outcome, exchange_with_seeds, listed_by_seeds

MAX_LISTED_MATCHES = 4
"""How many ids a refusal offers. Strangers can give any number of nodes the same name."""


async def exclude(node_dir: Path, host: Identity, names: Sequence[str]) -> str:
    """Revoke the named nodes, tell the swarm, and return the outcome as one line. Raises UsageError or StorageFull."""
    if not names:
        raise UsageError("name the node to exclude", "`dsd status` has the names, and `dsd status --json` the ids")
    access = AccessControl(host.peer_id, data_dir=node_dir)
    access.expect(host.peer_id)
    transport = Secure(host, KnownPeers(None), access=access)
    seeds = _seeds_of(node_dir, host.peer_id)
    # A volunteer could list its name with another node's key, so only the host's own node is asked.
    own_node = Seeds(tuple(seed for seed in seeds.peers if seed[1] == host.peer_id))
    _, records = await asyncio.gather(exchange_with_seeds(transport, seeds), listed_by_seeds(transport, own_node))
    nodes = [node_called(name, records) for name in names]
    if host.peer_id in nodes:
        raise UsageError("that is the host's own node", "name another")
    revoke_nodes(node_dir, host, access, nodes)
    known_names = {record.peer: record.machine.name for record in records}
    revoked = ", ".join(with_id(known_names.get(node) or "the node", node) for node in nodes)
    return describe_outcome(revoked, is_told=await exchange_with_seeds(transport, seeds))


def node_called(name: str, records: Sequence[PeerRecord]) -> PeerId:
    """Return the node with this id, or the only running one with this name, address or start of an id. Raises UsageError."""
    with suppress(UsageError):
        return parse_peer_id(name)
    matches = sorted(record.peer for record in records if _is_called(record, name))
    if not matches:
        raise UsageError(f"this machine's node knows no running node called {name[:60]!r}", "give its whole peer id")
    if len(matches) > 1:
        ids = " or ".join(matches[:MAX_LISTED_MATCHES])
        raise UsageError(f"{len(matches)} nodes are called {name[:60]!r}", f"give the peer id of one, such as {ids}")
    return matches[0]


def _is_called(record: PeerRecord, name: str) -> bool:
    shown = record.machine.name, with_id(record.machine.name, record.peer), *map(str, record.addresses)
    return bool(name) and (name in shown or (len(name) >= ID_CHARACTERS and record.peer.startswith(name)))


def _seeds_of(node_dir: Path, host: PeerId) -> Seeds:
    """Return the saved peers, after the host's node at its local address. A router may not loop the announced one back."""
    saved = LastSwarm(node_dir).seeds(())
    local = [(Address.parse(state.listen), host) for state in running_nodes(node_dir).values()]
    return replace(saved, peers=(*local, *saved.peers))
