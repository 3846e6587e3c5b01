"""Remote drafting on a peer of the swarm, with a fallback to n-gram lookup if the peer stalls, misbehaves or leaves."""

import asyncio
import hashlib
import hmac
import logging
import secrets
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import ExitStack, aclosing, suppress
from functools import partial
from typing import Self

from dsd_client.swarm.conversation_options import ChatKey
from dsd_client.swarm.failover.timers import SIDE_CALL_SECONDS
from dsd_client.swarm.peers.contact import PeerName
from dsd_client.swarm.peers.drafter_peer import DrafterPeer
from dsd_core.errors import DsdError, NoPeers, PeerLost, Refused, TimedOut
from dsd_core.membership.ids import PeerId
from dsd_core.network.rpc.stubs import draft_stub
from dsd_core.network.status import errors_of
from dsd_core.speculation.drafting.contexts import Contexts, Proposal
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.wire.chats import chat_label
from dsd_core.wire.codec import rule_to_wire
from dsd_core.wire.drafts import TrunkSender, proposals_from_wire
from dsd_core.wire.v1 import drafter_pb2
from dsd_engine.drafters.local import NgramSource, SessionDrafter

log = logging.getLogger(__name__)

SEARCH_SECONDS = 5.0
"""The time limit for finding a drafter peer, in seconds. Drafts wait for the search; streaming decoding continues meanwhile."""
ANSWER_SECONDS = 2.0
"""The base time limit of a draft request, in seconds."""
PER_TOKEN_SECONDS = 0.01
"""Seconds added to a draft request's time limit for each token to prefill and each draft step."""
AVOID_SECONDS = 60.0
"""Seconds for which a failed drafter peer is tried only after all others."""
SEARCH_INTERVAL_SECONDS = 60.0
"""The minimum interval between searches while a session has no drafter peer, in seconds."""
INITIAL_KV_TOKENS = 2048
"""The maximum initial KV capacity of a draft session, in tokens. The peer reserves all of it, and most conversations fit."""
FULL = 7 / 8
"""The fraction of a draft session's KV capacity that the context may fill before it is enlarged. The rest is for drafts."""

Exclusion = Callable[[DrafterPeer], DsdError | None]
"""Returns the reason if a peer has been revoked or banned. A conversation may stay open for hours."""


