"""Drafters of the swarm: a peer drafts for us, and when it stalls, lies or is gone, n-gram lookup does."""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import ExitStack, aclosing, suppress
from dataclasses import dataclass
from functools import partial
from typing import Self

from dsd_client.drafting import NgramSource, SessionDrafter
from dsd_client.peers.contact import PeerName, name_of
from dsd_core.address import Address
from dsd_core.decoding.choice.target import ChoiceRule
from dsd_core.decoding.drafting.contexts import Contexts, Proposal
from dsd_core.errors import DsdError, NoPeers, PeerLost, TimedOut
from dsd_core.membership.ids import PeerId
from dsd_core.network.shared_channels import SharedChannel
from dsd_core.network.status import errors_of
from dsd_core.network.stubs import draft_stub
from dsd_core.wire import VERSIONS
from dsd_core.wire.codec import rule_to_wire
from dsd_core.wire.drafts import TrunkSender, proposals_from_wire
from dsd_core.wire.v1 import drafter_pb2
from dsd_core.wire.versions import versions_from_wire

log = logging.getLogger(__name__)

OPEN_SECONDS = 2.0
"""Seconds that a peer may take to say that it drafts, and to open a session."""
SEARCH_SECONDS = 5.0
"""Seconds that a peer is looked for in all. Drafts wait for that, and what waits for drafts: not streaming."""
ANSWER_SECONDS = 2.0
"""Seconds that a request may take ..."""
READ_SECONDS = 0.01
"""... and seconds more for each token that the peer has to read first, or drafts in a row."""
AVOID_SECONDS = 60.0
"""Seconds for which a peer that failed comes after all others."""
LOOK_SECONDS = 60.0
"""Seconds from one search to the next, at least, where there was no peer, or it was lost."""
FIRST_POSITIONS = 2048
"""The most positions that a peer is asked for at first. It books all of them, and most talks need no more."""
FULL = 7 / 8
"""The share of a session's positions that a text may fill before it moves to a larger session. The rest is for its drafts."""


@dataclass(frozen=True, slots=True)
class DrafterPeer:
    """A peer that drafts, as it described itself."""

    address: Address
    channel: SharedChannel
    vocabulary_hash: str
    """Hex. It drafts for targets that number their tokens so."""
    peer: PeerId | None = None
    vocab_size: int = 0
    """Rows of its embedding, padding included; 0 if unknown."""

    @classmethod
    async def at(cls, address: Address, channel: SharedChannel, peer: PeerId | None = None) -> "DrafterPeer":
        """Ask. Raises DsdError, ProtocolError where the peer does not draft."""
        request = drafter_pb2.DescribeDrafterRequest(
            protocol_version=VERSIONS.newest, oldest_protocol_version=VERSIONS.oldest
        )
        with channel as used, errors_of(f"the drafter at {address}"):
            said = await draft_stub(used).DescribeDrafter(request, timeout=OPEN_SECONDS)
        theirs = versions_from_wire(said.protocol_version, said.oldest_protocol_version)
        VERSIONS.agree(theirs, peer=f"the drafter at {address}")
        return cls(address, channel, said.vocabulary_hash.hex(), peer, said.vocab_size)

    @property
    def name(self) -> PeerName:
        return name_of(self.address, self.peer)

    def __str__(self) -> str:
        return f"the drafter at {self.address}"


class RemoteDrafter:
    """One session at a drafter peer. Once it has failed it is of no further use. Close it."""

    def __init__(self, peer: DrafterPeer, vocab_size: int) -> None:
        """Use it once it is open. Raises PeerLost where the channel was closed meanwhile."""
        self.peer = peer
        self._vocab_size = vocab_size
        self._trunk = TrunkSender()
        self._has_read = False
        self._using = ExitStack()
        self._stub = draft_stub(self._using.enter_context(peer.channel))
        self._call = self._stub.StreamDrafts()

    async def open(self, rule: ChoiceRule, capacity: int) -> Self:
        """Itself, for texts of up to `capacity` positions. Raises what the peer said, and has closed it then."""
        self._most = capacity
        self._opening = drafter_pb2.OpenDrafts(capacity=min(capacity, FIRST_POSITIONS), sampling=rule_to_wire(rule))
        try:
            await self._exchange(drafter_pb2.StreamDraftsRequest(open=self._opening), OPEN_SECONDS)
        except BaseException:
            self.close()
            raise
        return self

    async def propose(self, contexts: Contexts, *, steps: int, candidates: int, least: float) -> tuple[Proposal, ...]:
        """Raises DsdError for whatever the peer did wrong."""
        longest = len(contexts.trunk) + max(map(len, contexts.tails), default=0)
        full = FULL if self._has_read else 1 / 2  # to move costs little before the prompt is read
        self._has_read = True
        if longest > full * self._opening.capacity and self._opening.capacity < self._most:
            await self._open_again(min(self._most, 2 * longest))
        message = self._trunk.to_wire(contexts, steps=steps, candidates=candidates, least=least)
        if 0 < self.peer.vocab_size < self._vocab_size:  # The target can sample padding, which the peer would refuse.
            for tokens in (message.trunk, message.tail_tokens):
                tokens[:] = [token if token < self.peer.vocab_size else 0 for token in tokens]
        seconds = ANSWER_SECONDS + READ_SECONDS * (len(message.trunk) + steps)
        answer = await self._exchange(drafter_pb2.StreamDraftsRequest(contexts=message), seconds)
        return proposals_from_wire(
            answer, contexts=len(contexts.tails), steps=steps, candidates=candidates, vocab_size=self._vocab_size
        )

    @property
    def has_ended(self) -> bool:
        """The peer has closed the session, as it does when it is asked nothing for long."""
        return self._call.done()

    def close(self) -> None:
        """The end of the stream is the end of the session."""
        self._call.cancel()
        self._using.close()

    async def _open_again(self, capacity: int) -> None:
        """Go on in a larger session, which reads the text again. The old one ends first, or both would count against us."""
        with suppress(TimeoutError), errors_of(str(self.peer)):
            async with asyncio.timeout(OPEN_SECONDS):
                await self._call.done_writing()
                await self._call.read()
        self._call.cancel()
        with errors_of(str(self.peer)):
            self._call, self._trunk = self._stub.StreamDrafts(), TrunkSender()
        self._opening.capacity = capacity
        await self._exchange(drafter_pb2.StreamDraftsRequest(open=self._opening), OPEN_SECONDS)

    async def _exchange(
        self, request: drafter_pb2.StreamDraftsRequest, seconds: float
    ) -> drafter_pb2.StreamDraftsResponse:
        try:
            with errors_of(str(self.peer)):
                async with asyncio.timeout(seconds):
                    await self._call.write(request)
                    answer = await self._call.read()
        except TimeoutError:
            raise TimedOut(f"{self.peer} did not answer in {seconds:.1f} s") from None
        if not isinstance(answer, drafter_pb2.StreamDraftsResponse):
            raise PeerLost(f"{self.peer} ended the session")
        return answer


