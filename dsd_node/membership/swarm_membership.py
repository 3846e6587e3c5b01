"""Joining a swarm through seed peers or the LAN, and saving known peers for the next start."""

import asyncio
import logging
import random
import secrets
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from dsd_core.address import Address
from dsd_core.errors import DsdError, Refused, StorageFull, UsageError
from dsd_core.membership.ids import PeerId
from dsd_core.membership.membership import MembershipConfig
from dsd_core.membership.record import NOT_DIALLABLE, PeerRecord
from dsd_core.network.access.swarm_secret import SECRET_BYTES, swarm_id
from dsd_core.network.joining.first_contact import meet
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.seeds import Seeds, addresses_by_peer
from dsd_core.network.transport import Secure
from dsd_node.membership.endpoints import Endpoints
from dsd_node.membership.gossip import Gossiper
from dsd_node.membership.lan import LanDiscovery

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
    if not private or seeds.anchor is not None:
        return seeds
    if join:
        raise UsageError("the swarm given by --join is not private", "leave out --private", "--join to start one of your own")
    secret = secrets.token_bytes(SECRET_BYTES)
    return Seeds((), swarm_id(secret), secret)


class SwarmMembership:
    """Keeps a node in its swarm: runs gossip, contacts the seeds, discovers LAN peers and saves known peers."""

    def __init__(self, transport: Secure, seeds: Seeds, data_dir: Path | None, round_seconds: float = 1.0) -> None:
        self.swarm = seeds.swarm or b""
        config = MembershipConfig(round_seconds=round_seconds, swarm=self.swarm)
        transport.access.expect(seeds.host, seeds.introducers)
        self.gossiper = Gossiper(transport, config)
        self.lan = LanDiscovery(transport.peer_id, seeds, self.gossiper)
        self._transport = transport
        self._code = seeds.code
        self._is_founder = seeds.founder_proof is not None
        self._seeds = seeds
        self._given_seeds = seeds.peers
        """The initial seeds. Those without a peer id are lost when `_seeds` is rebuilt from a join token."""
        self.model = seeds.model if self.has_seeds or self.has_code else None
        """The name of the model that this node serves, or last served, in this swarm."""
        self._last = LastSwarm(data_dir)
        self.earlier_model = ""
        """The name and settings of the model that this node served before it started, in any swarm."""
        with suppress(UsageError):  # The next save replaces a damaged file.
            self.earlier_model = self._last.seeds(()).model or ""
        self._has_seed_failed = asyncio.Event()
        self._round_seconds = round_seconds
        self._pause_seconds = PAUSE_ROUNDS * round_seconds
        self._endpoints: Endpoints | None = None
        self.addresses: tuple[Address, ...] = ()
        """This node's addresses, for its join token. They are known before its reachability is."""

    @property
    def has_seeds(self) -> bool:
        """Whether there is any seed besides this node. A node that ran alone has saved only itself."""
        return any(peer != self._transport.peer_id for _, peer in self._given_seeds)

    @property
    def has_code(self) -> bool:
        """Whether the node was given a join code, and so may find its swarm on the LAN or be the first node of it."""
        return self._code is not None

    @property
    def relies_on_lan(self) -> bool:
        """Whether the node was given a join code without a host."""
        return self.has_code and all(peer for _, peer in self._given_seeds)

    async def run(self, address: Address, *, on_lan: bool) -> None:
        """Run the membership tasks until cancelled. The node's own record is published separately, through `gossiper`."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.gossiper.run())
            tasks.create_task(self._persist_peers(address))
            for addresses, peer in addresses_by_peer(self._seeds.peers):
                if peer:
                    self.gossiper.introduce(peer, addresses)
                else:
                    tasks.create_task(self._introduce(addresses[0]))
            if on_lan:
                tasks.create_task(self.lan.run())

    def advertise(self, endpoints: Endpoints) -> None:
        """Use `endpoints` in this node's record and join token from now on."""
        self._endpoints, self.addresses = endpoints, endpoints.addresses
        self.gossiper.advertise(endpoints)

    async def wait_for_gossip(self, rounds: float) -> None:
        """Wait up to `rounds` gossip rounds for the first exchange, which brings the whole member list."""
        with suppress(TimeoutError):
            async with asyncio.timeout(rounds * self._round_seconds):
                await self.gossiper.has_met.wait()

    async def until_a_seed_fails(self) -> None:
        """Return once a call to a seed that was named by its address has failed."""
        await self._has_seed_failed.wait()

    def is_diallable(self) -> bool:
        """Return False if this node is known to need a relay."""
        return self._endpoints is None or self._endpoints.reachability not in NOT_DIALLABLE

    def peer_records(self) -> list[PeerRecord]:
        """Return the records of the other live members, including relays."""
        return [signed.record for signed in self.gossiper.records if signed.record.peer != self._transport.peer_id]

    def diallable_peers(self) -> list[tuple[Address, PeerId | None]]:
        """Return the members that need no relay, in random order, followed by the seeds that are not members yet.

        A peer has one entry for each of its addresses.
        """
        records = self.peer_records()
        random.shuffle(records)
        members = self._as_seeds(record for record in records if record.reachability not in NOT_DIALLABLE)
        known = {self._transport.peer_id, *(each for record in records for each in (record.peer, *record.addresses))}
        seeds = dict(self._given_seeds + self._seeds.peers).items()
        return [*members, *(seed for seed in seeds if known.isdisjoint(seed))]

    def testers(self) -> list[tuple[Address, PeerId | None]]:
        """Return the peers to ask for a dial-back. With a join code these are only members: a saved seed may have moved."""
        members = {record.peer for record in self.peer_records()}
        return [(address, peer) for address, peer in self.diallable_peers() if peer in members or not self.has_code]

    def _as_seeds(self, records: Iterable[PeerRecord]) -> list[tuple[Address, PeerId]]:
        seeds = [(address, record.peer) for record in records for address in self.gossiper.addresses_of(record)]
        # A member on this machine may have been reached over loopback, which is of no use to others.
        remote = {peer for address, peer in seeds if not address.is_loopback}
        return [(address, peer) for address, peer in seeds if not (address.is_loopback and peer in remote)]

    def token(self, address: Address) -> JoinToken:
        """Return a join token that lists this node and its known peers, except those that need a relay.

        This node is listed at `address`, unless its own addresses are known.
        """
        own, records = [(each, self._transport.peer_id) for each in self.addresses or (address,)], self.peer_records()
        hidden = {record.peer for record in records if record.reachability in NOT_DIALLABLE}
        hidden |= self.gossiper.expelled
        if not self.is_diallable():
            hidden.add(self._transport.peer_id)
        known = [seed for seed in (*own, *self._as_seeds(records)) if seed[1] not in hidden]
        earlier = tuple(seed for seed in self._seeds.peers if seed[1] and seed[1] not in hidden)
        return replace(self._seeds, peers=earlier, host=self._transport.access.host).token(known if known or earlier else own)

    async def _persist_peers(self, address: Address) -> None:
        """Save current and former peers to disk whenever they change, so that a seed is needed only once.

        The check starts at once per round and then backs off, because this node or its seed may exit early.
        """
        kept: tuple[JoinToken, str | None] | None = None
        pause = self._round_seconds
        while True:
            if self._is_founder:
                await self._adopt_saved_peers()
            token = self.token(address)
            if kept != (token, self.model):
                kept, self._seeds = (token, self.model), Seeds.of(token)
                await self._save(*kept)
            await asyncio.sleep(pause)
            pause = min(1.5 * pause, self._pause_seconds)

    async def _adopt_saved_peers(self) -> None:
        """Call the peers that `dsd invite --relay` has added to the saved ones. They cannot call a founder behind a NAT."""
        with suppress(UsageError):  # The next save replaces a damaged file.
            saved = await asyncio.to_thread(self._last.read)
            if saved and saved.swarm == self._seeds.swarm:
                for address, peer in [seed for seed in saved.seeds if seed not in self._seeds.peers]:
                    others = (seed for seed in self._seeds.peers if seed[1] != peer or seed in saved.seeds)
                    self._seeds = replace(self._seeds, peers=((address, peer), *others))
                    self.gossiper.introduce(peer, (address,))

    async def _save(self, token: JoinToken, model: str | None) -> None:
        try:
            await asyncio.to_thread(self._last.keep, token, model)
        except (StorageFull, UsageError) as error:  # The node can serve without this file.
            log.warning("%s", error)

    async def _introduce(self, seed: Address) -> None:
        peer: PeerId | None = None
        pause = FIRST_PAUSE_ROUNDS * self._round_seconds
        while peer is None:
            try:
                peer = await meet(self._transport, seed, self._code)
            except DsdError as error:
                self._has_seed_failed.set()
                if isinstance(error, Refused) and not self.has_code:  # The key that is pinned there has changed.
                    log.error("%s", error)
                    return
                is_needed = pause > self._round_seconds and not self.gossiper.has_met.is_set()
                log.log(logging.WARNING if is_needed else logging.DEBUG, "%s; trying again", error)
                await asyncio.sleep(pause)
                pause = min(1.5 * pause, self._pause_seconds)
        self.gossiper.introduce(peer, (seed,))