class RemoteDrafter:
    """One session on a drafter peer. It must be closed, and cannot be reused after a failure."""

    def __init__(self, peer: DrafterPeer, vocab_size: int) -> None:
        """Start the draft stream; call `open` before use. Raise PeerLost if the channel has been closed."""
        self.peer = peer
        self._vocab_size = vocab_size
        self._trunk = TrunkSender()
        self._has_prefilled = self._is_follow_up = False
        self._using = ExitStack()
        self._stub = draft_stub(self._using.enter_context(peer.channel))
        self._call = self._stub.StreamDrafts()

    async def open(self, rule: ChoiceRule, capacity: int, caller_tag: bytes = b"") -> Self:
        """Open the session for up to `capacity` tokens and return it. On failure, close it and raise the peer's error.

        With a `caller_tag`, the peer continues the prefix that it has cached under that tag, and caches this one.
        """
        self._max_capacity = capacity
        self._opening = drafter_pb2.OpenDrafts(
            capacity=min(capacity, INITIAL_KV_TOKENS), sampling=rule_to_wire(rule), caller_tag=caller_tag
        )
        try:
            await self._exchange(drafter_pb2.StreamDraftsRequest(open=self._opening), SIDE_CALL_SECONDS)
        except BaseException:
            self.close()
            raise
        return self

    async def propose(self, contexts: Contexts, *, steps: int, candidates: int, least: float) -> tuple[Proposal, ...]:
        """Request one proposal per context. Raise DsdError if the peer fails, times out or responds incorrectly."""
        longest = len(contexts.trunk) + max(map(len, contexts.tails), default=0)
        full = FULL if self._has_prefilled else 1 / 2  # Reopening is cheap before the prefill.
        self._has_prefilled = True
        if longest > full * self._opening.capacity and self._opening.capacity < self._max_capacity:
            await self._open_again(min(self._max_capacity, 2 * longest))
        message = self._trunk.to_wire(contexts, steps=steps, candidates=candidates, least=least)
        if 0 < self.peer.vocab_size < self._vocab_size:  # The target can sample padding, which the peer would refuse.
            for tokens in (message.trunk, message.tail_tokens):
                tokens[:] = [token if token < self.peer.vocab_size else 0 for token in tokens]
        seconds = ANSWER_SECONDS + PER_TOKEN_SECONDS * (len(message.trunk) + steps)
        request = drafter_pb2.StreamDraftsRequest(contexts=message, is_follow_up=self._is_follow_up)
        self._is_follow_up = False
        answer = await self._exchange(request, seconds)
        return proposals_from_wire(
            answer, contexts=len(contexts.tails), steps=steps, candidates=candidates, vocab_size=self._vocab_size
        )

    def note_request(self) -> None:
        """Let the peer count a request that begins now. It counts the first one with its first draft."""
        self._is_follow_up = self._has_prefilled

    @property
    def has_ended(self) -> bool:
        """True if the peer has closed the session, as it does after an idle timeout."""
        return self._call.done()

    def close(self) -> None:
        """End the session by cancelling its stream."""
        self._call.cancel()
        self._using.close()

    async def _open_again(self, capacity: int) -> None:
        """Move to a larger session, which prefills again unless the peer caches the prefix.

        The old one is closed first, or both would count against the quota.
        """
        with suppress(TimeoutError), errors_of(str(self.peer)):
            async with asyncio.timeout(SIDE_CALL_SECONDS):
                await self._call.done_writing()
                await self._call.read()
        self._call.cancel()
        with errors_of(str(self.peer)):
            self._call, self._trunk = self._stub.StreamDrafts(), TrunkSender()
        self._opening.capacity = capacity
        await self._exchange(drafter_pb2.StreamDraftsRequest(open=self._opening), SIDE_CALL_SECONDS)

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
    """A session's drafter that uses a peer if one is available, and n-gram lookup otherwise.

    The search overlaps with the first frames. A faulty peer affects only speed.
    """

    is_local = False
    device = ""

    def __init__(
        self,
        find: Callable[[], Awaitable[RemoteDrafter]],
        fallback: SessionDrafter,
        blame: Callable[[PeerName], None],
        exclusion_of: Exclusion = lambda _: None,
    ) -> None:
        """Start the search. `find` opens a session or raises DsdError, and `blame` is called with a peer that fails later."""
        self._exclusion_of = exclusion_of
        self.name = f"{fallback.name}: searching for a drafter peer"
        self._fallback = fallback
        self._blame = blame
        self._find = find
        self._remote: RemoteDrafter | None = None
        self.used: dict[PeerName, DrafterPeer] = {}
        """The peers that have had a session, and so may have seen the text."""
        self._start_search()
        self._asking = asyncio.Lock()

    async def opened(self) -> None:
        await asyncio.wait([self._opening])
        self._opening.result()  # Re-raises bugs, which the fallback must not hide.

    async def propose(
        self, contexts: Contexts, *, steps: int, candidates: int, least: float = 0.0
    ) -> tuple[Proposal, ...]:
        async with self._asking:
            lacks_a_peer = self._opening.done() and (self._remote is None or self._remote.has_ended)
            if lacks_a_peer and asyncio.get_running_loop().time() > self._searched_at + SEARCH_INTERVAL_SECONDS:
                self._leave()
                self._start_search()
            await self.opened()
            if self._remote is not None and (exclusion := self._exclusion_of(self._remote.peer)):
                self._give_up(Refused(exclusion.cause))  # Its advice concerns stages.
            if self._remote is not None:
                try:
                    return await self._remote.propose(contexts, steps=steps, candidates=candidates, least=least)
                except DsdError as failure:
                    self._blame(self._remote.peer.name)
                    self._give_up(failure)
        return await self._fallback.propose(contexts, steps=steps, candidates=candidates, least=least)

    def note_request(self) -> None:
        if self._remote is not None:
            self._remote.note_request()

    async def close(self) -> None:
        self._opening.cancel()
        await asyncio.wait([self._opening])
        self._leave()
        await self._fallback.close()

    def _start_search(self) -> None:
        self._searched_at = asyncio.get_running_loop().time()
        self._opening = asyncio.create_task(self._open())

    async def _open(self) -> None:
        try:
            self._remote = await self._find()
            self.name = str(self._remote.peer)
            self.used[self._remote.peer.name] = self._remote.peer
        except DsdError as failure:
            self._give_up(failure)

    def _give_up(self, failure: DsdError) -> None:
        before, self.name = self.name, f"{self._fallback.name}: {failure}"
        if self.name != before:
            log.warning("%s; drafting with n-gram lookup", failure)
        self._leave()

    def _leave(self) -> None:
        if self._remote is not None:
            self._remote.close()
        self._remote = None


