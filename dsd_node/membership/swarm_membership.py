"""Joining a swarm through seed peers or the LAN, and saving known peers for the next start."""

import asyncio
import logging
import random
import secrets
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from pathlib import Path

from dsd_core.address import Address
from dsd_core.errors import DsdError, Refused, StorageFull, UsageError
from dsd_core.membership.ids import PeerId
from dsd_core.membership.membership import MembershipConfig
from dsd_core.membership.record import PeerRecord
from dsd_core.network.join_token import JoinToken
from dsd_core.network.last_swarm import LastSwarm
from dsd_core.network.seeds import Seeds
from dsd_core.network.swarm_secret import SECRET_BYTES, swarm_id
from dsd_core.network.transport import Secure
from dsd_node.membership.endpoints import NOT_DIALLABLE, Endpoints
from dsd_node.membership.gossip import Gossiper
from dsd_node.membership.layer_choice import LayerChoice

log = logging.getLogger(__name__)

PAUSE_ROUNDS = 5.0
"""The longest interval, in gossip rounds, between checks for new peers to save and between retries of an unreachable seed."""
FIRST_PAUSE_ROUNDS = 0.25
"""Gossip rounds before the first retry of an unreachable seed. The delay is short because the seed may just be starting."""


def find_seeds(join: Sequence[str], *, private: bool, data_dir: Path | None) -> Seeds:
    """Return the seeds of the swarm in `join`, or else of the last swarm, or else of a new one.

    If `join` refers to the last swarm, its saved peers are added, since the named ones may have left. Raises UsageError for
    invalid seeds, or if `private` is combined with joining a public swarm.
    """
    last = LastSwarm(data_dir)
    seeds = last.seeds(join)
    if join:
        with suppress(UsageError):  # --join is the remedy for a damaged file of saved peers, so it must still work.
            seeds = seeds.merged_with(last.seeds(()))
    if not private or seeds.secret is not None:
        return seeds
    if join:
        raise UsageError("the swarm given by --join is not private; leave out --private, or --join to start one of your own")
    secret = secrets.token_bytes(SECRET_BYTES)
    return Seeds((), swarm_id(secret), secret)


