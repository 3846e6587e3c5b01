"""Finds out why a running node is of no use to its swarm: a copied key, a stale join token, another model, or a firewall."""

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress

from dsd_core.address import Address
from dsd_core.errors import DsdError, NoPeers, Refused, UsageError
from dsd_core.membership.events import ForwardedRecord, Gossip
from dsd_core.membership.ids import PeerId
from dsd_core.membership.orders import Order
from dsd_core.membership.record import PeerRecord, Role, is_same_model
from dsd_core.network.access.control import Right
from dsd_core.network.access.founder import second_founder
from dsd_core.network.joining.seed_records import seed_records, stale_token_message
from dsd_core.network.links.scopes import Scope, scope_of
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.status import errors_of
from dsd_core.network.tls.certificates import peer_id_at
from dsd_core.network.transport import Secure
from dsd_core.planning.model_mismatch import find_mismatch, why_cannot_follow, why_not_following
from dsd_core.system.tasks import in_background
from dsd_core.waiting import Reason
from dsd_core.wire.gossip import request_to_wire
from dsd_node.membership.swarm_membership import SwarmMembership
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus

log = logging.getLogger(__name__)

HANDSHAKE_SECONDS = 3.0
FIRST_CHECK_SECONDS = 0.5
"""How long the start waits for the first check of the key, and so the most that a silent seed delays it."""
FIRST_PAUSE_ROUNDS = 1.0
MAX_PAUSE_ROUNDS = 30.0
"""The pause between two checks of the seeds doubles up to this many gossip rounds. Only a node without peers checks them."""
LAN_PATIENCE_ROUNDS = 3.0
"""Gossip rounds in which mDNS may find the swarm although every seed refuses, as after a change of addresses."""
MODEL_CHECK_ROUNDS = 2.0
KEY_CONFLICT_ROUNDS = 60.0
"""Gossip rounds for which a conflict over the key counts. The node whose records are refused keeps noticing it."""

Seed = tuple[Address, PeerId | None]


