"""`dsd rebalance` in the node: an owner's order to move to a better split, although that pauses the model.

The order is a flag in the signed record of the owner's node. It stands until the nodes that were waiting for it have moved.
"""

from collections.abc import Callable, Sequence

from dsd_core.errors import DsdError, Refused, TimedOut
from dsd_core.membership.ids import PeerId
from dsd_core.membership.orders import Order
from dsd_core.membership.record import PeerRecord, State
from dsd_core.planning.partition.members import members_of
from dsd_core.planning.switch.switching import form_pipeline, holders
from dsd_core.reporting.better_split import awaiting_order
from dsd_node.placement.layer_choice import LayerChoice
from dsd_node.switching.requests import Step

ORDER_ROUNDS = 3600.0
"""How long an order stands at most. Its owner has not agreed to a pause at any later time."""


class RebalanceOrder:
    """Gives this node's order, and recognises those of its peers. `latest_order` tells who the swarm's host is."""

    def __init__(self, choice: LayerChoice, latest_order: Callable[[], Order | None]) -> None:
        self._choice = choice
        self._latest_order = latest_order
        self._movers: dict[PeerId, PeerRecord] = {}
        """The records of the nodes that were waiting when this node gave its order."""
        self._expires_at = 0.0

    def is_given(self) -> bool:
        """Return whether an order stands, from any node that may give one."""
        return any(self._may_order(record) for record in self._choice.all_records if record.placement.orders_rebalance)

    def give(self, now: float) -> None:
        """Order the split that waits, if any. `now` is in seconds. Raises Refused if this node's orders do not count."""
        records = self._choice.all_records
        if not any(self._may_order(record) for record in records if record.peer == self._choice.peer):
            raise Refused("only the host of a public swarm may pause its model", "run `dsd rebalance` on the host's machine")
        self._movers = {record.peer: record for record in awaiting_order(records)}
        self._expires_at = now + ORDER_ROUNDS * self._choice.round_seconds
        self._choice.advertise(orders_rebalance=bool(self._movers))

    def withdraw(self) -> None:
        if self._choice.placement.orders_rebalance:
            self._choice.advertise(orders_rebalance=False)

    def progress(self, now: float) -> tuple[Step, str]:
        """Return how far this node's order has come, and that in words. Raises DsdError if it has failed."""
        if not self._movers:
            return Step.DONE, "no better split is waiting, so no layer moves"
        if now > self._expires_at:
            raise TimedOut("the machines have not moved within an hour", "run `dsd rebalance` again to let them go on")
        records = self._choice.known_records
        movers = [record for record in records if record.peer in self._movers]
        if not self._is_served(records) or any(record.state is State.JOINING for record in movers):
            return Step.LOADING, "the machines load their new layers, and requests wait"
        if any(record.placement.better_split or record.placement.next_span for record in movers):
            return Step.DOWNLOADING, "the machines fetch their new layers, and the model still serves"
        if all(record.holding.span == self._movers[record.peer].holding.span for record in movers):
            raise DsdError(
                "no layer has moved: the split is no longer better, or a machine could not get its part", "see `dsd status`"
            )
        return Step.DONE, "the better split serves"

    def _may_order(self, record: PeerRecord) -> bool:
        """The members of a private swarm trust each other, whereas anyone may join a public one."""
        order = self._latest_order()
        return bool(record.swarm) or (order is not None and order.founder == record.peer)

    def _is_served(self, records: Sequence[PeerRecord]) -> bool:
        model = next(iter(self._movers.values())).holding
        serving = (record for record in holders(records, model) if record.state is State.SERVING)
        return form_pipeline(members_of(serving), model.num_layers)
