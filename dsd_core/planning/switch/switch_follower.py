"""A node's decisions about the founder's orders: which model to plan, which layers to download, and when to load them."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from dsd_core.membership.ids import PeerId
from dsd_core.membership.orders import Order, OrderedModel, SwitchInfo
from dsd_core.membership.record import ModelIdentity, PeerRecord, is_same_model
from dsd_core.planning.memory.model_parts import ModelSize
from dsd_core.planning.partition.members import SpanHolder
from dsd_core.planning.switch.switching import ANSWER_ROUNDS, can_hold, form_pipeline, have_all_answered, prospective_members

RETRY_ROUNDS, OUTAGE_RETRY_ROUNDS = 600.0, 30.0
"""How long a node that could not follow an order serves its old model before it tries again; the second if the hub or a
peer was unreachable."""


@dataclass(frozen=True, slots=True)
class SwitchOffer:
    """This machine's offer for an ordered model."""

    model: OrderedModel
    size: ModelSize
    answer: SwitchInfo
    """The spans that fit, the speed, and the span that the node served last time, if any."""
    first_span: Callable[[Sequence[SpanHolder]], range]
    """The pure function that chooses this node's layers among its prospective peers."""
    stored: range = range(0)
    """The span that is on the disk and fits, if any."""


@dataclass(frozen=True, slots=True)
class SwitchFailure:
    """This node could not get or load the model of the order `sequence`."""

    sequence: int
    message: str
    exit_code: int
    is_outage: bool = False


@dataclass(frozen=True, slots=True)
class FollowerInputs:
    """All that a step depends on."""

    order: Order | None
    records: Sequence[PeerRecord]
    held: ModelIdentity
    offer: SwitchOffer | None = None
    """The result of the last `prepare`, once it is known."""
    downloaded: range | None = None
    """The span of the offer's model that is on the disk."""
    progress: tuple[int, int] = (0, 0)
    """The loaded and the total bytes of the running download."""
    failure: SwitchFailure | None = None
    """A failure since the last step."""


@dataclass(frozen=True, slots=True)
class Actions:
    """The work that the node should be doing. Whatever a step does not name any more is to be stopped."""

    answer: SwitchInfo
    """The answer to publish."""
    prepare: OrderedModel | None = None
    """The model to read the header of, and to make an offer for."""
    download: range | None = None
    load: range | None = None
    """The layers of the prepared model to load now."""


class SwitchFollower:
    """Follows the orders for one node. Times are in gossip rounds."""

    def __init__(self, peer: PeerId) -> None:
        self._peer = peer
        self._failure: SwitchFailure | None = None
        self._retry_at = -math.inf
        self._left_out_of = 0
        """The sequence number of an order for stored layers, of which this node has none."""
        self._begin(None, -math.inf)

    def _begin(self, model: OrderedModel | None, now: float) -> None:
        self._model = model
        self._answers_due_at = now + ANSWER_ROUNDS
        self._planned_for: list[SpanHolder] | None = None
        self._layers: range | None = None

    def step(self, situation: FollowerInputs, now: float) -> Actions:
        """Decide what to do now. This may search all splits of a small swarm. Raises OutOfCapacity if no layer fits."""
        order, offer = situation.order, situation.offer
        if situation.failure:
            self._failure = situation.failure
            self._retry_at = now + (OUTAGE_RETRY_ROUNDS if situation.failure.is_outage else RETRY_ROUNDS)
        if (failure := self._failure) and order and order.sequence == failure.sequence and now < self._retry_at:
            self._begin(None, now)
            return Actions(SwitchInfo(failure.sequence, error=failure.message, exit_code=failure.exit_code))
        if order is None or is_same_model(situation.held, order.wanted) or order.sequence == self._left_out_of:
            self._begin(None, now)
            return Actions(SwitchInfo())
        if self._model is None or not is_same_model(self._model, order.wanted):
            self._begin(order.wanted, now)
        if offer is None or not is_same_model(offer.model, order.wanted):
            return Actions(SwitchInfo(), self._model)

        is_ordered = order.proposed is None
        if order.is_stored_only and not offer.stored:
            self._begin(self._model, now)
            self._left_out_of = order.sequence if is_ordered else 0
            return Actions(SwitchInfo(order.sequence, bytes(len(offer.answer.reach))), self._model)
        if order.is_stored_only:
            self._layers, self._planned_for = offer.stored, None
        elif not (is_ordered and self._is_ready(situation)):  # The founder has ordered the model for exactly these spans.
            self._plan(situation.records, order, offer, now)
        is_ready, (loaded, total) = self._is_ready(situation), situation.progress
        span = self._layers or offer.answer.span
        answer = replace(
            offer.answer, sequence=order.sequence, span=span, is_ready=is_ready, loaded_bytes=loaded, bytes_to_load=total
        )
        return Actions(answer, self._model, self._layers, self._layers if is_ready and is_ordered else None)

    def _is_ready(self, situation: FollowerInputs) -> bool:
        return self._layers is not None and situation.downloaded == self._layers

    def _plan(self, records: Sequence[PeerRecord], order: Order, offer: SwitchOffer, now: float) -> None:
        """Choose this node's layers once all have answered, and again when the answers change."""
        num_layers = len(offer.size.layers)
        members = prospective_members(records, order, num_layers)
        me = next((member for member in members if member.peer == self._peer), None)
        if me is None or members == self._planned_for:
            return
        if not have_all_answered(records, order) and now <= self._answers_due_at:
            return
        self._planned_for = members
        # Spans that the nodes served before are on their disks. Once they serve, they are rebalanced like any others.
        if all(member.span for member in members) and form_pipeline(members, num_layers):
            self._layers = me.span
        elif order.proposed and not can_hold(members, offer.size):
            self._layers = None  # The founder is going to refuse the proposal.
        else:
            self._layers = offer.first_span(members)
