"""Prepares a node's move to the model that the founder has ordered: it plans and downloads a span while the old one serves."""

import asyncio
import logging
import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from dsd_core.errors import DsdError
from dsd_core.membership.orders import Order, OrderedModel, SwitchInfo
from dsd_core.membership.record import ModelIdentity, is_same_model
from dsd_core.pipelines.members import Member, Speed
from dsd_core.pipelines.switching import ANSWER_ROUNDS, can_hold, form_pipeline, have_all_answered, prospective_members
from dsd_core.tasks import first_of
from dsd_core.waiting import reason_to_wait
from dsd_node.membership.gossip import Gossiper
from dsd_node.placement.downloads import Downloader
from dsd_node.placement.layer_choice import LayerChoice
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.span_loader import SpanLoader
from dsd_node.switching.order_book import OrderBook

log = logging.getLogger(__name__)

STEP_ROUNDS = 0.1
"""The interval at which a switch reads the records. It has several steps, and each would otherwise take a round."""
PROGRESS_ROUNDS = 2.0
"""The shortest interval between two records that differ only in a download's progress."""
RETRY_ROUNDS, OUTAGE_RETRY_ROUNDS = 600.0, 30.0
"""How long a node that could not follow an order serves its old model before it tries again; the second if the hub or a
peer was unreachable."""


