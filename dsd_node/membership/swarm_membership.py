"""Joining a swarm through seed peers or the LAN, and saving known peers for the next start."""

import asyncio
import logging
import secrets
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from dsd_core.address import Address
from dsd_core.errors import DsdError, Refused, StorageFull, UsageError
from dsd_core.membership.ids import PeerId
from dsd_core.membership.membership import MembershipConfig
from dsd_core.network.join_token import JoinToken
from dsd_core.network.last_swarm import LastSwarm
from dsd_core.network.seeds import Seeds
from dsd_core.network.swarm_secret import SECRET_BYTES, swarm_id
from dsd_core.network.transport import Secure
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
        with suppress(UsageError):  # --join is the remedy for a damaged file of saved peers, so it must still work ----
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
        config = MembershipConfig(round_seconds=round_seconds, swarm=seeds.swarm or b"")
        self.gossiper = Gossiper(transport, config)
        self.layer_choice = LayerChoice(transport.peer_id, self.gossiper, round_seconds)
        self._transport = transport
        self._seeds = seeds
        self.model = seeds.model if self.has_seeds else None
        """The name of the model that this node serves, or last served, in this swarm."""
        self._last = LastSwarm(data_dir)
        self._round_seconds = round_seconds
        self._pause_seconds = PAUSE_ROUNDS * round_seconds

    @property
    def has_seeds(self) -> bool:
        """Whether there is any seed besides this node. A node that ran alone has saved only itself."""
        return any(peer != self._transport.peer_id for _, peer in self._seeds.peers)

    async def run(self, address: Address, *, on_lan: bool) -> None:
        """Run the membership tasks until cancelled. The node's own record is published separately, through `gossiper`."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.gossiper.run())
            tasks.create_task(self._persist_peers(address))
            for seed, peer in self._seeds.peers:
                tasks.create_task(self._introduce(seed, peer))
            if on_lan and not address.is_loopback and address.is_ipv4:
                tasks.create_task(self._discover_on_lan(address))

    def token(self, address: Address) -> JoinToken:
        """Return a join token that lists this node at `address`, followed by its known peers."""
        records = [signed.record for signed in self.gossiper.records if signed.record.peer != self._transport.peer_id]
        others = [(record.addresses[0], record.peer) for record in records]
        return self._seeds.token([(address, self._transport.peer_id), *others])

    async def _persist_peers(self, address: Address) -> None:
        """Save current and former peers to disk whenever they change, so that a seed is needed only once.

        The check starts at once per round and then backs off, because this node or its seed may exit early.
        """
        kept: tuple[JoinToken, str | None] | None = None
        pause = self._round_seconds
        while True:
            token = self.token(address)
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
        from dsd_node.membership.lan import lan  # imported lazily: loopback nodes do not need it

        try:
            async with lan(self._transport.peer_id, self._seeds.swarm or b"", address, self.gossiper.introduce):
                await asyncio.Event().wait()
        except OSError as error:
            log.warning("multicast is unavailable, so LAN discovery is off: %s", error)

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
