"""The shell around `SwitchFollower`: it plans and downloads a span of the ordered model while the old one serves."""

import asyncio
import logging
import math
import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from dsd_core.errors import DsdError, OutOfCapacity, StorageFull
from dsd_core.membership.orders import Order, OrderedModel, SwitchInfo
from dsd_core.planning.partition.members import Speed
from dsd_core.planning.switch.switch_follower import (
    OUTAGE_RETRY_ROUNDS,
    Actions,
    FollowerInputs,
    SwitchFailure,
    SwitchFollower,
    SwitchOffer,
)
from dsd_core.system.tasks import cancel_all, first_of
from dsd_core.waiting import reason_to_wait
from dsd_node.membership.gossip import Gossiper
from dsd_node.placement.current_model import Cause, CurrentModel, Move
from dsd_node.placement.downloads import Downloader
from dsd_node.placement.layer_choice import LayerChoice
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.placement.speed_test import measure_speed_beside, scaled_speed
from dsd_node.serving_history import stored_layers
from dsd_node.span_loader import SpanLoader
from dsd_node.switching.order_book import OrderBook

log = logging.getLogger(__name__)

STEP_ROUNDS = 0.1
"""The interval at which a switch reads the records. It has several steps, and each would otherwise take a round."""
PROGRESS_ROUNDS = 2.0
"""The shortest interval between two records that differ only in a download's progress."""
VOLUNTEERS_FAILURE = "it could not download or load the model, and its log says why"


@dataclass(slots=True)
class _Preparation:
    """The work on one ordered model."""

    model: OrderedModel
    offering: "asyncio.Task[tuple[ServingPlan, SwitchOffer]]"
    downloader: Downloader | None = None
    downloaded: range | None = None


