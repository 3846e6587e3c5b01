"""Fetches peer lists from the swarm. One response is enough, because gossip gives all peers the same list."""

import asyncio
import logging
import math
import os
import random
from collections.abc import AsyncGenerator, Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TypeVar

from dsd_client.swarm.failover.timers import PROBE_WAIT_SECONDS, UNWATCHED_SECONDS
from dsd_client.swarm.peers.contact import Contact, PeerName
from dsd_client.swarm.peers.dialler import Dialler
from dsd_client.swarm.peers.directory import PeerDirectory
from dsd_client.swarm.peers.drafter_peer import DrafterPeer
from dsd_client.swarm.peers.peer_list import NO_LIMIT, PeerList, list_drafters, list_stages
from dsd_client.swarm.peers.revocation_watch import RevocationWatch
from dsd_core.address import Address
from dsd_core.errors import Code, DsdError, ErrorText, NoPeers, OutOfCapacity, ProtocolError, Refused
from dsd_core.membership.departures import Departure
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord
from dsd_core.network.seeds import NOT_ON_LAN, Seeds
from dsd_core.planning.partition.sample import WHOLE_LIST
from dsd_core.reporting.missing_machines import describe_silence
from dsd_core.system.tasks import TaskSet, cancel_all, first_of

log = logging.getLogger(__name__)

Found = TypeVar("Found", list[PeerRecord], PeerList)
Query = Callable[[], Coroutine[object, object, Found]]
ListAt = Callable[[Contact], Coroutine[object, object, PeerList]]

QUERY_FANOUT = 3
"""The number of peers queried concurrently, since some may be gone or frozen."""
HEDGE_SECONDS = 0.5
"""The head start of a query over costly further ones: for a large swarm's list, or a search of the LAN or all seeds."""
LAN_IS_OFF = ErrorText("$DSD_NO_LAN forbids searching the LAN for this join code", "add an address: --join CODE@HOST")
LAN_SECONDS = 4.0
"""The duration of a search of the LAN or of all seeds, in seconds. mDNS repeats its query after one second."""
MAX_LAN_QUERIES = 32
"""The maximum number of concurrent queries to addresses from mDNS."""


