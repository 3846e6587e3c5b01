"""A client's peer list: which nodes the swarm has, which models they serve, and when to ask again."""

import asyncio
import logging
import math
import secrets
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace

from dsd_client.swarm.failover.timers import POLL_SECONDS, RESELECT_SECONDS
from dsd_client.swarm.peers.contact import Contact
from dsd_client.swarm.peers.diagnosis import refusals_of_other_models, why_unlisted
from dsd_client.swarm.peers.dialler import Dialler
from dsd_client.swarm.peers.directory import PeerDirectory
from dsd_client.swarm.peers.discovery import PeerDiscovery
from dsd_client.swarm.peers.drafter_peer import DrafterPeer
from dsd_client.swarm.peers.exclusions import Exclusions
from dsd_client.swarm.peers.list_watch import ListWatch
from dsd_client.swarm.peers.peer_list import MAX_PROBED_PEERS, MODEL_LIMIT, NO_LIMIT, ROUTING_LIMIT, PeerList
from dsd_client.swarm.peers.revocation_watch import RevocationWatch
from dsd_client.swarm.peers.swarm_listing import SwarmListing
from dsd_core.address import Address
from dsd_core.errors import DsdError, ErrorText, NoPeers, Refused, StorageFull, UsageError
from dsd_core.membership.ids import PeerId, handle_of
from dsd_core.membership.orders import Order
from dsd_core.membership.recommendation import recommended_drafter
from dsd_core.membership.record import PeerRecord, State, is_same_model
from dsd_core.network.access.founder import latest_order
from dsd_core.network.access.invitation import Anchor
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure, Transport
from dsd_core.planning.needs import SwarmModel, held_models
from dsd_core.planning.partition.sample import sample_pipelines
from dsd_core.planning.routes.nearby import choose_landmarks
from dsd_engine.model.shape import ModelShape

log = logging.getLogger(__name__)

PEER_CACHE_SECONDS = 2.0
"""The time for which a peer list and a selected pipeline stay cached unless something fails, in seconds."""
MAX_USED = ROUTING_LIMIT // 2
"""How many of its recent stages a client keeps in its sample of a large swarm."""
CHOOSING_SECONDS = 35.0
"""The time that a client without a model name waits for reachable peers to advertise a model, in seconds.

A restarted node looks for its former peers for up to 30 s (SEED_ROUNDS) before it chooses one.
"""
NO_ANSWER = ErrorText("no machine of the swarm answers", "check this machine's network", "start DSD on the others again")


def is_recent(at: float) -> bool:
    return asyncio.get_running_loop().time() - at < PEER_CACHE_SECONDS


