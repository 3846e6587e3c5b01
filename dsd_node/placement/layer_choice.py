"""Automatic layer placement: the span that a node claims when it joins, and what its record says about placement."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord, PlacementInfo, Role, State
from dsd_core.membership.traffic import Traffic
from dsd_core.planning.absence import is_worth_waiting
from dsd_core.planning.switch.switching import form_pipeline
from dsd_core.wire.records import with_listed_figures
from dsd_node.membership.gossip import Gossiper
from dsd_node.membership.own_record import OwnRecord
from dsd_node.placement.serving_plan import ServingPlan

MAX_CLAIMS = 8
"""The maximum number of attempts to claim a span without a conflict. After that a joining node loads its last choice, even if
this duplicates layers."""
MAX_DISPUTES = 3
"""How often a node checks again while two nodes claim the same layers and others are missing."""
ARRIVAL_ROUNDS, NEEDED_ARRIVAL_ROUNDS = 8.0, 120.0
"""How long a node puts off its download for a peer that is starting: if the model can be served without that, and if not. The
peer may first have to wait for the founder to hash a large file."""


class LayerChoice:
    """Chooses a joining node's layers. It claims them by gossip before loading them, and defers to earlier claims."""

    def __init__(self, peer: PeerId, gossiper: Gossiper, round_seconds: float) -> None:
        self.peer = peer
        self._gossiper = gossiper
        self.round_seconds = round_seconds
        self.placement = PlacementInfo()
        self.survey: Callable[[], Awaitable[None]] = partial(asyncio.sleep, 0)
        """Waits until the links to the present peers are measured."""
        self._traffic: Traffic | None = None
        self._own_record: Callable[[], OwnRecord] | None = None
        self._listed: tuple[PeerRecord, PeerRecord] | None = None
        """This node's latest record, and the same as its peers read it."""

    @property
    def all_records(self) -> list[PeerRecord]:
        """The records of all live members."""
        return [self._as_listed(signed.record) for signed in self._gossiper.records]

    @property
    def known_records(self) -> list[PeerRecord]:
        """The records, with those of suspected members. A busy machine is suspected now and then, for a few seconds."""
        return [*self.all_records, *(signed.record for signed in self._gossiper.suspected)]

    def _as_listed(self, record: PeerRecord) -> PeerRecord:
        """All nodes must plan from the same figures. With its own unrounded speed, each of two equals would win the tie."""
        if record.peer != self.peer:
            return record
        if self._listed is None or self._listed[0] is not record:
            self._listed = record, with_listed_figures(record)
        return self._listed[1]

    @property
    def given_up(self) -> set[PeerId]:
        """The peers that nobody waits for: those that are paused, outside their hours or revoked, or leave a public swarm."""
        records = (*self.known_records, *(departure.record for departure in self._gossiper.departed))
        stopped = self.stopped
        volunteers = (record for record in records if not record.swarm)
        leaving = {record.peer for record in volunteers if record.placement.is_leaving or record.peer in stopped}
        return {record.peer for record in records if record.is_paused} | leaving | self._gossiper.expelled

    @property
    def stopped(self) -> set[PeerId]:
        """The peers that have left after announcing it."""
        return {departure.record.peer for departure in self._gossiper.departed if departure.is_announced}

    @property
    def upgrading(self) -> list[PeerRecord]:
        """The members of another protocol that have left so recently that they may be in the middle of their upgrade."""
        recent = (last for last in self._gossiper.last_records if is_worth_waiting(last.age_seconds))
        return [last.signed.record for last in recent if last.signed.record.is_incompatible]

    @property
    def has_distant_peers(self) -> bool:
        return bool(self._traffic and self._traffic.row_seconds)

    @property
    def records(self) -> list[PeerRecord]:
        """The records of all live members except this node."""
        return [record for record in self.all_records if record.peer != self.peer]

    def announce(self, own_record: Callable[[], OwnRecord], **changes: Any) -> None:
        """Publish `own_record` from now on, with `placement` added. `changes` are new values for fields of that."""
        self._own_record, self.placement = own_record, replace(self.placement, **changes)
        self._gossiper.announce(lambda: replace(own_record(), placement=replace(self.placement, traffic=self._traffic)))

    def advertise(self, **changes: Any) -> None:
        """Set fields of `placement`, and publish the record again if that changes it."""
        if replace(self.placement, **changes) != self.placement:
            self.placement = replace(self.placement, **changes)
            self.republish()

    def report(self, traffic: Traffic) -> None:
        """Add `traffic` to the placement of this and all later plans, and publish the record again if that changes it."""
        if traffic != self._traffic:
            self._traffic = traffic
            self.republish()

    async def leave(self) -> None:
        """Publish a last record, and nothing more until the next `announce`. A later one would read a span that is released."""
        self._own_record = None
        await self._gossiper.leave()

    def withdraw(self) -> None:
        """Forget the node's span and figures, and publish nothing until the next `announce`."""
        self._own_record, self._traffic, self.placement = None, None, PlacementInfo()

    def republish(self) -> None:
        if self._own_record is not None:
            self.announce(self._own_record)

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
        """Claim a span, revise it against other claims until it is stable, and return it. Raises OutOfCapacity if none fits.

        Peers that are still starting are waited for, so that all agree on a split before any of them copies weights.
        """
        is_new = plan.last_layers is None  # A returning node keeps its layers whatever its links are.
        if is_new:
            await self.survey()
        self.placement = replace(await asyncio.to_thread(plan.offer), **plan.sizes())
        layers, elders = await self._choose(plan)
        surveyed = set(elders)
        clock = asyncio.get_running_loop().time
        began, claims, disputes = clock(), 1, 0
        self.announce(partial(claim, layers))
        if layers == plan.all_layers and not self._gossiper.has_arrivals:
            return layers  # No other claim can conflict with ours.
        compared: set[PeerId] = set()
        while claims <= MAX_CLAIMS:
            await self._let_spread()
            if is_new and (arrived := {record.peer for record in self.records} - surveyed):
                surveyed |= arrived
                await self.survey()
                self.republish()  # The record has the round-trip times.
            is_arriving = self._gossiper.has_arrivals  # Read first, since a peer's first record ends its arrival.
            present = {record.peer for record in self.records}
            chosen, _ = await self._choose(plan, elders)
            is_complete = form_pipeline(plan.members(self.all_records), len(plan.all_layers))
            is_needed = is_complete and not form_pipeline(plan.members(self.records), len(plan.all_layers))
            # Peers that have seen the claim complete a pipeline may be loading their parts. New timings must not undo that.
            is_relied_on = is_needed and layers != plan.all_layers and present <= compared
            compared |= present
            if chosen != layers and not is_relied_on:
                layers, claims = chosen, claims + 1
                self.announce(partial(claim, layers))
                continue
            claimed = [layers, *_open_claims(self.records).values()]
            if not is_complete and len(set(claimed)) < len(claimed) and disputes < MAX_DISPUTES:
                # Each of two rivals may expect the other to give way, and the one that does may want this node's layers.
                disputes += 1
                continue
            patience = self.round_seconds * (ARRIVAL_ROUNDS if is_complete else NEEDED_ARRIVAL_ROUNDS)
            if not is_arriving or clock() - began > patience:
                break
        return layers

    async def _choose(self, plan: ServingPlan, elders: frozenset[PeerId] | None = None) -> tuple[range, frozenset[PeerId]]:
        """Return the span to claim, and the `elders`, which before the first claim are all present peers.

        Planning may take longer than a peer waits for objections, so it is repeated if a claim has arrived meanwhile.
        """
        for _ in range(MAX_CLAIMS):
            records, links = self.records if elders is None else self.all_records, (self._traffic, self._gossiper.round_trips)
            earlier = frozenset(record.peer for record in records) if elders is None else elders
            layers = await asyncio.to_thread(plan.layers, self.peer, [*records, *self.upgrading], earlier, *links)
            if _open_claims(self.records).items() <= _open_claims(records).items():
                break
        return layers, earlier

    async def _let_spread(self) -> None:
        """Wait until a new record has probably reached every member, and theirs this node.

        Each round is a sleep of its own: while this process stalls, it does not gossip either.
        """
        for _ in range(math.ceil(math.log2(len(self.records) + 2) + 1)):
            await asyncio.sleep(self.round_seconds)


def _open_claims(records: list[PeerRecord]) -> dict[PeerId, range]:
    return {record.peer: record.holding.span for record in records if record.state is State.JOINING}