class PeerDiscovery:
    """Discovers stages and drafters by querying a new random sample of the known peers each time."""

    def __init__(
        self, directory: PeerDirectory, dialler: Dialler, seeds: Seeds, saved: Seeds, revocations: RevocationWatch
    ) -> None:
        """Restrict discovery to the members of the swarm of `seeds`. `saved` are further ones, from an earlier run."""
        self._seeds = seeds
        self._all_seeds = [Contact(*seed) for seed in dict.fromkeys([*seeds.peers, *saved.peers])]
        self._revocations = revocations
        self._directory = directory
        self._dialler = dialler
        self._swarm = seeds.swarm or b""
        self.departed: tuple[Departure, ...] = ()
        """The departures in the last list of stages."""
        self.is_unanswered = False
        """Whether no peer has answered the last query for stages."""
        self.unanswered_since, self.unanswered_at = math.inf, -math.inf
        """The event loop times at which the present silence began, and at which a query last reached no peer."""
        self.silence: str | None = None
        """Names the swarm's only relay in that case."""
        self.without_stages: PeerList | None = None
        """The answer to the last query for stages if it lists none. One that lists a paused machine is preferred."""
        self._last = PeerList()
        self._answers = self._refusals = 0
        self._hedge_seconds = 0.0

    @property
    def all_paused(self) -> PeerList | None:
        """An answer to the last query for stages that lists none, but some machine that is paused or incompatible."""
        found = self.without_stages
        return found if found is not None and any(each.is_paused or each.is_incompatible for each in found.relays) else None

    @property
    def incompatible(self) -> tuple[PeerRecord, ...]:
        """The machines of another protocol in an answer to the last query for stages that lists none."""
        return self.without_stages.incompatible if self.without_stages is not None else ()

    @property
    def is_misled(self) -> bool:
        """Whether the last list came from a revoked node, to which all members seem gone."""
        return self._revocations.is_revoked(self._last.responder)

    async def stages(
        self,
        manifest_hash: str,
        limit: int = NO_LIMIT,
        wanted: Sequence[PeerId] = (),
        landmarks: Sequence[PeerId] = (),
        *,
        to_watch: bool = False,
    ) -> PeerList | None:
        """List the stages of a model, or of all models if `manifest_hash` is "". Return None if no queried peer knows any.

        `limit`, `wanted` and `landmarks` are those of `list_stages`. Raises NoPeers if a join code was given without a host,
        and no node of its swarm responds, and Refused if they give no list because this client is revoked. A list `to_watch`
        comes from the peer whose connection is cheapest to keep, if that answers soon.
        """
        ask = partial(self._stages_at, manifest_hash=manifest_hash, limit=limit, wanted=wanted, landmarks=landmarks)
        sample = self._sample_contacts(to_watch=to_watch)
        queries: list[Query[PeerList]] = [partial(ask, contact) for contact in sample]
        if not (self._answers or self._refusals):  # The whole sample may be stale, and no list has named other peers yet.
            queries += [partial(self._stages_at_spare_seed, ask, seed) for seed in self._all_seeds if seed not in sample]
        is_lan_off = os.environ.get("DSD_NO_LAN", "").strip().lower() in ("1", "true", "t", "yes", "y", "on")  # as for a flag
        if self._seeds.may_be_on_lan and not is_lan_off:
            queries.append(partial(self._stages_on_lan, ask, delay=HEDGE_SECONDS if queries else 0.0))
        clock = asyncio.get_running_loop().time
        answers, refusals, began, self.without_stages = self._answers, self._refusals, clock(), None
        # Saved seeds may be stale, so the first list does not wait for them one by one.
        found = await _first_answer(queries, HEDGE_SECONDS if to_watch and self._dialler.answered else self._hedge_seconds)
        if found is None:  # A revoked node lists only itself. But it may have been invited again, which its record shows.
            found = await _first_answer([partial(ask, each) for each in self._revocations.revoked()[:QUERY_FANOUT]], 0.0)
        self.is_unanswered = self._answers == answers
        is_cut_off = self.is_unanswered and self._refusals == refusals  # A peer that gives no list has still been reached.
        if began - self.unanswered_at > UNWATCHED_SECONDS:  # An earlier silence may have ended meanwhile.
            self.unanswered_since = math.inf
        self.unanswered_since = min(self.unanswered_since, began) if is_cut_off else math.inf
        self.unanswered_at = clock() if is_cut_off else self.unanswered_at
        self.silence = describe_silence([*self._last.alive, *self._last.relays]) if self.is_unanswered else None
        if found:
            self._last, self.without_stages = found, None
            self._hedge_seconds = HEDGE_SECONDS if len(found.alive) + found.omitted > WHOLE_LIST else 0.0
            # Without its record, an absent machine would count as revoked or untrusted, and nobody would wait for it.
            departed = [each.record for each in found.departed if not self._dialler.record_of(each.record.peer)]
            self._dialler.learn([*departed, *found.suspected, *found.alive, *found.relays])
            self.departed = found.departed
            return found
        if self.is_unanswered:
            await self._revocations.explain_silence()
        if self._seeds.code and self._seeds.may_be_on_lan and not self._dialler.answered:
            raise NoPeers(LAN_IS_OFF if is_lan_off else NOT_ON_LAN)
        return None

    async def _stages_at_spare_seed(self, list_at: ListAt, seed: Contact) -> PeerList:
        """Ask a seed if no other peer answers soon. It becomes a candidate only if it answers: silent ones delay probes."""
        await asyncio.sleep(HEDGE_SECONDS)
        with suppress(TimeoutError):
            async with asyncio.timeout(LAN_SECONDS):
                return PeerList() if self._answers else await self._adopt_seed(list_at, seed)
        return PeerList()

    async def _adopt_seed(self, list_at: ListAt, contact: Contact) -> PeerList:
        found = await list_at(contact)
        if contact in self._dialler.answered:
            self._directory.add_seed(contact)
        return found

    async def _stages_on_lan(self, list_at: ListAt, delay: float) -> PeerList:
        """Search the LAN after `delay` seconds, and return the first peer list of a node that is found there."""
        await asyncio.sleep(delay)
        from dsd_core.network.joining import mdns  # imported lazily: most clients do not need zeroconf

        queries, answers = TaskSet(), asyncio.Queue[PeerList](1)

        async def ask(contact: Contact) -> None:
            found = await self._adopt_seed(list_at, contact)
            if found and answers.empty():
                answers.put_nowait(found)

        def introduce(peer: PeerId, addresses: tuple[Address, ...]) -> None:
            for address in addresses[: MAX_LAN_QUERIES - len(queries)]:
                queries.start(ask(Contact(address, peer)))

        try:
            with suppress(OSError):  # The time is up, or there is no multicast.
                async with asyncio.timeout(LAN_SECONDS):
                    return await first_of(answers.get(), mdns.search(self._seeds, introduce)) or PeerList()
            return PeerList()
        finally:
            await cancel_all(queries)

    async def _stages_at(
        self, contact: Contact, manifest_hash: str, limit: int, wanted: Sequence[PeerId], landmarks: Sequence[PeerId]
    ) -> PeerList:
        try:
            peer, channel = await self._dialler.dial(contact)
            with channel as used:
                found = await list_stages(used, manifest_hash, self._swarm, limit, wanted, landmarks)
        except DsdError as error:
            log.debug("%s", error)
            is_member = isinstance(error, Refused) and error.code not in (Code.IMPOSTOR, Code.PRIVATE_SWARM)
            self._refusals += isinstance(error, ProtocolError | OutOfCapacity)
            if is_member and contact.peer and self._seeds.code:  # It can say whether the code is retired.
                self._dialler.mark_verified(contact)
            return PeerList()
        self._answers += 1
        self._revocations.access.hear_of_host(peer, found.host_key)
        if found or self._seeds.code:  # A node without a list may have just started, and is then worth waiting for.
            self._dialler.mark_verified(Contact(contact.address, peer))
        found = replace(found, responder=Contact(contact.address, peer))
        if self.all_paused is None and not found:
            self.without_stages = found
        return found

    async def drafters(self) -> list[PeerRecord]:
        """List the records of the swarm's drafters, regardless of vocabulary."""
        queries = [partial(self._drafters_at, contact) for contact in self._sample_contacts()]
        found = await _first_answer(queries, self._hedge_seconds) or []
        self._dialler.learn(found)
        return found

    async def _drafters_at(self, contact: Contact) -> list[PeerRecord]:
        try:
            async with asyncio.timeout(PROBE_WAIT_SECONDS):
                _, channel = await self._dialler.dial(contact)
                with channel as used:
                    return await list_drafters(used, self._swarm)
        except (DsdError, TimeoutError) as error:
            log.debug("%s", error)
            return []

    async def drafting_in(self, vocabulary_hash: str) -> AsyncGenerator[DrafterPeer, None]:
        """Yield the drafters with this vocabulary in the order in which they respond, skipping unresponsive peers."""
        discovered = map(Contact.of, await self.drafters())
        contacts = self._dialler.known([*self._directory.named, *discovered])
        queries = [asyncio.create_task(self._describe_drafter(contact)) for contact in contacts]
        found = set[PeerName]()
        try:
            for answer in asyncio.as_completed(queries):
                try:
                    drafter = await answer
                except DsdError as error:
                    log.debug("no drafter: %s", error)
                else:
                    if drafter.vocabulary_hash == vocabulary_hash and drafter.name not in found:
                        found.add(drafter.name)
                        yield drafter
        finally:
            await cancel_all(queries)

    async def _describe_drafter(self, contact: Contact) -> DrafterPeer:
        peer, channel = await self._dialler.dial(contact)
        with self._dialler.asking(Contact(contact.address, peer), channel):
            return await DrafterPeer.at(contact.address, channel, peer)

    def _sample_contacts(self, *, to_watch: bool = False) -> list[Contact]:
        listed = self._dialler.known(self._directory.queryable)
        admitted = [contact for contact in listed if not self._revocations.is_revoked(contact)]
        known = self._revocations.members() if self.is_misled else admitted
        random.shuffle(known)
        if self.is_misled or not self._directory.serving:  # Most seeds, or peers of earlier lists, may be stale.
            known.sort(key=lambda contact: contact not in self._dialler.answered)
        if to_watch:
            own = {seed.peer or self._dialler.holders.get(seed.address) for seed in self._directory.on_this_machine} - {None}
            known.sort(key=lambda contact: (contact.peer not in own, self._dialler.needs_relay(contact.peer)))
        # A peer is tried at all of its addresses, since only one may work.
        names = list(dict.fromkeys(contact.name for contact in known))[:QUERY_FANOUT]
        sample = [contact for contact in known if contact.name in names]
        if all(self._dialler.needs_relay(contact.peer) for contact in sample):  # One dead relay may cut all of them off.
            sample += [contact for contact in known if not self._dialler.needs_relay(contact.peer)][:QUERY_FANOUT]
        if self.is_unanswered:  # A peer that was loading may be the only one to know the others' new addresses.
            sample += self._sample_spare_contacts(self._directory.late_candidates, besides=sample)
            sample += self._sample_spare_contacts(self._directory.nearby, besides=sample)
        return sample

    def _sample_spare_contacts(self, contacts: Sequence[Contact], besides: Sequence[Contact]) -> list[Contact]:
        """Return a few of the `contacts`, which are asked only when the usual ones are silent."""
        spare = self._dialler.known(contacts)
        unasked = [contact for contact in spare if contact not in besides and not self._revocations.is_revoked(contact)]
        return random.sample(unasked, min(len(unasked), QUERY_FANOUT))


async def _first_answer(queries: Sequence[Query[Found]], hedge_seconds: float) -> Found | None:
    """Return the first non-empty result, or None. A query starts `hedge_seconds` after the one before, or when one fails."""
    waiting, running = list(queries), set[asyncio.Task[Found]]()
    try:
        while waiting or running:
            for _ in waiting[: 1 if hedge_seconds else None]:
                running.add(asyncio.create_task(waiting.pop(0)()))
            done, running = await asyncio.wait(
                running, timeout=hedge_seconds if waiting else None, return_when=asyncio.FIRST_COMPLETED
            )
            if found := next(filter(None, [task.result() for task in done]), None):
                return found
        return None
    finally:
        await cancel_all(running)
