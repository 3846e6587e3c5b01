"""The shell around `Rebalancer`: it advertises a node's proposals, downloads their layers, and says when to switch.

A change of model is the same move, with another plan. `dsd_node/switching/` prepares it.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Protocol

from dsd_core.errors import DsdError
from dsd_core.planning.partition.rebalancing import Decision
from dsd_core.planning.switch.switching import followers_to_move
from dsd_core.system.storage_errors import DiskShortage
from dsd_core.system.tasks import first_of
from dsd_node.membership.own_record import OwnRecord
from dsd_node.placement.current_model import Cause, CurrentModel, Move
from dsd_node.placement.downloads import Downloader, Fetch
from dsd_node.placement.last_stage import expects_head
from dsd_node.placement.layer_choice import LayerChoice
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.placement.speed_watch import SpeedWatch
from dsd_node.placement.user_round import user_round
from dsd_node.stage.pass_costs import PassCosts

log = logging.getLogger(__name__)

WITHDRAWN_ROUNDS = 600.0
"""The longest that a node keeps its layers after it has failed to download or to load others."""
NEIGHBOUR_ROUNDS = 45.0
"""The longest that a node that has moved keeps clients waiting for its neighbours to follow."""
MAX_STEP_ROUNDS = 5.0
"""The most time that counts between two decisions. A node that wakes from sleep has not yet waited for its peers at all."""


class OrderedMoves(Protocol):
    """The source of moves to other models, which the swarm's founder orders."""

    @property
    def holds_back_moves(self) -> bool: ...

    async def next_move(self) -> Move:
        """Wait until the node should load a span of another model, which is on its disk, and return it."""

    def report_failure(self, error: DsdError) -> None: ...