def swarm_drafter_in(drafter: SessionDrafter | None) -> SwarmDrafter | None:
    """Return the part of a drafter that uses peers. One that wraps another, such as the draft cache, has it as `drafter`."""
    while drafter is not None and not isinstance(drafter, SwarmDrafter):
        drafter = getattr(drafter, "drafter", None)
    return drafter


def peers_behind(drafter: SessionDrafter | None) -> list[DrafterPeer]:
    """Return the peers that a drafter has used."""
    remote = swarm_drafter_in(drafter)
    return list(remote.used.values()) if remote else []


class SwarmSource:
    """A source of remote drafters that picks the first responding peer that has not failed recently."""

    def __init__(
        self,
        find: Callable[[], AsyncGenerator[DrafterPeer, None]],
        fallback: NgramSource,
        vocab_size: int,
        *,
        keep: bool = True,
        exclusion_of: Exclusion = lambda _: None,
    ) -> None:
        """Create a source from `find`, which yields the available drafter peers in the order in which they respond.

        Without `keep`, no peer is asked to cache a prefix.
        """
        self._exclusion_of = exclusion_of
        self._tag_secret = secrets.token_bytes(32) if keep else None
        self._find = find
        self._fallback = fallback
        self._vocab_size = vocab_size
        self._failed: dict[PeerName, float] = {}
        """The time of each peer's most recent failure."""

    async def open(
        self, rule: ChoiceRule, capacity: int, caller: str | None = None, chat: ChatKey | None = None
    ) -> SwarmDrafter:
        """Open a session's drafter. With a `caller`, it continues that caller's cached prefix, and leaves its own."""
        fallback, tag = await self._fallback.open(rule, capacity), partial(self._tag, caller, chat)
        return SwarmDrafter(partial(self._opened, rule, capacity, tag), fallback, self._blame, self._exclusion_of)

    def _tag(self, caller: str | None, chat: ChatKey | None, peer: PeerId | None) -> bytes:
        """Return the tag under which `peer` caches a session. A saved chat's is its label, so that a deletion finds it."""
        if caller is None or not self._tag_secret:
            return b""
        if chat and peer:
            return chat_label(chat.name, peer)
        return hmac.digest(self._tag_secret, caller.encode(), hashlib.sha256)

    async def _opened(self, rule: ChoiceRule, capacity: int, tag: Callable[[PeerId | None], bytes]) -> RemoteDrafter:
        """Open a session on the first peer that accepts it. If none does, raise the last peer's error."""
        last_failure: DsdError = NoPeers("no peer of the swarm drafts for this model")
        try:
            # The timeout is innermost, so it cannot discard an opened session while the search is being closed.
            async with aclosing(self._candidates()) as peers, asyncio.timeout(SEARCH_SECONDS):
                async for peer in peers:
                    try:
                        return await RemoteDrafter(peer, self._vocab_size).open(rule, capacity, tag(peer.peer))
                    except DsdError as failure:
                        self._blame(peer.name)
                        last_failure = failure
        except TimeoutError:
            raise TimedOut(f"no peer of the swarm began to draft in {SEARCH_SECONDS:g} s") from None
        raise last_failure

    async def _candidates(self) -> AsyncGenerator[DrafterPeer, None]:
        """Yield the drafter peers, with recently failed ones last and the oldest failure first among those."""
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
