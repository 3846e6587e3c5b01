"""Which layers a node serves in its swarm: when it comes, and when others are needed more."""

import asyncio
import hashlib
import logging
import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord
from dsd_core.old_names import old_keywords
from dsd_node.membership.gossip import Gossiper
from dsd_node.membership.own_record import OwnRecord
from dsd_node.membership.serving_plan import ServingPlan

log = logging.getLogger(__name__)

MAX_CLAIMS = 8
"""The most spans that a newcomer claims in turn, each time because another claim clashes. Then it loads the last one, and the
swarm holds something twice."""
LOOK_ROUNDS = 60.0
"""Rounds of gossip between two looks at where a node is needed, at least; by lot up to twice as many. Two looks have to agree
before a node moves, so with fewer it would also move for peers that are soon back."""


class LayerChoice:
    """Of a node that comes: it looks about, claims layers before it loads them, and gives way to who was first."""

    def __init__(self, peer: PeerId, gossiper: Gossiper, round_seconds: float) -> None:
        self.peer = peer
        self._gossiper = gossiper
        self.round_seconds = round_seconds

    @property
    def records(self) -> list[PeerRecord]:
        """Of the others."""
        records = (signed.record for signed in self._gossiper.records)
        return [record for record in records if record.peer != self.peer]

    async def look_about(self, rounds: float) -> list[PeerRecord]:
        """Whom the first to answer knows; nobody, if nobody answers for so long, or says what it serves."""
        with suppress(TimeoutError):
            async with asyncio.timeout(rounds * self.round_seconds):
                await self._gossiper.has_met.wait()
                while not self.records:  # noqa: ASYNC110 - who was started a moment ago may still be choosing
                    await asyncio.sleep(self.round_seconds / 2)
        return self.records

    @old_keywords(place="plan")
    async def settle(self, plan: ServingPlan, claim: Callable[[range], OwnRecord]) -> range:
        """Claim layers, hear what others claim, and choose anew until the choice stands. Raises OutOfCapacity."""
        elders = frozenset(record.peer for record in self.records)
        layers = await asyncio.to_thread(plan.layers, self.peer, self.records, elders)
        for _ in range(MAX_CLAIMS):
            self._gossiper.say(partial(claim, layers))
            if not self._gossiper.has_met.is_set() or layers == plan.all_layers:
                break  # There is nobody whose choice would clash with ours.
            await asyncio.sleep(self.round_seconds * (math.log2(len(self.records) + 2) + 1))
            chosen = await asyncio.to_thread(plan.layers, self.peer, self.records, elders)
            if chosen == layers:
                break
            layers = chosen
        return layers


@old_keywords(newcomer="choice", place="plan")
async def needed_elsewhere(choice: LayerChoice, plan: ServingPlan, layers: range) -> range:
    """Returns the layers to go over to, once two looks on end have found that the swarm would do much better so."""
    pause = choice.round_seconds * LOOK_ROUNDS * (1 + _lot(choice.peer))
    found: range | None = None
    while True:
        await asyncio.sleep(pause)
        before = found
        found = await asyncio.to_thread(plan.better_layers, choice.peer, layers, choice.records)
        if found is not None and found == before:
            log.info("layers %d:%d are needed more than %d:%d", found.start, found.stop, layers.start, layers.stop)
            return found


def _lot(peer: str) -> float:
    """From 0 to 1, by which peers look at different times: who looks later sees that another has gone."""
    return int.from_bytes(hashlib.sha256(peer.encode()).digest()[:4], "big") / 2**32