class Mover:
    """Moves one node with automatic placement. Use `close` when the node stops."""

    def __init__(
        self,
        choice: LayerChoice,
        current: CurrentModel,
        fetch: Fetch,
        claim: Callable[[range], OwnRecord],
        orders: OrderedMoves | None = None,
        quiet_rounds: Callable[[], float] = lambda: math.inf,
        is_ordered: Callable[[], bool] = lambda: False,
    ) -> None:
        """`quiet_rounds` returns the time since the node last worked for a request.

        `is_ordered` returns whether an owner accepts a pause for a better split.
        """
        self.decision = Decision()
        """The latest decision."""
        self._choice = choice
        self._current = current
        self._downloader = Downloader(fetch)
        self._claim = claim
        self._orders = orders
        self._quiet_rounds = quiet_rounds
        self._is_ordered = is_ordered
        self._changed_model_at = -math.inf
        self._decided_at = self._awake_rounds = 0.0
        self._forget_plan()

    @property
    def plan(self) -> ServingPlan:
        return self._current.plan

    @property
    def plan_to_load(self) -> ServingPlan:
        """The plan for the last stage and the links that the swarm has now. Only the draft model's memory differs."""
        plan, records = self.plan, self._choice.known_records
        if len(plan.drafter_family) > 1 and (round_ := user_round(plan, self._choice.peer, records)):
            plan = plan.for_round(round_)
        if plan.with_head is None:
            return plan
        is_last = self._current.layers.stop == len(plan.all_layers)
        if not is_last and not expects_head(plan, records):
            return plan.expecting_head(None)
        return plan.across_homes() if self._choice.has_distant_peers else plan

    def _forget_plan(self) -> None:
        """Forget all that was learnt about placing an earlier plan."""
        self._rebalancer = self.plan.rebalancer(self._choice.peer)
        self._reach = self._choice.placement.reach
        self._speed = SpeedWatch(self._choice, self.plan)
        self._withdrawn_until = -math.inf
        self._shortage: DiskShortage | None = None

    def note_speed(self, layers: range, costs: PassCosts) -> None:
        """Advertise the speed of the passes over `layers`, in place of the speed test's."""
        self._speed.note(layers, costs)

    async def next_move(self, costs: PassCosts | None = None) -> Move:
        """Take part in placement until the node should load another span, and return the move. The caller announces it.

        `costs` are those of the span that is being served, or None while it loads.
        """
        ordered = [self._orders.next_move()] if self._orders else []
        move = await first_of(*ordered, self._next_better_span(costs))
        old, new = self._current.layers, move.layers
        if move.cause is Cause.SWITCH:
            log.info("switching to layers %d:%d of %s", new.start, new.stop, move.plan.source.name)
        else:
            log.info("moving from layers %d:%d to %d:%d", old.start, old.stop, new.start, new.stop)
        return move

    async def _next_better_span(self, costs: PassCosts | None) -> Move:
        while True:
            if costs is not None:
                self.note_speed(self._current.layers, costs)
            decision = self.decision = await self._decide()
            if decision.switch and decision.next_span:
                return Move(self.plan, decision.next_span, Cause.SPLIT if decision.is_planned else Cause.DEMAND)
            if costs is not None:
                # A faster split of a model that is about to be replaced is not worth a download.
                proposal = None if self._orders and self._orders.holds_back_moves else decision.next_span
                is_ready = self._prepare(proposal) and not decision.hides_readiness
                better = decision.better_split
                self._choice.advertise(next_span=proposal, is_ready=is_ready, is_spare=decision.is_spare, better_split=better)
            await asyncio.sleep(self._choice.round_seconds)

    def begin(self, move: Move) -> None:
        """Make `move` the current one, claim its layers, and say that the node is reloading for it."""
        self._prepare(None)
        placement = self._choice.placement
        is_ready = placement.is_ready and placement.next_span == move.layers
        if not self._current.holds(move.plan.source.shape):
            self._changed_model_at = self._rounds()
        self._current.begin(move)
        if move.changes_plan:
            is_ready, self._choice.placement = True, replace(move.plan.offer(), **move.plan.sizes())
            self._forget_plan()
            self.decision = Decision(move.layers, switch=True, is_planned=True)
        self._choice.announce(partial(self._claim, move.layers), next_span=move.layers, is_ready=is_ready, better_split=None)

    def go_back(self, earlier: Move, error: DsdError) -> None:
        """Begin `earlier`, which loads the span that was served last, because the current one did not load."""
        failed, is_same_model = self._current.layers, self._current.holds(earlier.plan.source.shape)
        self.begin(earlier if is_same_model else replace(earlier, cause=Cause.SWITCH))
        if self._orders and not is_same_model:
            self._orders.report_failure(error)
        elif not earlier.changes_plan:
            self._withdraw(failed, error)

    async def wait_for_neighbours(self) -> None:
        """Return once the advertised spans form a pipeline again, or it is clear that they will not soon."""
        with suppress(TimeoutError):
            async with asyncio.timeout(NEIGHBOUR_ROUNDS * self._choice.round_seconds):
                while self.decision.switch or self.decision.awaits_peers:  # noqa: ASYNC110 - it changes once per round
                    await asyncio.sleep(self._choice.round_seconds / 4)

    def _withdraw(self, layers: range, error: DsdError) -> None:
        """Tell the swarm not to count on this node to move for a while, because it could not get `layers`."""
        log.warning("not moving to layers %d:%d: %s", layers.start, layers.stop, error)
        self._withdrawn_until = self._rounds() + WITHDRAWN_ROUNDS
        self._shortage = DiskShortage.behind(error)
        self._choice.advertise(reach=b"", next_span=None, is_ready=False)

    async def _is_withdrawn(self) -> bool:
        """Return whether the node still refuses to move. If its warning named the bytes needed, freeing them ends that."""
        if self._rounds() >= self._withdrawn_until:
            return False
        if self._shortage is None:
            return True
        has_room = await asyncio.to_thread(self._shortage.is_over)
        if has_room:
            log.info("the disk has room again, so this node may move to other layers")
            self._withdrawn_until = -math.inf
        return not has_room

    async def wait_for_download(self) -> None:
        """Wait until an abandoned download has stopped, since it shares its connections with the next load."""
        await self._downloader.wait()

    async def close(self) -> None:
        await self._downloader.close()

    async def _decide(self) -> Decision:
        is_withdrawn = await self._is_withdrawn()
        self._choice.advertise(reach=b"" if is_withdrawn else self._reach)
        members = await asyncio.to_thread(self.plan.members, self._choice.all_records)
        if not any(member.peer == self._choice.peer for member in members) or self._awaits_followers():
            return Decision()
        if self.plan.awaits_upgrade([*self._choice.known_records, *self._choice.upgrading]):
            return Decision()
        self._awake_rounds += min(self._rounds() - self._decided_at, MAX_STEP_ROUNDS)
        self._decided_at, quiet = self._rounds(), self._quiet_rounds()
        given_up, stopped = self._choice.given_up, self._choice.stopped
        step = partial(self._rebalancer.step, is_ordered=self._is_ordered())
        decision = await asyncio.to_thread(step, members, self._awake_rounds, given_up, quiet, stopped)
        return replace(decision, next_span=None, switch=False) if is_withdrawn else decision

    def _awaits_followers(self) -> bool:
        """Return whether other nodes are about to change to this node's new model. Their layers would look like a gap."""
        is_recent = self._rounds() - self._changed_model_at < NEIGHBOUR_ROUNDS
        return is_recent and bool(followers_to_move(self._choice.known_records, self.plan.source.shape))

    def _prepare(self, layers: range | None) -> bool:
        """Start or continue the download of `layers`, cancel any other, and return whether it is complete."""
        try:
            return self._downloader.prepare(layers)
        except DsdError as error:
            self._withdraw(layers or range(0), error)
            return False

    def _rounds(self) -> float:
        return asyncio.get_running_loop().time() / self._choice.round_seconds
