"""Where a conversation's lanes come from: chains of stages that neither failed lately nor serve already, if there are such."""

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import replace

from dsd_client.kept_texts import KeptTexts
from dsd_client.lane_link import Keeping, LaneLink
from dsd_client.peers.chain_choice import Wishes
from dsd_client.peers.contact import PeerName
from dsd_client.peers.stage import Stage, names_of
from dsd_client.peers.swarm import Swarm
from dsd_core.chains.routing import is_clearly_sooner
from dsd_core.decoding.choice.target import ChoiceRule
from dsd_core.decoding.ids import LaneId, TokenId
from dsd_core.errors import DsdError, Fault, NoPeers, OutOfCapacity, PeerLost
from dsd_core.model.shape import ModelShape
from dsd_core.network.status import unreachable
from dsd_core.wire.hidden import DType

AVOID_SECONDS = 30.0
"""Seconds for which a stage of a lane that failed is used only if there is no other."""

POSITIONS_AHEAD = 1024
"""Positions beyond its text that a session has if it does not grow: most answers are shorter, and what is reserved for them
others cannot have."""
WORTH_ASKING = 512
"""Tokens of a prompt from which on stages are first asked what they have kept of it. To read so many again takes longer than a
round trip."""
WORTH_ASKING_ROUND_TRIPS, WORTH_ASKING_SECONDS = 25, 2.0
"""Stages are also asked about a shorter prompt if its predicted prefill time exceeds both of these."""

BROKEN_SECONDS, BROKEN_PAUSE_SECONDS = 5.0, 0.25
"""Seconds for which stages that answer are asked for a first lane though their connections broke, and seconds between two
attempts."""


