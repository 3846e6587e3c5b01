"""`dsd rebalance` in the node: an owner's order to move to a better split, although that pauses the model.

The order is a flag in the signed record of the owner's node. It stands until the nodes that were waiting for it have moved.

    in a private swarm          any node's order moves all, since the members trust each other
    in a public one             only the host's does
    in one without a host       a node's order moves only that node
"""

import time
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
MAX_RECORD_SECONDS = 3600.0
"""The age, by this machine's clock, up to which a host's record counts as its order. Once the host is away, a stranger could
replay an older one."""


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
        order = self._latest_order()
        if order and order.is_public and order.founder != self._choice.peer:
            raise Refused("only the host of a public swarm may pause its model", "run `dsd rebalance` on the host's machine")
        movers = {record.peer: record for record in awaiting_order(records)}
        is_without_host = order is None and not any(record.swarm for record in records)
        if is_without_host and movers and self._choice.peer not in movers:
            raise Refused("this swarm has no host, and this node need not move", "run it where `dsd status` says")
        self._movers = movers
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
        if record.swarm:
            return True
        if (order := self._latest_order()) is None:
            return record.peer == self._choice.peer
        signed_at = record.sequence / 1000
        return record.peer == order.founder and time.time() - signed_at < MAX_RECORD_SECONDS

    def _is_served(self, records: Sequence[PeerRecord]) -> bool:
        model = next(iter(self._movers.values())).holding
        serving = (record for record in holders(records, model) if record.state is State.SERVING)
        return form_pipeline(members_of(serving), model.num_layers)