class Follower:
    """Answers the founder's orders for one node. `Mover` carries out the move once it is due. Keep `run` going."""

    def __init__(
        self,
        choice: LayerChoice,
        gossiper: Gossiper,
        book: OrderBook,
        current: CurrentModel,
        loader: SpanLoader,
        resolve: Callable[[OrderedModel], ServingPlan],
        newer_root: Callable[[], str | None],
    ) -> None:
        """`newer_root` returns the root with which the founder has replaced that of the present weights, if any."""
        self._choice = choice
        self._gossiper = gossiper
        self._book = book
        self._current = current
        self._loader = loader
        self._resolve = resolve
        self._newer_root = newer_root
        self._renewed = "", -math.inf
        """The root that this node has last tried to renew its weights with, and when."""
        self._decisions = SwitchFollower(choice.peer)
        self._preparation: _Preparation | None = None
        self._failure: SwitchFailure | None = None
        """A failure that the next step has yet to see."""
        self.last_error = ""
        """Why this node last failed to follow, for its owner. A public swarm is told less."""
        self._answer = SwitchInfo()
        self._answered_at = -math.inf
        self._due: Move | None = None
        self._is_due = asyncio.Event()

    @property
    def is_preparing(self) -> bool:
        return self._preparation is not None

    @property
    def holds_back_moves(self) -> bool:
        """Whether the node downloads another model, or has been left behind by a switch that must download nothing."""
        order = self._book.latest()
        is_left_out = order is not None and order.is_stored_only and not self._current.holds(order.wanted)
        is_downloading = bool(self._answer.span) and not self._answer.is_ready
        awaits_hand_over = any(record.placement.is_leaving for record in self._choice.known_records)
        return is_left_out or (is_downloading and not awaits_hand_over)

    async def next_move(self) -> Move:
        """Wait until the node should load a span of another model or of a replaced file, and return it."""
        return await first_of(self._next_switch(), self._next_renewal())

    async def _next_renewal(self) -> Move:
        while True:
            root, order, (tried, tried_at) = self._newer_root(), self._book.latest(), self._renewed
            is_due = root != tried or self._rounds() >= tried_at + OUTAGE_RETRY_ROUNDS
            if root and is_due and order and self._current.holds(order.wanted):
                log.info("the founder's file of %s has changed, so its layers are fetched again", order.wanted.name)
                try:
                    plan = await asyncio.to_thread(self._resolve, replace(order.wanted, weights_root=root))
                except DsdError as error:
                    log.warning("the founder's changed file cannot be opened yet: %s", error)
                    self._renewed = root, self._rounds()
                else:
                    self._renewed = root, self._rounds()
                    return Move(replace(plan, speed=self._current.plan.speed), self._current.layers, Cause.SWITCH)
            await asyncio.sleep(self._choice.round_seconds)

    async def _next_switch(self) -> Move:
        while self._due is None or self._current.holds(self._due.plan.source.shape):
            self._is_due.clear()
            await self._is_due.wait()
        return self._due

    def report_failure(self, error: DsdError) -> None:
        """Tell the founder that this node could not get or load the ordered model."""
        log.warning("keeping the present model: %s", error)
        order = self._book.latest()
        assert order is not None, "a known order is only ever replaced"
        self.last_error = str(error)
        message, exit_code = self._for_peers(error, order)
        self._failure = SwitchFailure(order.sequence, message, exit_code, is_outage=reason_to_wait(error) is not None)
        self._due = None
        self._publish(SwitchInfo(order.sequence, error=message, exit_code=exit_code))

    def _for_peers(self, error: DsdError, order: Order) -> tuple[str, int]:
        """Return the message and the exit code of a failure as every member may read them.

        A failed lookup tells which models the owner has or may download, and a home directory usually has the owner's name.
        """
        if not order.is_public:
            return str(error), error.exit_code
        if order.founder != self._choice.peer and not isinstance(error, OutOfCapacity | StorageFull):
            return VOLUNTEERS_FAILURE, DsdError.exit_code
        return str(error).replace(f"{Path.home()}{os.sep}", f"~{os.sep}"), error.exit_code

    async def run(self) -> None:
        try:
            while True:
                order = self._book.latest()
                self._loader.is_stored_only = order is not None and order.is_stored_only
                try:
                    actions = await asyncio.to_thread(self._decisions.step, self._situation(), self._rounds())
                    if self._failure is None:  # Otherwise the step is outdated.
                        await self._perform(actions)
                except Exception as error:
                    self.report_failure(as_switch_error(error))
                    await self._stop_preparing()
                await asyncio.sleep(self._choice.round_seconds * (STEP_ROUNDS if self._preparation else 1))
        finally:
            await self._stop_preparing()

    def _situation(self) -> FollowerInputs:
        """Collect the input of a step. Raises the error of a model that could not be read."""
        failure, self._failure = self._failure, None
        held, work = self._current.plan.source.shape, self._preparation
        situation = FollowerInputs(self._book.latest(), self._choice.known_records, held, failure=failure)
        if work is None or not work.offering.done():
            return situation
        progress = work.downloader.progress if work.downloader else (0, 0)
        return replace(situation, offer=work.offering.result()[1], downloaded=work.downloaded, progress=progress)

    async def _perform(self, actions: Actions) -> None:
        """Bring the answer, the preparation and the download in line with `actions`. Raises the download's DsdError."""
        self._publish(actions.answer)
        self._due = None
        if self._preparation and self._preparation.model != actions.prepare:
            await self._stop_preparing()
        if actions.prepare is None:
            return
        if self._preparation is None:
            offering = asyncio.create_task(asyncio.to_thread(self._offer, actions.prepare))
            self._preparation = _Preparation(actions.prepare, offering)
        work = self._preparation
        if not work.offering.done():
            return
        plan, _ = work.offering.result()
        work.downloader = work.downloader or Downloader(partial(self._loader.download_of, plan))
        work.downloaded = actions.download if work.downloader.prepare(actions.download) else None
        if actions.load:
            self._due = Move(plan, actions.load, Cause.SWITCH)
            self._is_due.set()

    async def _stop_preparing(self) -> None:
        work, self._preparation = self._preparation, None
        if work is not None:
            await cancel_all([work.offering])
            if work.downloader:
                await work.downloader.close()

    def _offer(self, model: OrderedModel) -> tuple[ServingPlan, SwitchOffer]:
        """Read the model's header, and work out what fits here and how fast it would be. Runs in a thread."""
        plan = self._resolve(model)
        plan = replace(plan, speed=self._speed_of(plan))
        offer = plan.offer()

        def if_it_fits(layers: range | None) -> range:
            fits = layers and layers.stop <= len(offer.reach) and len(layers) <= offer.reach[layers.start]
            return layers if layers and fits and layers not in plan.size.refused else range(0)

        span, stored = if_it_fits(plan.last_layers), if_it_fits(stored_layers(self._current.config.data_dir, plan))
        answer = SwitchInfo(0, offer.reach, offer.layer_seconds, offer.head_seconds, span, profile=offer.profile)
        first_span = partial(plan.rebalancer(self._choice.peer).first_span, on_gpu=plan.runtime.device != "cpu")
        return plan, SwitchOffer(model, plan.size, answer, first_span, stored)

    def _speed_of(self, plan: ServingPlan) -> Speed:
        """Time the ordered model's layers. If the present model leaves no memory for that, it is large enough to scale from."""
        serving, layers = self._current.plan, self._current.layers
        # A switch on request keeps the stored split, and its request is waiting.
        measured = None if self._loader.is_stored_only else measure_speed_beside(plan, serving, layers)
        return measured or scaled_speed(plan, serving, self._choice.placement.layer_seconds)

    def _publish(self, answer: SwitchInfo) -> None:
        is_news = replace(answer, loaded_bytes=self._answer.loaded_bytes) != self._answer
        if is_news or self._rounds() >= self._answered_at + PROGRESS_ROUNDS:
            self._answer, self._answered_at = answer, self._rounds()
            self._gossiper.answer_order(answer)

    def _rounds(self) -> float:
        return asyncio.get_running_loop().time() / self._choice.round_seconds


def as_switch_error(error: Exception) -> DsdError:
    """Describe any failure of a switch in one line. Not even a bug that another model triggers may stop the present one."""
    if isinstance(error, DsdError):
        return error
    log.error("a change of model or settings has failed unexpectedly", exc_info=error)
    return DsdError(f"{type(error).__name__}: {error}", "the node's log has the details")