class Roster:
    """The seed peers and the peers that they list, or a sample of a large swarm. Those that answer are saved in `last`."""

    def __init__(self, seeds: Seeds, transport: Transport, dialler: Dialler, excluded: Exclusions, last: LastSwarm) -> None:
        self._seeds = seeds
        self._dialler = dialler
        self._excluded = excluded
        self._last = last
        self._access = transport.access
        self._access.expect(seeds.host, seeds.introducers)
        self.gossips = isinstance(transport, Secure)
        self.directory = PeerDirectory(seeds.peers)
        self.revocations = RevocationWatch(self.directory, dialler, transport.access)
        self.discovery = PeerDiscovery(self.directory, dialler, seeds, last.of_private_swarm(seeds), self.revocations)
        self._watch = ListWatch(dialler)
        self._responder: Contact | None = None
        """The peer that gave the last list to watch, if its lists tell of new revocations."""
        self._key = str(transport.peer_id)
        self.looked_at = self._widened_at = -math.inf
        self.listed, self._listed_limit = PeerList(), NO_LIMIT
        """The last list of a model's peers, and the size that was asked for."""
        self.on_list: Callable[[PeerList], None] = lambda _: None
        self._silence: str | None = None
        self._used: dict[PeerId, bool] = {}
        """The stages of this client's pipelines, the latest last, and whether each was drawn. They may have its prefixes."""
        self.is_closed = False
        self._order: Order | None = None
        """The founder's latest order that any peer list has shown. A peer that lags behind may pass on an older one."""

    @property
    def has_answered(self) -> bool:
        """Whether any peer is known to answer. Without TLS nothing is known before a probe, and this is assumed."""
        return bool(self._dialler.answered) or (not self.gossips and bool(self.directory.candidates))

    @property
    def incompatible(self) -> tuple[PeerRecord, ...]:
        """The live machines of another protocol, as last listed."""
        return self.discovery.incompatible or self.listed.incompatible

    @property
    def _anchor(self) -> Anchor | None:
        return self._seeds.anchor or self._access.anchor

    def require_peers(self) -> None:
        if self.is_closed:
            raise UsageError("the client is closed", "ask inside `async with Client(...) as client`")
        self.revocations.require_admitted()
        if not (self.directory.candidates or self._seeds.code):
            raise NoPeers("no peer was named", "run `dsd up` on this machine", "pass --join HOST:PORT of a running dsd-node")

    async def cancel_calls(self) -> None:
        await self.revocations.close()
        await self._watch.close()

    def peer_at(self, address: Address) -> PeerId | None:
        """Return the peer that has answered at an address, or else the one that advertises it."""
        advertising = (peer for peer, record in self.directory.records.items() if address in record.addresses)
        return self._dialler.holders.get(address) or next(advertising, None)

    def reader_at(self, peer: PeerId, address: Address) -> dict[str, str | None]:
        """Describe a node that has seen a request, for `Stats.seen_by`."""
        record = self._dialler.record_of(peer)
        name = record.machine.name or None if record else None
        return {"peer_id": peer, "address": str(address), "name": name, "invitation": self._excluded.person_of(peer)}

    # -- the nodes of one model ----------------------------------------------------------------------------------------

    async def listing_of(self, model: ModelShape) -> SwarmListing:
        """Return the latest list of a model's nodes. It is refreshed unless it is recent."""
        await self.refresh(model)
        return SwarmListing(self.listed.alive, self._order, self.listed.departed, incompatible=self.listed.incompatible)

    async def follow_model(self, model: ModelShape) -> SwarmListing:
        """Return `listing_of(model)` for a caller that keeps asking. Nothing is sent until the list changes."""
        found = self._unchanged()
        if found is None:
            is_new = await self.refresh(model, to_watch=True)
            self._start_watch(self.listed if is_new else self.discovery.all_paused)
        found = found or self.listed
        return SwarmListing(found.alive, self._order, found.departed, self._silence, found.incompatible)

    def _unchanged(self) -> PeerList | None:
        """Return the watched list unless it may be outdated. Raises Refused once this client is known to be revoked."""
        self.revocations.require_admitted()
        if (found := self._watch.current) is None or self.revocations.is_revoked(found.responder):
            return None
        self.revocations.cross_check(found.responder)
        if found:
            self.directory.confirm(asyncio.get_running_loop().time())
        return found

    def _refresh_revocations(self, *, to_watch: bool) -> None:
        """Ask several peers, unless the watched list tells of new revocations. A request never relies on that one peer."""
        if to_watch and self._responder:
            self.revocations.cross_check(self._responder)
        else:
            self.revocations.refresh()

    def _start_watch(self, found: PeerList | None) -> None:
        if found is None:
            return
        self._responder = found.responder if found.version and not self.revocations.is_revoked(found.responder) else None
        if self._responder and not self.is_closed and self.revocations.catch_up(found.revocations_sequence):
            self._watch.start(found)

    async def refresh(self, model: ModelShape, limit: int = ROUTING_LIMIT, *, to_watch: bool = False) -> bool:
        """Refresh the peer list unless it is recent and long enough, and return whether a new list arrived."""
        now = asyncio.get_running_loop().time()
        is_too_short = self.listed.omitted and limit > self._listed_limit
        if (is_recent(self.looked_at) and not is_too_short) or not self.gossips:
            return False
        self._refresh_revocations(to_watch=to_watch)
        landmarks = self._landmarks() if limit == ROUTING_LIMIT else []
        found = await self.discovery.stages(model.manifest_hash, limit, self._wanted(), landmarks, to_watch=to_watch)
        if found is None:
            if self.discovery.is_unanswered:
                self._silence = self.discovery.silence or NO_ANSWER
            self.directory.note_unlisted(now)
            return False
        await self.revocations.reconsider(found)
        self.looked_at = now
        await self._adopt(found.filtered(lambda record: is_same_model(record.holding, model)), limit, self._key)
        return True

    @property
    def seeks_nearby(self) -> bool:
        """Whether the client asks for the nodes near it: only in a sampled public swarm, and only if it may use any node."""
        is_sample = bool(self.listed.omitted or self.listed.nearby)
        return is_sample and not self._seeds.swarm and not self._excluded.has_trust_list

    def _landmarks(self) -> list[PeerId]:
        """Return the nearest of the listed stages, by the probes that routing has sent them."""
        if not self.seeks_nearby:
            return []
        measured = {contact.peer: seconds for contact, seconds in self._dialler.round_trips.items()}
        usable = (peer for peer in self.directory.serving if peer in measured and peer not in self._excluded)
        return choose_landmarks({peer: measured[peer] for peer in usable})

    async def widen(self, model: ModelShape) -> bool:
        """Replace a list that has no usable pipeline, and return whether that happened.

        A revoked node's list gives way to a member's, and a sample to another one, drawn from the whole list.
        """
        if self.discovery.is_misled:
            self.looked_at = -math.inf
            return await self.refresh(model)
        now = asyncio.get_running_loop().time()
        if not self.listed.omitted or now - self._widened_at < RESELECT_SECONDS:
            return False
        self._widened_at = now
        if found := await self.discovery.stages(model.manifest_hash):
            usable = found.filtered(lambda record: is_same_model(record.holding, model) and record.peer not in self._excluded)
            self.looked_at, others = now, len(found.alive) - len(usable.alive)
            await self._adopt(replace(usable, omitted=found.omitted + others), MAX_PROBED_PEERS, secrets.token_hex(8))
        return bool(found)

    async def _adopt(self, found: PeerList, limit: int, key: str) -> None:
        """Make `found` the known list. It is sampled here if it has more than `limit` records."""
        if len(found.drawn) > limit:
            wanted = set(map(handle_of, self._wanted()))
            alive = tuple(await asyncio.to_thread(sample_pipelines, found.drawn, limit, key, wanted))
            found = replace(found, alive=alive, omitted=found.omitted + len(found.alive) - len(alive), nearby=frozenset())
        if found.omitted and not found.nearby:  # A sample without halves does not tell the wanted peers from the drawn ones.
            used_nearby = {peer for peer, was_drawn in self._used.items() if not was_drawn}
            found = replace(found, nearby=frozenset(record.peer for record in found.alive if record.peer in used_nearby))
        self.listed, self._listed_limit, self._silence = found, limit, None
        self.on_list(found)
        kept = self._excluded.trusted_among(found.alive) or self._used
        self.directory.update_from(found, asyncio.get_running_loop().time(), kept)

    def note_used(self, peers: Sequence[PeerId]) -> None:
        earlier = [(peer, was_drawn) for peer, was_drawn in self._used.items() if peer not in peers]
        latest = [(peer, self.directory.is_drawn(peer)) for peer in peers]
        self._used = dict([*earlier, *latest][-MAX_USED:])

    def _wanted(self) -> list[PeerId]:
        """Return the peers that every sample should have: the founder, the one that the user joined, and recent stages."""
        joined = (peer for _, peer in self._seeds.peers[:1] if peer)
        return [*([self._order.founder] if self._order else ()), *joined, *self._used]

    async def save_seeds(self) -> None:
        """Save the serving peers as seeds for the next run."""
        known = [
            (contact.address, contact.peer) for contact in self.directory.seeds_to_save(self._dialler.answered) if contact.peer
        ]
        if not known and not any(peer for _, peer in self._seeds.peers):
            return  # The peers may still be loading, so only the seed address is known.
        try:
            await asyncio.to_thread(self._last.keep, replace(self._seeds, host=self._access.host).token(known))
        except (StorageFull, UsageError) as error:
            log.warning("%s", error)

    # -- the nodes of all models ---------------------------------------------------------------------------------------

    async def served_models(self, *, wait: bool = True, with_seconds: bool = False) -> list[SwarmModel]:
        """List the models that the swarm serves, or none if no peer responds or advertises one.

        With `wait`, newly started nodes get time to choose their model. `with_seconds` adds the models of second nodes.
        """
        clock = asyncio.get_running_loop().time
        until, is_logged = clock() + CHOOSING_SECONDS, False
        while self.gossips:
            if found := await self._list_models():
                listing = self._listing(found)
                return [*listing.served, *listing.seconds] if with_seconds else listing.served
            is_reached = bool(self._dialler.answered) or self.discovery.without_stages is not None
            if not wait or not is_reached or self.discovery.incompatible or clock() + POLL_SECONDS > until:
                break
            if not is_logged:
                if not self._seeds.code and isinstance(error := await self._why_unlisted(), Refused):
                    raise error
                log.info("the swarm does not say yet which model it serves; waiting for that, %.0f s at most", CHOOSING_SECONDS)
                is_logged = True
            await asyncio.sleep(POLL_SECONDS)
        return []

    async def _list_models(self) -> PeerList | None:
        """List enough nodes to tell which models the swarm serves, and which of them is the most widespread."""
        found = await self.discovery.stages("", MODEL_LIMIT)
        if found and found.omitted and len(held_models(found.alive)) > 1:
            return await self.discovery.stages("", MAX_PROBED_PEERS)
        return found

    async def list_nodes(self, limit: int = NO_LIMIT, *, to_watch: bool = False) -> PeerList:
        """List the target nodes. If no known peer answers, raise Refused if all refuse this client, and otherwise NoPeers."""
        self._refresh_revocations(to_watch=to_watch)
        if found := await self.discovery.stages("", limit, self._wanted(), to_watch=to_watch):
            return found
        self.require_peers()
        if error := await self._why_unlisted():
            raise error
        return PeerList(relays=self.discovery.incompatible)

    async def _why_unlisted(self) -> DsdError | None:
        error = await why_unlisted(self._dialler, self.directory.candidates, self._seeds.swarm or b"")
        return NoPeers(self.discovery.silence) if isinstance(error, NoPeers) and self.discovery.silence else error

    async def weight_sources(self) -> tuple[PeerRecord, ...]:
        """List some nodes like `list_nodes`, and among them the founder, which vouches for the weights."""
        known, listing = self._order, self._listing(found := await self.list_nodes(MODEL_LIMIT))
        return (await self.list_nodes(MODEL_LIMIT)).alive if found.omitted and listing.order != known else found.alive

    async def follow(self) -> SwarmListing:
        """List the nodes, or a sample of a large swarm, and ask them in later calls too, so that the list outlasts the seeds.

        This mixes the peers of all models, so it is for a `Swarm` that selects no pipelines. Nothing is sent until the
        list changes.
        """
        if (unchanged := self._unchanged()) is not None:
            return self._listing(unchanged or PeerList(relays=unchanged.incompatible))
        found = await self.list_nodes(ROUTING_LIMIT, to_watch=True)
        self._start_watch(found or self.discovery.all_paused)
        if found:
            self.directory.update_from(found, asyncio.get_running_loop().time())
        return self._listing(found)

    def ordered(self, served: Sequence[SwarmModel]) -> SwarmModel | None:
        """Return the model that the founder has ordered, if it is in `served`, which comes from `served_models`."""
        return next((model for model in served if self._order and is_same_model(model, self._order.current)), None)

    async def successor(self, model: ModelShape) -> SwarmModel | None:
        """Return the model that has replaced `model` as the swarm's default, or None, also if no peer answers."""
        if self._anchor is None:  # Nobody can switch a public swarm without a host, so the round trip is saved.
            return None
        with suppress(DsdError):
            if found := await self._list_models():
                return self._listing(found).successor(model)
        return None

    async def has_replaced(self, model: ModelShape) -> bool:
        """Return whether any swarm, even a public one, has another default, and no request for `model` can still finish."""
        with suppress(DsdError):
            if self.gossips and (found := await self._list_models()):
                listing = self._listing(found)
                is_draining = any(each.state is State.DRAINING and is_same_model(each.holding, model) for each in found.alive)
                return listing.successor(model) is not None and not listing.is_ready(model) and not is_draining
        return False

    def _listing(self, found: PeerList) -> SwarmListing:
        orders = filter(None, (self._order, latest_order(found.alive, self._anchor)))
        self._order = max(orders, key=lambda order: order.sequence, default=None)
        return SwarmListing(found.alive, self._order, found.departed, incompatible=found.incompatible)

    async def all_models(self) -> SwarmListing:
        """List the nodes of all models for a status, or none if no peer answers."""
        with suppress(DsdError):
            if self.gossips and (found := await self.discovery.stages("", MAX_PROBED_PEERS)):
                return self._listing(found)
        return SwarmListing()

    async def other_models(self, model: ModelShape) -> dict[Contact, Refused]:
        found = await self.discovery.stages("", MAX_PROBED_PEERS) if self.gossips else None
        return refusals_of_other_models(found.alive if found else (), model)

    # -- drafters ------------------------------------------------------------------------------------------------------

    def recommended_drafter(self, model: ModelShape) -> str:
        """Return what the known peers of `model` recommend as its drafter, unchecked; it may be empty."""
        records = [record for record in self.directory.records.values() if record.peer not in self._excluded]
        return recommended_drafter(records, model)

    async def drafters(self, vocabulary_hash: str) -> AsyncGenerator[DrafterPeer, None]:
        """Yield the drafters with this vocabulary in the order in which they respond, except excluded ones."""
        async with aclosing(self.discovery.drafting_in(vocabulary_hash)) as found:
            async for drafter in found:
                if drafter.peer and drafter.peer not in self._excluded:
                    yield drafter