class UsefulnessWatch:
    """Checks a node against its seeds and peers for as long as it runs, and reports what it finds to `status`."""

    def __init__(
        self, config: NodeConfig, seeds: Sequence[Seed], transport: Secure, membership: SwarmMembership, status: NodeStatus
    ) -> None:
        self._config = config
        self._seeds = seeds
        self._transport = transport
        self._membership = membership
        self._status = status
        self.order: Callable[[], Order | None] = lambda: None
        """Returns the founder's latest order."""
        self.last_error: Callable[[], str] = lambda: ""
        """Returns why this node last failed to follow an order."""
        self._has_warned_of_model = False
        self._key_conflict_until = -math.inf
        self._copy_at: Address | None = None
        self._told_copy_at = -math.inf
        membership.gossiper.on_key_conflict = self._on_key_conflict

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Watch for the duration of the block, and interrupt it if the node cannot go on.

        Raises UsageError if a seed has this node's key, and NoPeers if the seeds refuse a node that needs their model.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(FIRST_CHECK_SECONDS):
                await self._require_own_key()
        async with in_background(self._watch()), in_background(self._watch_firewall()):
            yield

    async def _watch(self) -> None:
        while True:
            await self._watch_seeds()
            if asyncio.get_running_loop().time() >= self._key_conflict_until:
                self._check_model()
            else:
                await self._tell_copy()
            await self._sleep(MODEL_CHECK_ROUNDS)

    async def _watch_firewall(self) -> None:
        while True:
            await self._sleep(1)
            problem = self._membership.lan.blocked.problem
            if problem and not self._status.problem:
                self._status.report_problem(Reason.FIREWALL, problem)
            elif not problem and self._status.problem == Reason.FIREWALL:
                self._status.clear_problem()

    def _clear_problem(self) -> None:
        if self._status.problem not in (Reason.FIREWALL, Reason.LOCAL_NETWORK, Reason.ANNOUNCE, Reason.RESTORED):
            self._status.clear_problem()

    # -- seeds ---------------------------------------------------------------------------------------------------------

    async def _watch_seeds(self) -> None:
        """Check the seeds with backoff, and return once this node has a peer."""
        own, pause, waited = self._transport.peer_id, FIRST_PAUSE_ROUNDS, 0.0
        while not await self._has_peer_within(pause):
            waited += pause
            pause = min(2 * pause, MAX_PAUSE_ROUNDS)
            await self._require_own_key()
            if self._config.discovers_on_lan and waited < LAN_PATIENCE_ROUNDS:
                continue
            # A join code stays valid when the peers that were saved with it have moved.
            others = [seed for seed in self._seeds if seed[1] != own and not (seed[1] and self._membership.has_code)]
            refusals = await asyncio.gather(*(self._refusal_of(seed) for seed in others))
            causes = [
                refusal
                for (address, _), refusal in zip(others, refusals, strict=True)
                # In this home, another machine may well have the LAN address of a seed that is away.
                if refusal and (all(refusals) or not (refusal.is_impostor and scope_of(address.host) is Scope.PRIVATE))
            ]
            if not causes or self._membership.peer_records():
                self._clear_problem()
                continue
            message = stale_token_message(causes[0])
            if len(causes) == len(others) and not self._may_go_on_alone():
                raise NoPeers(message)
            self._status.report_problem(Reason.STALE_TOKEN, message)

    async def _has_peer_within(self, rounds: float) -> bool:
        for _ in range(math.ceil(rounds)):
            if self._membership.peer_records():
                break
            await self._sleep(1)
        return bool(self._membership.peer_records())

    def _may_go_on_alone(self) -> bool:
        """Return whether a node that all its seeds refuse has a model to serve, or waits to find one on the LAN."""
        config = self._config
        if config.model or self._membership.model or config.role is Role.DRAFTER:
            return True
        return config.discovers_on_lan if config.wait else not config.join

    async def _refusal_of(self, seed: Seed) -> Refused | None:
        """Return why a seed will never gossip with this node, or None if it may, or does not answer."""
        address, peer = seed
        try:
            meet = peer_id_at if self._membership.has_code else self._transport.meet  # With a code, keys are not pinned.
            await self._records_at(address, peer or await meet(address))
        except DsdError as error:
            return error if isinstance(error, Refused) else None
        return None

    # -- key -----------------------------------------------------------------------------------------------------------

    def _on_key_conflict(self, message: str, address: Address) -> None:
        """Report a copy that joined through another member. Neither node exits, since neither knows which is the copy."""
        self._key_conflict_until = asyncio.get_running_loop().time() + KEY_CONFLICT_ROUNDS * self._config.round_seconds
        if self._transport.access.is_founder:
            message = str(second_founder(address))
        self._status.report_problem(Reason.COPIED_KEY, message)
        self._copy_at = address

    async def _tell_copy(self) -> None:
        """Send this node's record to the other holder of its key.

        The swarm accepts the records of only one of the two. That one notices nothing, but only it can tell `status`.
        """
        now, own, address = asyncio.get_running_loop().time(), self._transport.peer_id, self._copy_at
        if address is None or now < self._told_copy_at + KEY_CONFLICT_ROUNDS / 4 * self._config.round_seconds:
            return
        self._copy_at, self._told_copy_at = None, now
        records = tuple(ForwardedRecord(each, 0.0) for each in self._membership.gossiper.records if each.record.peer == own)
        async with self._transport.channel(address, own) as channel:
            with suppress(DsdError), errors_of(f"the node at {address}"):
                await peer_stub(channel).Exchange(request_to_wire(Gossip(records=records)), timeout=HANDSHAKE_SECONDS)

    async def _require_own_key(self) -> None:
        suspects = [address for address, peer in self._seeds if peer in (None, self._transport.peer_id)]
        for address, is_copy in zip(suspects, await asyncio.gather(*map(self._is_copy_at, suspects)), strict=True):
            if is_copy and self._transport.access.is_founder:
                raise second_founder(address)
            if is_copy:
                raise UsageError(
                    f"the node at {address} has the same key as this one, so one's data directory is a copy",
                    "give this node an empty --data-dir",
                    f"delete its key in {self._config.data_dir}",
                )

    async def _is_copy_at(self, address: Address) -> bool:
        """Return whether another process answers with this node's key.

        A seed may also be this very process, under any address. It then lists the record that this node last published.
        """
        own = self._transport.peer_id
        try:
            if await peer_id_at(address, HANDSHAKE_SECONDS) != own:
                return False
            before = self._own_record()
            theirs = _record_of(own, await self._records_at(address, own))
        except Refused as refusal:
            # This process would admit itself, unless it has just learned that it is revoked.
            return not (refusal.is_impostor or self._transport.access.own_objection(Right.USE))
        except DsdError:
            return False
        if theirs is None:
            return False  # It has published nothing yet, so a later check decides.
        first, last = (record.sequence if record else 0 for record in (before, self._own_record()))
        return not first <= theirs.sequence <= last

    async def _records_at(self, address: Address, peer: PeerId) -> list[PeerRecord]:
        async with self._transport.channel(address, peer) as channel:
            return await seed_records(channel, address, self._membership.swarm)

    # -- model ---------------------------------------------------------------------------------------------------------

    def _check_model(self) -> None:
        own = self._own_record()
        if own and self._reports_being_left_behind(own):
            return
        peers = self._membership.peer_records()
        if own and own.switch:  # Nodes that follow the same orders differ only for a while, during a switch.
            peers = [peer for peer in peers if peer.switch is None or is_same_model(peer.holding, own.holding)]
        mismatch = find_mismatch(own, peers, names_model=self._config.model is not None) if own else None
        if mismatch and mismatch.is_useless and (self._membership.has_seeds or mismatch.is_outnumbered):
            self._status.report_problem(Reason.OTHER_MODEL, mismatch.message)
            return
        self._clear_problem()
        if mismatch and not self._has_warned_of_model:
            self._has_warned_of_model = True
            log.warning("%s", mismatch.message)

    def _reports_being_left_behind(self, own: PeerRecord) -> bool:
        """Report why a volunteer that named no model does not serve the host's, and return whether that is so."""
        order = self.order()
        if order is None or not order.is_public or self._config.model or order.founder == own.peer:
            return False
        if message := why_cannot_follow(own, order, self.last_error()):
            self._status.report_problem(Reason.CANNOT_FOLLOW, message)
        elif message := why_not_following(own, order, names_layers=self._config.layers is not None):
            self._status.report_problem(Reason.NOT_FOLLOWING, message)
        return bool(message)

    def _own_record(self) -> PeerRecord | None:
        return _record_of(self._transport.peer_id, (signed.record for signed in self._membership.gossiper.records))

    async def _sleep(self, rounds: float) -> None:
        await asyncio.sleep(rounds * self._config.round_seconds)


def _record_of(peer: PeerId, records: Iterable[PeerRecord]) -> PeerRecord | None:
    return next((record for record in records if record.peer == peer), None)
