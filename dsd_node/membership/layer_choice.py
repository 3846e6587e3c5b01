"""Automatic layer placement: the span that a node chooses when it joins, and rebalancing later."""

import asyncio
import hashlib
import logging
import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord, Role
from dsd_node.membership.gossip import Gossiper
from dsd_node.membership.own_record import OwnRecord
from dsd_node.membership.serving_plan import ServingPlan

log = logging.getLogger(__name__)

MAX_CLAIMS = 8
"""The maximum number of attempts to claim a span without a conflict. After that a joining node loads its last choice, even if
this duplicates layers."""
REBALANCE_ROUNDS = 60.0
"""The minimum gossip rounds between rebalancing checks; jitter can double it. Two consecutive checks must agree, so a shorter
interval would move nodes to replace peers that are only briefly away."""


class LayerChoice:
    """Chooses a joining node's layers. It claims them by gossip before loading them, and defers to earlier claims."""

    def __init__(self, peer: PeerId, gossiper: Gossiper, round_seconds: float) -> None:
        self.peer = peer
        self._gossiper = gossiper
        self.round_seconds = round_seconds

    @property
    def records(self) -> list[PeerRecord]:
        """The records of all live members except this node."""
        records = (signed.record for signed in self._gossiper.records)
        return [record for record in records if record.peer != self.peer]

    async def wait_for_peers(self, rounds: float, *, with_model: bool = False) -> list[PeerRecord]:
        """Wait up to `rounds` gossip rounds to learn of other peers, and return their records, if any.

        With `with_model`, dedicated relays do not end the wait.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(rounds * self.round_seconds):
                await self._gossiper.has_met.wait()
                # A peer that has just started may have no record yet.
                while all(with_model and record.role is Role.RELAY for record in self.records):  # noqa: ASYNC110
                    await asyncio.sleep(self.round_seconds / 2)
        return self.records

    async def settle(self, plan: ServingPlan, claim: Callable[[range], OwnRecord]) -> range:
        """Claim a span, revise it against other claims until it is stable, and return it. Raises OutOfCapacity if none fits."""
        elders = frozenset(record.peer for record in self.records)
        layers = await asyncio.to_thread(plan.layers, self.peer, self.records, elders)
        for _ in range(MAX_CLAIMS):
            self._gossiper.announce(partial(claim, layers))
            if not self._gossiper.has_met.is_set() or layers == plan.all_layers:
                break  # No other claim can conflict with ours.
            await asyncio.sleep(self.round_seconds * (math.log2(len(self.records) + 2) + 1))
            chosen = await asyncio.to_thread(plan.layers, self.peer, self.records, elders)
            if chosen == layers:
                break
            layers = chosen
        return layers


async def wait_for_rebalance(choice: LayerChoice, plan: ServingPlan, layers: range) -> range:
    """Wait until two consecutive rebalancing checks recommend the same new span, and return it."""
    pause = choice.round_seconds * REBALANCE_ROUNDS * (1 + _jitter(choice.peer))
    found: range | None = None
    while True:
        await asyncio.sleep(pause)
        before = found
        found = await asyncio.to_thread(plan.better_layers, choice.peer, layers, choice.records)
        if found is not None and found == before:
            log.info("layers %d:%d are needed more than %d:%d", found.start, found.stop, layers.start, layers.stop)
            return found


def _jitter(peer: str) -> float:
    """Hash a peer id to [0, 1). This staggers rebalancing checks, so that later peers see the moves of earlier ones."""
    return int.from_bytes(hashlib.sha256(peer.encode()).digest()[:4], "big") / 2**32
