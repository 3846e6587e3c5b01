"""A machine's access to its peers' weights, and the rule for whose root it trusts."""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from dsd_core.errors import DsdError, NoPeers
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import ModelIdentity, PeerRecord, Role, SharingInfo, is_same_model
from dsd_core.network.access.founder import latest_order
from dsd_core.network.access.invitation import Anchor
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.joining.first_contact import meet
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure, Transport
from dsd_engine.weights.sharing.fetcher import Fetcher, Records, result_of
from dsd_engine.weights.sharing.hash_list import Chunk

log = logging.getLogger(__name__)

POLL_SECONDS = 0.25
LOGGED_PERCENT = 10


def vouched_for(
    model: ModelIdentity, records: Sequence[PeerRecord], anchor: Anchor | None, joined: PeerId | None
) -> SharingInfo:
    """Return what the founder has signed about a model's hash list. Nobody else's root counts.

    In a swarm without a founder's order, the peer that the user `joined` stands in for the founder.
    """
    order, founder = latest_order(records, anchor), _founder(records, anchor, joined)
    for record in records:
        is_founders = record.peer == founder and record.role is Role.TARGET and is_same_model(record.holding, model)
        if is_founders and (record.sharing.root or record.sharing.is_hashing):
            return record.sharing
    for ordered in (order.current, order.wanted) if order else ():
        if is_same_model(ordered, model):
            return SharingInfo(root=ordered.weights_root)
    return SharingInfo()


def _founder(records: Sequence[PeerRecord], anchor: Anchor | None, joined: PeerId | None) -> PeerId | None:
    order = latest_order(records, anchor)
    return order.founder if order else joined


class PeerWeights:
    """The fetcher and the trusted roots of one node or client. Its owner attaches and closes `fetcher`."""

    def __init__(
        self,
        transport: Transport,
        seeds: Seeds,
        records: Records,
        banned: BannedPeers,
        is_busy: Callable[[], bool] = lambda: False,
    ) -> None:
        # Downloads are rare, so their idle connections are not pinged.
        self.fetcher = Fetcher(transport.for_gossip() if isinstance(transport, Secure) else transport, records, banned, is_busy)
        self._transport = transport
        self._seeds = seeds
        self._joined = seeds.peers[0][1] if seeds.peers else None

    def vouched_for(self, model: ModelIdentity, seconds: float) -> SharingInfo:
        """Return the founder's statement about a model. It blocks while that hashes, up to `seconds` for each percent.

        The founder itself never waits, because its own hashing may need what the caller is about to read.
        """
        return result_of(self.fetcher.submit(partial(self._wait_for_root, model, seconds)))

    def founders_root(self, model: ModelIdentity, seconds: float) -> str:
        """Return the root of a model like `vouched_for`, but only from a real founder that is another machine, or else ""."""
        if self._seeds.anchor is None or not result_of(self.fetcher.submit(self.has_other_founder)):
            return ""
        return self.vouched_for(model, seconds).root

    def of_second_node(self, model: ModelIdentity) -> SharingInfo:
        """Return what a second node says about its own model. Only a client may rely on that, since it loads no weights."""
        records = result_of(self.fetcher.submit(partial(self.fetcher.records, max_age=0.0)))
        seconds = (record for record in records if record.is_second and is_same_model(record.holding, model))
        return max((record.sharing for record in seconds), key=lambda info: bool(info.root), default=SharingInfo())

    def template(self, digest: str) -> bytes | None:
        """Download the chat template with a hex SHA-256, or return None if no peer delivers it. It blocks."""
        key = bytes.fromhex(digest)
        with suppress(NoPeers):
            return result_of(self.fetcher.submit(partial(self.fetcher.fetch, Chunk(key, 0, None, key), digest)))
        return None

    async def has_other_founder(self) -> bool:
        order = latest_order(await self.fetcher.records(max_age=0.0), self._seeds.anchor)
        return order is not None and order.founder != self._transport.peer_id

    def _anchor_for(self, model: ModelIdentity, records: Sequence[PeerRecord]) -> Anchor | None:
        """Return whose word on `model` counts. In a public swarm, the joined peer stands in only if the host is silent."""
        if self._seeds.anchor:
            return self._seeds.anchor
        host = self._transport.access.anchor
        said = vouched_for(model, records, host, None)
        return host if said.root or said.is_hashing else None

    async def _wait_for_root(self, model: ModelIdentity, seconds: float) -> SharingInfo:
        deadline, percent = time.monotonic() + seconds, -1
        while True:
            records = await self.fetcher.records(max_age=0.0)
            if not any(record.sharing.is_on or record.order for record in records):
                return SharingInfo()
            if self._joined is None and self._seeds.peers and latest_order(records, self._seeds.anchor) is None:
                with suppress(DsdError):  # A record may claim any address, so only a handshake tells who is there.
                    self._joined = await meet(self._transport, self._seeds.peers[0][0], self._seeds.code)
            anchor = self._anchor_for(model, records)
            info = vouched_for(model, records, anchor, self._joined)
            if not seconds or _founder(records, anchor, self._joined) == self._transport.peer_id:
                return info
            if info.is_hashing and info.hashed_percent > percent:
                if info.hashed_percent // LOGGED_PERCENT > percent // LOGGED_PERCENT:
                    log.info("waiting for the founder, which has hashed %d%% of the model", info.hashed_percent)
                deadline, percent = time.monotonic() + seconds, info.hashed_percent
            if not info.is_hashing or time.monotonic() >= deadline:
                return info
            await asyncio.sleep(POLL_SECONDS)
