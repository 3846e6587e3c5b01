"""The peers of a swarm, and which of them serve the model."""

import asyncio
import logging
import math
from collections.abc import AsyncGenerator, Mapping, Sequence

from dsd_client.peers.chain_choice import ANY, Wishes
from dsd_client.peers.chain_finder import SOON_SECONDS as SOON_SECONDS
from dsd_client.peers.chain_finder import ChainFinder
from dsd_client.peers.contact import Contact, PeerName
from dsd_client.peers.dialler import MAX_ANSWERED, Dialler
from dsd_client.peers.directory import Directory
from dsd_client.peers.informants import ASKED as ASKED
from dsd_client.peers.informants import Found as Found
from dsd_client.peers.informants import Informants
from dsd_client.peers.stage import CALL_SECONDS as CALL_SECONDS
from dsd_client.peers.stage import Stage
from dsd_client.remote_drafter import DrafterPeer
from dsd_core.address import Address
from dsd_core.chains.needs import WantedModel, served_models
from dsd_core.errors import DsdError, NoPeers, NotCovered, Refused, StorageFull, UsageError
from dsd_core.membership.ids import PeerId
from dsd_core.membership.recommendation import recommended_drafter
from dsd_core.membership.record import PeerRecord, is_same_model
from dsd_core.model.shape import ModelShape
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.last_swarm import LastSwarm
from dsd_core.network.seeds import Seeds
from dsd_core.network.shared_channels import SharedChannels
from dsd_core.network.transport import Secure, Transport
from dsd_core.old_names import old_keywords

log = logging.getLogger(__name__)

LOOK_SECONDS = 2.0
"""Seconds for which a list of peers is good, and what they said of themselves, where nothing has failed since."""
PAUSE_SECONDS = 0.3
"""Seconds between two looks at peers that load, or may be coming."""
MEETING_SECONDS = 3.0
"""Seconds for which a client that never had a chain waits for layers that nobody is known to hold. Nodes that were started
together may not have met yet; with more, who really lacks a node would be told late."""
CHOOSING_SECONDS = 35.0
"""Seconds for which a client that named no model waits for peers that answer and do not say what they serve. A node that comes
back looks for those whom it knew for up to 30 (SEED_ROUNDS of dsd_node/node.py) before it chooses."""