class SwarmDrafter:
    """A session's drafter: a peer, which is looked for while the first frames are under way, and n-gram lookup where there is
    none. Whatever is wrong with the peer costs speed only."""

    is_local = False

    def __init__(
        self, find: Callable[[], Awaitable[RemoteDrafter]], instead: SessionDrafter, blame: Callable[[PeerName], None]
    ) -> None:
        """`find` opens a session, or raises DsdError where there is no peer; `blame` is told who failed later."""
        self.name = f"{instead.name}: a peer that drafts is being looked for"
        self._instead = instead
        self._blame = blame
        self._find = find
        self._remote: RemoteDrafter | None = None
        self._look()
        self._asking = asyncio.Lock()

    async def opened(self) -> None:
        await asyncio.wait([self._opening])
        self._opening.result()  # a bug is nothing that costs speed only

    async def propose(
        self, contexts: Contexts, *, steps: int, candidates: int, least: float = 0.0
    ) -> tuple[Proposal, ...]:
        async with self._asking:
            lacks_a_peer = self._opening.done() and (self._remote is None or self._remote.has_ended)
            if lacks_a_peer and asyncio.get_running_loop().time() > self._looked_at + LOOK_SECONDS:
                self._leave()
                self._look()
            await self.opened()
            if self._remote is not None:
                try:
                    return await self._remote.propose(contexts, steps=steps, candidates=candidates, least=least)
                except DsdError as failure:
                    self._blame(self._remote.peer.name)
                    self._give_up(failure)
        return await self._instead.propose(contexts, steps=steps, candidates=candidates, least=least)

    async def close(self) -> None:
        self._opening.cancel()
        await asyncio.wait([self._opening])
        self._leave()
        await self._instead.close()

    def _look(self) -> None:
        self._looked_at = asyncio.get_running_loop().time()
        self._opening = asyncio.create_task(self._open())

    async def _open(self) -> None:
        try:
            self._remote = await self._find()
            self.name = str(self._remote.peer)
        except DsdError as failure:
            self._give_up(failure)

    def _give_up(self, failure: DsdError) -> None:
        before, self.name = self.name, f"{self._instead.name}: {failure}"
        if self.name != before:
            log.warning("%s; drafting with n-gram lookup", failure)
        self._leave()

    def _leave(self) -> None:
        if self._remote is not None:
            self._remote.close()
        self._remote = None


class SwarmSource:
    """Drafts with a peer of the swarm: the first to answer of those that have not failed lately."""

    def __init__(
        self, find: Callable[[], AsyncGenerator[DrafterPeer, None]], instead: NgramSource, vocab_size: int
    ) -> None:
        """`find` tells the drafters that there are, the first to answer first."""
        self._find = find
        self._instead = instead
        self._vocab_size = vocab_size
        self._failed: dict[PeerName, float] = {}
        """When each failed last."""

    async def open(self, rule: ChoiceRule, capacity: int) -> SwarmDrafter:
        instead = await self._instead.open(rule, capacity)
        return SwarmDrafter(partial(self._opened, rule, capacity), instead, self._blame)

    async def _opened(self, rule: ChoiceRule, capacity: int) -> RemoteDrafter:
        """A session at the first peer that takes it. Raises what the last one said."""
        said: DsdError = NoPeers("no peer of the swarm drafts for this model")
        try:
            # What was opened is not lost to the deadline while the search is being closed.
            async with aclosing(self._candidates()) as peers, asyncio.timeout(SEARCH_SECONDS):
                async for peer in peers:
                    try:
                        return await RemoteDrafter(peer, self._vocab_size).open(rule, capacity)
                    except DsdError as failure:
                        self._blame(peer.name)
                        said = failure
        except TimeoutError:
            raise TimedOut(f"no peer of the swarm began to draft in {SEARCH_SECONDS:g} s") from None
        raise said

    async def _candidates(self) -> AsyncGenerator[DrafterPeer, None]:
        """Those that failed lately come last, whoever failed first before the others."""
        since = asyncio.get_running_loop().time() - AVOID_SECONDS
        self._failed = {name: failed_at for name, failed_at in self._failed.items() if failed_at > since}
        failed = []
        async with aclosing(self._find()) as peers:
            async for peer in peers:
                if peer.name in self._failed:
                    failed.append(peer)
                else:
                    yield peer
        for peer in sorted(failed, key=lambda peer: self._failed.get(peer.name, since)):
            yield peer

    def _blame(self, name: PeerName) -> None:
        self._failed[name] = asyncio.get_running_loop().time()