class SwarmMembership:
    """Keeps a node in its swarm: runs gossip, contacts the seeds, discovers LAN peers and saves known peers."""

    def __init__(self, transport: Secure, seeds: Seeds, data_dir: Path | None, round_seconds: float = 1.0) -> None:
        self.swarm = seeds.swarm or b""
        config = MembershipConfig(round_seconds=round_seconds, swarm=self.swarm)
        self.gossiper = Gossiper(transport, config)
        self.layer_choice = LayerChoice(transport.peer_id, self.gossiper, round_seconds)
        self._transport = transport
        self._seeds = seeds
        self._given_seeds = seeds.peers
        """The initial seeds. Those without a peer id are lost when `_seeds` is rebuilt from a join token."""
        self.model = seeds.model if self.has_seeds else None
        """The name of the model that this node serves, or last served, in this swarm."""
        self._last = LastSwarm(data_dir)
        self._round_seconds = round_seconds
        self._pause_seconds = PAUSE_ROUNDS * round_seconds
        self._endpoints: Endpoints | None = None
        self._lan_address: Address | None = None

    @property
    def has_seeds(self) -> bool:
        """Whether there is any seed besides this node. A node that ran alone has saved only itself."""
        return any(peer != self._transport.peer_id for _, peer in self._given_seeds)

    async def run(self, address: Address, *, on_lan: bool) -> None:
        """Run the membership tasks until cancelled. The node's own record is published separately, through `gossiper`."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.gossiper.run())
            tasks.create_task(self._persist_peers(address))
            for seed, peer in self._seeds.peers:
                tasks.create_task(self._introduce(seed, peer))
            if on_lan and address.is_ipv4:
                tasks.create_task(self._discover_on_lan(address))

    def advertise(self, endpoints: Endpoints, lan_address: Address) -> None:
        """Use `endpoints` in this node's record and join token from now on, and `lan_address` in mDNS."""
        self._endpoints, self._lan_address = endpoints, lan_address
        self.gossiper.advertise(endpoints)

    async def wait_for_gossip(self, rounds: float) -> None:
        """Wait up to `rounds` gossip rounds for the first exchange, which brings the whole member list."""
        with suppress(TimeoutError):
            async with asyncio.timeout(rounds * self._round_seconds):
                await self.gossiper.has_met.wait()

    def is_diallable(self) -> bool:
        """Return False if this node is known to need a relay."""
        return self._endpoints is None or self._endpoints.reachability not in NOT_DIALLABLE

    def peer_records(self) -> list[PeerRecord]:
        """Return the records of the other live members, including relays."""
        return [signed.record for signed in self.gossiper.records if signed.record.peer != self._transport.peer_id]

    def diallable_peers(self) -> list[tuple[Address, PeerId | None]]:
        """Return the members that need no relay, in random order, followed by the seeds that are not members yet."""
        records = self.peer_records()
        members = [(record.addresses[0], record.peer) for record in records if record.reachability not in NOT_DIALLABLE]
        random.shuffle(members)
        known = {self._transport.peer_id, *(each for record in records for each in (record.peer, *record.addresses))}
        seeds = dict(self._given_seeds + self._seeds.peers).items()
        return [*members, *(seed for seed in seeds if known.isdisjoint(seed))]

    def token(self, address: Address) -> JoinToken:
        """Return a join token that lists this node at `address` and its known peers, except those that need a relay."""
        own, records = (address, self._transport.peer_id), self.peer_records()
        hidden = {record.peer for record in records if record.reachability in NOT_DIALLABLE}
        if not self.is_diallable():
            hidden.add(self._transport.peer_id)
        known = [seed for seed in (own, *((record.addresses[0], record.peer) for record in records)) if seed[1] not in hidden]
        earlier = tuple(seed for seed in self._seeds.peers if seed[1] and seed[1] not in hidden)
        return replace(self._seeds, peers=earlier).token(known if known or earlier else [own])

    async def _persist_peers(self, address: Address) -> None:
        """Save current and former peers to disk whenever they change, so that a seed is needed only once.

        The check starts at once per round and then backs off, because this node or its seed may exit early.
        """
        kept: tuple[JoinToken, str | None] | None = None
        pause = self._round_seconds
        while True:
            token = self.token(self._endpoints.addresses[0] if self._endpoints else address)
            if kept != (token, self.model):
                kept, self._seeds = (token, self.model), Seeds.of(token)
                await self._save(*kept)
            await asyncio.sleep(pause)
            pause = min(1.5 * pause, self._pause_seconds)

    async def _save(self, token: JoinToken, model: str | None) -> None:
        try:
            await asyncio.to_thread(self._last.keep, token, model)
        except (StorageFull, UsageError) as error:  # The node can serve without this file.
            log.warning("%s", error)

    async def _discover_on_lan(self, address: Address) -> None:
        """Run mDNS, and restart it whenever the node's LAN address changes."""
        while True:
            async with AsyncExitStack() as mdns:
                if not address.is_loopback:
                    from dsd_node.membership.lan import lan  # imported lazily: loopback nodes do not need it

                    try:
                        await mdns.enter_async_context(
                            lan(self._transport.peer_id, self.swarm, address, self.gossiper.introduce)
                        )
                    except OSError as error:
                        log.warning("multicast is unavailable, so LAN discovery is off: %s", error)
                while self._lan_address is None or self._lan_address == address:  # noqa: ASYNC110 - changes are rare
                    await asyncio.sleep(self._pause_seconds)
                address = self._lan_address

    async def _introduce(self, seed: Address, peer: PeerId | None) -> None:
        pause = FIRST_PAUSE_ROUNDS * self._round_seconds
        while peer is None:
            try:
                peer = await self._transport.meet(seed)
            except Refused as error:
                log.error("%s", error)
                return
            except DsdError as error:
                log.log(logging.WARNING if pause > self._round_seconds else logging.DEBUG, "%s; trying again", error)
                await asyncio.sleep(pause)
                pause = min(1.5 * pause, self._pause_seconds)
        self.gossiper.introduce(peer, (seed,))