class Swarm:
    """The peers that were named, those that they know, and a channel to each. Close it."""

    def __init__(
        self, seeds: Seeds, transport: Transport, last: LastSwarm | None = None, banned: BannedPeers | None = None
    ) -> None:
        """Those that were found are kept in `last`; those `banned` are in no chain."""
        self._seeds = seeds
        self._last = last or LastSwarm(None)
        self._banned = banned or BannedPeers(None)
        self._gossips = isinstance(transport, Secure)
        self._channels = SharedChannels(transport)
        self._dialler = Dialler(transport, self._channels)
        self._directory = Directory(seeds.peers)
        self._finder = ChainFinder(self._directory, self._dialler, self._banned)
        self._informants = Informants(self._directory, self._dialler, seeds.swarm or b"")
        self._looked_at = -math.inf
        self._chosen: dict[tuple[ModelShape, Wishes], tuple[float, tuple[Stage, ...]]] = {}
        """For each model, and what the last stage must know: when the last chain was chosen among all stages that there are,
        and the chain."""
        self._has_found = False
        """Whether there ever was a chain."""
        self._is_closed = False

    async def close(self) -> None:
        self._is_closed = True
        self._chosen.clear()
        await self._channels.close()

    async def pause(self) -> None:
        """Close all connections. Nobody is dialled before `resume`."""
        self._chosen.clear()
        await self._channels.pause()

    def resume(self) -> None:
        self._channels.resume()

    # -- a chain -------------------------------------------------------------------------------------------------------

    async def chain(self, model: ModelShape, wishes: Wishes = ANY, *, patience: float = 0.0) -> tuple[Stage, ...]:
        """The stages to send to, in order. A peer that does not answer is waited for only where no chain does without it, and
        peers that load what is missing for `patience` seconds. Before the first chain layers that nobody is known to hold are
        waited for too, for a moment. Without wishes it may be the chain that was chosen a moment ago.

        Raises NoPeers, Refused, NotCovered or TimedOut.
        """
        clock = asyncio.get_running_loop().time
        began, said = clock(), set[type[DsdError]]()
        while True:
            try:
                found = await self._chain(model, wishes)
            except (Refused, NotCovered) as gap:
                seconds = min(patience, self._seconds_worth_waiting(gap))
                if clock() + PAUSE_SECONDS > began + seconds:
                    raise
                if type(gap) not in said:
                    whom = "it" if isinstance(gap, Refused) else "one that may be coming"
                    log.info("%s; waiting for %s, %.0f s at most", str(gap).partition(";")[0], whom, seconds)
                    said.add(type(gap))
                if isinstance(gap, NotCovered):
                    self._looked_at = -math.inf  # Who has come since is in no list that we have.
            else:
                self._has_found = True
                return found
            await asyncio.sleep(PAUSE_SECONDS)

    def _seconds_worth_waiting(self, gap: Refused | NotCovered) -> float:
        if isinstance(gap, Refused):
            return math.inf if gap.is_loading else 0.0
        return MEETING_SECONDS if self._gossips and not self._has_found else 0.0

    async def _chain(self, model: ModelShape, wishes: Wishes) -> tuple[Stage, ...]:
        if not wishes.are_lasting:
            return await self._choose(model, wishes)
        chosen_at, chosen = self._chosen.get((model, wishes), (-math.inf, ()))
        is_old = asyncio.get_running_loop().time() - chosen_at >= LOOK_SECONDS
        if is_old or any(stage.peer in self._banned or stage.channel.is_closed for stage in chosen):
            chosen = await self._choose(model, wishes)
            self._chosen[model, wishes] = asyncio.get_running_loop().time(), chosen
        return chosen

    def choose_anew(self) -> None:
        """A chain has failed: the next one is chosen by what its stages say then."""
        self._chosen.clear()

    async def _choose(self, model: ModelShape, wishes: Wishes) -> tuple[Stage, ...]:
        self._require_peers()
        has_news = await self._look_around(model)
        try:
            return await self._finder.find(model, wishes)
        finally:
            if has_news:
                await self._remember()

    def worth_most(
        self, soonest: tuple[Stage, ...], known: Mapping[tuple[PeerName, ...], int], wishes: Wishes
    ) -> tuple[Stage, ...]:
        """The chain whose answer should be there first: the soonest one, or one that has read some first tokens of the prompt
        before. `known` says how many."""
        return self._finder.worth_most(soonest, known, wishes)

    def traversal_seconds(self, stages: Sequence[Stage]) -> float:
        """What a frame is predicted to take through a chain, by what is known now."""
        return self._finder.traversal_seconds(stages)

    async def measured_again(self, stages: Sequence[Stage], times: int) -> list[Stage]:
        """The same stages, after so many more looks at each. One that does not answer stays as it was known."""
        return await self._finder.measured_again(stages, times)

    # -- all peers -----------------------------------------------------------------------------------------------------

    async def look_at_all(
        self, model: ModelShape
    ) -> tuple[Mapping[PeerId, PeerRecord], Mapping[Contact, Stage | DsdError]]:
        """All that the peers of a model say of themselves, and what each answers, or why it does not. Raises NoPeers."""
        self._require_peers()
        has_news = await self._look_around(model)
        answers = await self._finder.answers(self._directory.everybody, model)
        if has_news:
            await self._remember()
        return self._directory.records, answers

    @old_keywords(address="peer")
    def is_suspected(self, peer: PeerId | Address | None) -> bool:
        """Whether others say of a peer, or of any at an address, that it does not answer. Whoever answers us is not to be
        suspected."""
        return self._directory.is_suspected(peer)

    async def served_models(self, *, wait: bool = True) -> list[WantedModel]:
        """Those that can be asked; none where nobody answers, or says what it serves. Nodes that were just started may still be
        finding out; `wait` gives them time."""
        clock = asyncio.get_running_loop().time
        until, is_said = clock() + CHOOSING_SECONDS, False
        while self._gossips:
            if found := await self._informants.stages(""):
                return served_models(found.alive)
            if not wait or not self._dialler.answered or clock() + PAUSE_SECONDS > until:
                break
            if not is_said:
                log.info("the swarm does not say yet which model it serves; waiting for that, %.0f s at most", CHOOSING_SECONDS)
                is_said = True
            await asyncio.sleep(PAUSE_SECONDS)
        return []

    def recommended_drafter(self, model: ModelShape) -> str:
        """Return what the known peers of `model` recommend as its drafter, unchecked; it may be empty."""
        records = [record for record in self._directory.records.values() if record.peer not in self._banned]
        return recommended_drafter(records, model)

    async def known_drafters(self) -> list[PeerRecord]:
        """The drafters that peers know of, whatever they draft for."""
        return await self._informants.drafters()

    def drafters(self, vocabulary_hash: str) -> AsyncGenerator[DrafterPeer, None]:
        """The peers that draft in a vocabulary, as they answer. Peers that do not answer do not draft."""
        return self._informants.drafting_in(vocabulary_hash)

    def _require_peers(self) -> None:
        if self._is_closed:
            raise UsageError("the client is closed; ask inside `async with Client(...) as client`")
        if not self._directory.candidates:
            raise NoPeers("no peer was named; pass --join HOST:PORT of a running dsd-node, or try `dsd-client demo`")

    async def _look_around(self, model: ModelShape) -> bool:
        """Ask others whom they know, unless that was done a moment ago. Returns whether somebody has told."""
        now = asyncio.get_running_loop().time()
        if now - self._looked_at < LOOK_SECONDS or not self._gossips:
            return False
        found = await self._informants.stages(model.manifest_hash)
        if found is None:
            self._directory.forget_expired(now)
            return False
        self._looked_at = now
        found = found.of(lambda record: is_same_model(record.holding, model))
        self._directory.hear(found, asyncio.get_running_loop().time())
        return True

    async def _remember(self) -> None:
        """Whom to dial the next time."""
        known = [(contact.address, contact.peer) for contact in self._directory.lasting(self._dialler.answered) if contact.peer]
        if not known and not any(peer for _, peer in self._seeds.peers):
            return  # They may load yet: the address that was named is all there is.
        try:
            await asyncio.to_thread(self._last.keep, self._seeds.token(known))
        except (StorageFull, UsageError) as error:
            log.warning("%s", error)


MAX_PROVEN = MAX_ANSWERED  # by the names of the first release
