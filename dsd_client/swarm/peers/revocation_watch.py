"""Keeps a client's copy of the founder's revocations current."""

import asyncio
import math
import random
from collections.abc import Sequence
from contextlib import suppress

from dsd_client.swarm.failover.timers import IDLE_CALL_SECONDS, RECHECK_SECONDS, SIDE_CALL_SECONDS
from dsd_client.swarm.peers.contact import Contact
from dsd_client.swarm.peers.dialler import Dialler
from dsd_client.swarm.peers.directory import PeerDirectory
from dsd_client.swarm.peers.peer_list import PeerList
from dsd_core.errors import DsdError, Refused
from dsd_core.membership.ids import PeerId
from dsd_core.network.access.control import AccessControl, Right
from dsd_core.network.access.exchange import exchange_revocations
from dsd_core.system.tasks import TaskSet, cancel_all

ASKED_PEERS = 6
"""Every answer counts, unlike for a peer list, so that a revoked node cannot hide its revocation by answering first."""


class RevocationWatch:
    def __init__(self, directory: PeerDirectory, dialler: Dialler, access: AccessControl) -> None:
        self._directory = directory
        self._dialler = dialler
        self.access = access
        self._asked_at = self._cross_checked_at = -math.inf
        self._calls, self._cross_check = TaskSet(), TaskSet()

    def refresh(self) -> None:
        """Ask some peers in the background, unless that was done recently."""
        now = asyncio.get_running_loop().time()
        if not self.access.anchor or now < self._asked_at + RECHECK_SECONDS:
            return
        self._asked_at = now
        known = self.members()
        known.sort(key=lambda contact: contact not in self._dialler.answered)
        names = list(dict.fromkeys(contact.name for contact in known))[:ASKED_PEERS]
        for contact in known:
            if contact.name in names:
                self._calls.start(self._ask_until_answered([contact]))

    def cross_check(self, responder: Contact | None) -> None:
        """Ask one more peer in the background, unless that was done recently or `responder` is the irrevocable founder.

        The responder may hide its own revocation. A node on this machine is asked first, even if it is the responder: it hides
        nothing from its owner. Any other peer costs a new connection each time, which is more than all other idle traffic.
        """
        now = asyncio.get_running_loop().time()
        if not self.access.anchor or self._cross_check or now < self._cross_checked_at + IDLE_CALL_SECONDS:
            return
        self._cross_checked_at = now
        if self._is_founder(responder):
            return
        others = [each for each in self.members() if not (responder and each.peer == responder.peer)]
        self._cross_check.start(self._ask_until_answered([*self._directory.on_this_machine, *others[:ASKED_PEERS]]))

    def members(self) -> list[Contact]:
        return [each for each in self._all_peers() if not self.is_revoked(each)]

    def revoked(self) -> list[Contact]:
        return [each for each in self._all_peers() if self.is_revoked(each)]

    def _all_peers(self) -> list[Contact]:
        """Return the peers in random order. Those of earlier lists count too: a revoked responder soon lists only itself."""
        known = self._dialler.known([*self._directory.candidates, *map(Contact.of, self._dialler.records)])
        random.shuffle(known)
        return known

    def _is_founder(self, contact: Contact | None) -> bool:
        if contact is None or (record := self._dialler.record_of(contact.peer)) is None:
            return False
        grant = self.access.grant_of(record.peer, record.credential)
        return record.peer == (grant.founder.peer if grant else self.access.host)

    def is_revoked(self, contact: Contact | None) -> bool:
        record = self._dialler.record_of(contact.peer) if contact else None
        return record is not None and bool(self.access.revocations.sequence) and not self.access.admits_node(record)

    def catch_up(self, sequence: int) -> bool:
        """Return whether this client has the revocations that a peer has. If the two lists differ, exchange them at once.

        A peer with an earlier list may be a restored founder, which has only its guests to learn from.
        """
        own = self.access.revocations.sequence
        if sequence != own and not self._calls:
            self._asked_at = -math.inf
            self.refresh()
        return sequence <= own

    async def reconsider(self, found: PeerList) -> None:
        """Fetch the responder's revocations if they are later, and it lists a node that this client takes for revoked.

        A revoked name may have been invited again, which only the later revocations say. A host's are always fetched: a bare
        address names no host, so they could not be asked for beside the first list.
        """
        is_later = found.revocations_sequence > self.access.revocations.sequence
        if found.responder and is_later and (self.access.host or not all(map(self.access.admits_node, found.alive))):
            with suppress(DsdError, TimeoutError):
                async with asyncio.timeout(SIDE_CALL_SECONDS):
                    await self._exchange_with(found.responder)

    def require_admitted(self) -> None:
        """Raise Refused if the revocations that are known so far exclude this client."""
        if objection := self.access.own_objection(Right.USE):
            raise Refused(objection)

    async def explain_silence(self) -> None:
        """Raise Refused if no peer gave a list because this client is revoked."""
        if not self._calls:
            self._asked_at = -math.inf
            self.refresh()
        if self._calls:
            await asyncio.wait(self._calls, timeout=SIDE_CALL_SECONDS)
        self.require_admitted()

    async def close(self) -> None:
        await cancel_all([*self._calls, *self._cross_check])

    async def _ask_until_answered(self, contacts: Sequence[Contact]) -> None:
        for contact in contacts:
            with suppress(DsdError):
                peer = await self._exchange_with(contact)
                local = {seed.peer or self._dialler.holders.get(seed.address) for seed in self._directory.on_this_machine}
                self.access.is_list_confirmed |= peer not in local  # A node on this machine has missed the same news.
                return

    async def _exchange_with(self, contact: Contact) -> PeerId:
        # Any node can advertise a loopback address, so only an answer at that address shows that it runs here.
        peer, channel = await self._dialler.dial(contact, is_exact=contact in self._directory.on_this_machine)
        with channel as used:
            await exchange_revocations(used, self.access, offers=False)
        return peer