class LaneSource:
    """Opens lanes that compute alike: the same model, the same dtype, the same rule, the same room."""

    def __init__(
        self,
        swarm: Swarm,
        model: ModelShape,
        rule: ChoiceRule,
        positions: int,
        patience: float = 0.0,
        kept: KeptTexts | None = None,
    ) -> None:
        """Before the first lane peers that load what is missing are waited for, for `patience` seconds. `kept` is what stages
        have of the caller's earlier texts; with None they keep nothing of this one either."""
        self._swarm = swarm
        self._model = model
        self._rule = rule
        self.capacity = min(positions, model.max_positions)
        """Of a session, in positions. Stages whose sessions do not grow are asked for less, and then for a larger one."""
        self._usual = Wishes.of(rule)
        self._patience = patience
        self._first: LaneLink | None = None
        """The lane that was open first: the others compute in its dtype."""
        self._refused: dict[tuple[PeerName, ...], DsdError] = {}
        """What the stages said of a lane that was begun, and need not be asked again at once."""
        self._last_tried: tuple[Stage, ...] = ()
        """The chain that was chosen when none was left to try."""
        self._failed: dict[PeerName, float] = {}
        """When each was last part of a lane that failed."""
        self._next = LaneId(1)
        self._kept = kept
        self._reads_all = False
        """A lane that went on from what its stages said that they had kept has failed: no other one begins so."""

    @property
    def has_opened(self) -> bool:
        """Whether any lane of these was ever open."""
        return self._first is not None and self._first.is_open

    async def begin(self, text: Sequence[TokenId] = ()) -> LaneLink:
        """The first lane, on the best chain, not yet open: it takes frames while its stages are asked for room, so that the
        first token is a round trip sooner. Where they refuse, `open_first` goes on.

        `text` is what it will be asked to go on from. A chain that knows most of it may be better than a sooner one; if none is
        known to, and it is long, a round trip is well spent on asking."""
        stages = await self._choose(())
        if self._kept is not None and (known := self._kept.known(text)):
            stages = self._swarm.worth_most(stages, known, self._usual)
            if length := known.get(names_of(stages), 0):
                return self._begin(stages, text, text[:length], is_expected=True).expect_frames()
        if self._kept is not None and _is_worth_asking(stages, len(text)):
            return await self.open_first(self._patience, text)
        return self._begin(stages, text).expect_frames()

    async def open_first(self, patience: float, text: Sequence[TokenId] = ()) -> LaneLink:
        """As `open`, but a full node is asked again when it says, for `patience` seconds at most, and stages whose connections
        broke after a moment, as long as they are there: one that is down is in no chain by then."""
        now = asyncio.get_running_loop().time
        until, until_unbroken = now() + patience, now() + min(patience, BROKEN_SECONDS)
        appointment: tuple[Stage, ...] = ()
        while True:
            try:
                return await self.open(first=appointment, text=text)
            except OutOfCapacity as full:
                if full.retry_after is None or now() + full.retry_after > until:
                    raise
                await asyncio.sleep(full.retry_after)
                appointment = self._last_tried
            except PeerLost as lost:
                if now() > until_unbroken:
                    raise unreachable(lost) from None
                await asyncio.sleep(BROKEN_PAUSE_SECONDS)
                appointment = ()

    async def open(
        self,
        others: Collection[LaneLink] = (),
        *,
        disjoint: bool = False,
        first: tuple[Stage, ...] = (),
        text: Sequence[TokenId] = (),
    ) -> LaneLink:
        """A lane on another chain than the `others` have, on other peers as far as there are, or, if `disjoint`, at all. Raises
        what the first chain said once every chain worth trying has been tried. The chain `first`, which said when to come back,
        is asked before anybody is asked who there is. Of the first tokens of `text` its stages may have kept some."""
        tried: dict[tuple[PeerName, ...], DsdError] = {
            names_of(link.stages): _taken(link)
            for link in others
            if link.capacity == self.capacity  # else a larger session is wanted, on the same stages if need be
        } | self._refused
        self._refused = {}
        self._last_tried = ()
        while True:
            stages, first = first or await self._choose(others), ()
            names = names_of(stages)
            if names in tried:
                self._last_tried = stages
                raise tried[names]
            if disjoint and (shared := [link for link in others if set(names) & set(names_of(link.stages))]):
                raise _taken(shared[0])
            try:
                return await self._begin(stages, text, text[:-1]).opened()
            except DsdError as error:
                if error.fault < Fault.PEER:
                    raise
                tried[names] = error
                self._blame(names)

    async def has_sooner(self, link: LaneLink) -> bool:
        """Whether the chain that would be opened instead of a lane has come to be worth the move: peers come, links drift."""
        try:
            await self._swarm.measured_again(link.stages, times=1)  # for whoever serves is not waited for in a choice
            stages = await self._choose([link])
        except DsdError as error:
            if error.fault < Fault.PEER:
                raise
            return False
        if names_of(stages) == names_of(link.stages):
            return False  # The same peers at other addresses would hold the session twice.
        return is_clearly_sooner(self._swarm.traversal_seconds(stages), than=self._swarm.traversal_seconds(link.stages))

    def lost(self, link: LaneLink, error: DsdError) -> None:
        """A lane failed, for whatever reason: avoid its stages for a while. If it was to go on from what they had kept, that
        may be all that was wrong."""
        if self._kept is not None and link.held[0] and not link.answered.is_set():
            self._kept.forget(names_of(link.stages), link.held[0])
            if not link.is_open:
                return self._swarm.choose_anew()
            self._reads_all = True
        if not link.is_open:
            self._refused = {names_of(link.stages): error}
        self._blame(names_of(link.stages))

    def _blame(self, names: Collection[PeerName]) -> None:
        self._failed |= dict.fromkeys(names, asyncio.get_running_loop().time())
        self._swarm.choose_anew()

    async def _choose(self, others: Collection[LaneLink]) -> tuple[Stage, ...]:
        since = asyncio.get_running_loop().time() - AVOID_SECONDS
        failed = frozenset(name for name, failed_at in self._failed.items() if failed_at > since)
        serving = frozenset(name for link in others for name in names_of(link.stages))
        wishes = replace(self._usual, dtype=self._dtype(others), failed=failed, serving=serving)
        patience = 0.0 if self.has_opened else self._patience
        return await self._swarm.chain(self._model, wishes, patience=patience)

    def _dtype(self, others: Collection[LaneLink]) -> DType | None:
        alike = [*others, *([self._first] if self._first is not None and self._first.is_open else [])]
        return alike[0].stages[0].dtype if alike else None

    def prefilled(self, link: LaneLink, tokens: Sequence[TokenId]) -> None:
        """Note that the stages of an open lane have prefilled `tokens`, so that the caller's next requests start from there."""
        if all(stage.description.shares_prefixes for stage in link.stages):
            self.ended(link, tokens)

    def ended(self, link: LaneLink, tokens: Sequence[TokenId]) -> None:
        """The stages of a lane that was closed have kept these tokens."""
        if self._kept is not None and tokens:
            self._kept.remember(names_of(link.stages), tokens)

    def _begin(
        self,
        stages: tuple[Stage, ...],
        text: Sequence[TokenId],
        beginning: Sequence[TokenId] = (),
        *,
        is_expected: bool = False,
    ) -> LaneLink:
        """A lane for a session that will go on from `text`, of which its stages may have kept the `beginning`."""
        grows = all(stage.description.sessions_grow for stage in stages)
        capacity = self.capacity if grows else min(self.capacity, len(text) + POSITIONS_AHEAD)
        lane, self._next = self._next, LaneId(self._next + 1)
        keeping = None if self._kept is None else Keeping(self._kept.tag, () if self._reads_all else beginning, is_expected)
        link = LaneLink(lane, stages, self._rule, capacity, keeping=keeping)
        if not self.has_opened:
            self._first = link
        return link


def _is_worth_asking(stages: Sequence[Stage], tokens: int) -> bool:
    """Return whether a prefix cache lookup, which costs a round trip, is cheap compared with prefilling `tokens`."""
    if not all(stage.description.sessions_grow for stage in stages):
        return False
    seconds = max((curve.seconds(tokens) for stage in stages if (curve := stage.costs)), default=0.0)
    round_trip = max(stage.round_trip for stage in stages)
    return tokens >= WORTH_ASKING or seconds > max(WORTH_ASKING_SECONDS, WORTH_ASKING_ROUND_TRIPS * round_trip)


def _taken(link: LaneLink) -> NoPeers:
    route = " -> ".join(link.route)
    return NoPeers(f"there is no chain of stages besides {route}; start more nodes")
