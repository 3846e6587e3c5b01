"""Notices a firewall: a machine of the swarm answers multicast DNS, but takes no TCP connection."""

import asyncio

from dsd_core.address import Address, link_port
from dsd_core.errors import DsdError
from dsd_core.membership.ids import PeerId
from dsd_core.network.tls.certificates import peer_id_at
from dsd_core.system.tasks import TaskSet, cancel_all

ATTEMPTS, ATTEMPT_SECONDS = 2, 3.0
"""A node that is restarting, or a lost packet, fails only one attempt."""
RECHECK_SECONDS, MAX_RECHECKS = 10.0, 60
"""A machine that stays closed for longer may have been turned off since it answered."""
MAX_WATCHED = 32


class BlockedPeers:
    """Dials each machine once when mDNS first finds it, and again while that fails."""

    def __init__(self) -> None:
        self._seen: set[tuple[PeerId, tuple[Address, ...]]] = set()
        self._blocked: dict[PeerId, Address] = {}
        self._watches = TaskSet()

    @property
    def problem(self) -> str | None:
        """One line about the first machine that takes no connection, or None."""
        for address in self._blocked.values():
            return (
                f"the machine at {address.host} is on this LAN, but takes no connection; "
                f"allow TCP ports {address.port} and {link_port(address.port)} in its firewall, which `dsd doctor` checks there"
            )
        return None

    @property
    def has_found_any(self) -> bool:
        """Whether multicast works, as an answer from a machine of the swarm shows."""
        return bool(self._seen)

    def note(self, peer: PeerId, addresses: tuple[Address, ...]) -> None:
        if (peer, addresses) not in self._seen and len(self._seen) < MAX_WATCHED:
            self._seen.add((peer, addresses))
            self._watches.start(self._watch(peer, addresses))

    async def close(self) -> None:
        await cancel_all(list(self._watches))

    async def _watch(self, peer: PeerId, addresses: tuple[Address, ...]) -> None:
        try:
            for attempt in range(1, ATTEMPTS + MAX_RECHECKS):
                pause = asyncio.sleep(ATTEMPT_SECONDS if attempt <= ATTEMPTS else RECHECK_SECONDS)
                *answers, _ = await asyncio.gather(*map(_takes_connections, addresses), pause)
                if any(answers):
                    return
                if attempt == ATTEMPTS:
                    self._blocked[peer] = addresses[0]
        finally:
            self._blocked.pop(peer, None)


async def _takes_connections(address: Address) -> bool:
    try:
        await peer_id_at(address, ATTEMPT_SECONDS)
    except DsdError:
        return False
    return True