class Follower:
    """Answers the founder's orders for one node. `Mover` carries out the move once it is due. Keep `run` going."""

    def __init__(
        self,
        choice: LayerChoice,
        gossiper: Gossiper,
        book: OrderBook,
        loader: SpanLoader,
        resolve: Callable[[OrderedModel], ServingPlan],
    ) -> None:
        self._choice = choice
        self._gossiper = gossiper
        self._book = book
        self._loader = loader
        self._resolve = resolve
        self._answer = SwitchInfo()
        self._answered_at = -math.inf
        self._due: tuple[ServingPlan, range] | None = None
        self._is_due = asyncio.Event()
        self._failure: SwitchInfo | None = None
        self._retry_rounds = RETRY_ROUNDS

    @property
    def is_downloading(self) -> bool:
        return bool(self._answer.span) and not self._answer.is_ready

    async def next_move(self) -> tuple[ServingPlan, range]:
        """Wait until the node should load a span of another model, and return it."""
        while self._due is None or self._holds(self._due[0].source.shape):
            self._is_due.clear()
            await self._is_due.wait()
        return self._due

    def use(self, plan: ServingPlan) -> None:
        self._loader.plan = plan

    def report_failure(self, error: DsdError) -> None:
        """Tell the founder that this node could not get or load the ordered model."""
        log.warning("keeping the present model: %s", error)
        self._failure = SwitchInfo(self._order().sequence, error=str(error), exit_code=error.exit_code)
        self._due, self._retry_rounds = None, OUTAGE_RETRY_ROUNDS if reason_to_wait(error) else RETRY_ROUNDS
        self._publish(self._failure)

    async def run(self) -> None:
        while True:
            order = self._book.latest()
            if self._failure is not None:
                await first_of(self._until_superseded(self._failure.sequence), self._sleep(self._retry_rounds))
                self._failure = None
            elif order is None or self._holds(order.wanted):
                self._publish(SwitchInfo())
                await self._sleep(1)
            else:
                try:
                    await first_of(self._prepare(order.wanted), self._until_obsolete(order.wanted))
                except Exception as error:
                    self.report_failure(as_switch_error(error))
                self._due = None

    async def _prepare(self, model: OrderedModel) -> None:
        """Offer this node's memory for `model`, and keep the span that falls to it on the disk. Raises DsdError."""
        self._publish(SwitchInfo())
        deadline = self._rounds() + ANSWER_ROUNDS
        plan, answer = await asyncio.to_thread(self._offer, model)
        downloader = Downloader(partial(self._loader.download_of, plan))
        planned_for: list[Member] | None = None
        layers: range | None = None
        try:
            while self._failure is None and is_same_model((order := self._order()).wanted, model):
                records = self._choice.known_records
                members = prospective_members(records, order, len(plan.all_layers))
                may_plan = any(each.peer == self._choice.peer for each in members) and members != planned_for
                is_final = answer.is_ready and order.proposed is None
                if may_plan and not is_final and (have_all_answered(records, order) or self._rounds() > deadline):
                    planned_for, layers = members, await asyncio.to_thread(self._own_span, plan, members, order)
                is_ready = downloader.prepare(layers)
                answer = replace(answer, sequence=order.sequence, span=layers or answer.span, is_ready=is_ready)
                self._publish(replace(answer, loaded_bytes=downloader.progress[0], bytes_to_load=downloader.progress[1]))
                self._due = (plan, answer.span) if is_ready and order.proposed is None else None
                if self._due:
                    self._is_due.set()
                await self._sleep(STEP_ROUNDS)
        finally:
            await downloader.close()

    def _offer(self, model: OrderedModel) -> tuple[ServingPlan, SwitchInfo]:
        """Read the model's header, and work out what fits here and how fast it would be. Runs in a thread."""
        plan = self._resolve(model)
        # A speed test would compete with the serving model for memory. Decoding takes time in proportion to the weights.
        ratio = _layer_bytes(plan) / _layer_bytes(self._loader.plan)
        plan = replace(plan, speed=Speed(1.0, plan.runtime.head_layers()).scaled(ratio * self._choice.placement.layer_seconds))
        offer, last = plan.offer(), plan.last_layers
        is_usable = last and last.stop <= len(offer.reach) and len(last) <= offer.reach[last.start]
        span = last if last and is_usable and last not in plan.size.refused else range(0)
        return plan, SwitchInfo(0, offer.reach, offer.layer_seconds, offer.head_seconds, span)

    def _own_span(self, plan: ServingPlan, members: list[Member], order: Order) -> range | None:
        """Return this node's layers, or None if the founder is going to refuse the proposal. Runs in a thread."""
        # Spans that the nodes served before are on their disks. Once they serve, they are rebalanced like any others.
        if all(member.span for member in members) and form_pipeline(members, len(plan.all_layers)):
            return next(member.span for member in members if member.peer == self._choice.peer)
        if order.proposed and not can_hold(members, plan.size):
            return None
        rebalancer = plan.rebalancer(self._choice.peer)
        return rebalancer.first_span(members, last=plan.last_layers, on_gpu=plan.runtime.device != "cpu")

    async def _until_obsolete(self, model: OrderedModel) -> None:
        while is_same_model(self._order().wanted, model) and not (self._holds(model) or self._failure):
            await self._sleep(STEP_ROUNDS)

    async def _until_superseded(self, sequence: int) -> None:
        while self._order().sequence == sequence:
            await self._sleep(1)

    def _publish(self, answer: SwitchInfo) -> None:
        is_news = replace(answer, loaded_bytes=self._answer.loaded_bytes) != self._answer
        if is_news or self._rounds() >= self._answered_at + PROGRESS_ROUNDS:
            self._answer, self._answered_at = answer, self._rounds()
            self._gossiper.answer_order(answer)

    def _order(self) -> Order:
        order = self._book.latest()
        assert order is not None, "a known order is only ever replaced"
        return order

    def _holds(self, model: ModelIdentity) -> bool:
        return is_same_model(self._loader.plan.source.shape, model)

    def _rounds(self) -> float:
        return asyncio.get_running_loop().time() / self._choice.round_seconds

    async def _sleep(self, rounds: float) -> None:
        await asyncio.sleep(rounds * self._choice.round_seconds)


def as_switch_error(error: Exception) -> DsdError:
    """Describe any failure of a switch in one line. Not even a bug that another model triggers may stop the present one."""
    if isinstance(error, DsdError):
        return error
    log.error("a switch has failed unexpectedly", exc_info=error)
    return DsdError(f"{type(error).__name__}: {error}; the node's log has the details")


def _layer_bytes(plan: ServingPlan) -> float:
    return max(1, plan.weight_bytes) / len(plan.all_layers)
