"""The founder's decisions in one switch of models: when to order the new model, and when the switch has ended or failed."""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import TypeAlias

from dsd_core.errors import DsdError, NotCovered, OutOfCapacity, PeerLost, ProcessFailed, TimedOut
from dsd_core.membership.orders import Order, SwitchInfo
from dsd_core.membership.record import PeerRecord
from dsd_core.planning.memory.model_parts import ModelSize
from dsd_core.planning.partition.members import SpanHolder, members_of
from dsd_core.planning.switch import switching

GAP_ROUNDS = 30.0
"""How long the nodes' spans may form no pipeline before the switch fails. They may still be agreeing, or replacing a node."""
LOAD_ROUNDS = 1500.0
"""The most time from the order until the model serves: a drain of up to 600 s, and a load from a slow disk."""
STRAGGLER_ROUNDS = 60.0
"""How long a host waits for further volunteers once enough of them have the model. A later one follows on its own."""


class ModelTurn(Enum):
    WAIT = auto()
    ORDER = auto()
    """All nodes have their layers on the disk: order the proposed model."""
    FINISH = auto()
    """The model serves."""


@dataclass(frozen=True, slots=True)
class Downloads:
    """The progress of all machines' downloads. The total is 0 until each has stated its own."""

    ready: int
    machines: int
    loaded_bytes: int
    total_bytes: int


@dataclass(frozen=True, slots=True)
class TooLarge:
    """The refusal of a model that `members` cannot hold."""

    members: Sequence[SpanHolder]


Action: TypeAlias = ModelTurn | Downloads | TooLarge | DsdError
"""The founder's next action. After a refusal or an error it orders the old model again."""


class SwitchLeader:
    """Leads the switch to the model `name`, which the founder proposed at `now`. Times are in gossip rounds.

    In a public swarm, a volunteer that fails or stalls holds nothing up as long as the others can serve the model.
    """

    def __init__(self, name: str, size: ModelSize, now: float) -> None:
        self._name = name
        self._size = size
        self._num_layers = len(size.layers)
        self._began_at = now
        """When the model was proposed, and later when it was ordered."""
        self._hopeful_at = now
        """The last time at which the nodes were still working, or their spans formed a pipeline."""
        self._checked: list[SpanHolder] | None = None
        self._awaited: set[str] = set()
        self._fraction = 0.0
        self._enough_since: float | None = None
        """The time since which the nodes that have finished the present step form a pipeline."""

    def step(self, records: Sequence[PeerRecord], order: Order, now: float) -> Action:
        """Decide from the peers' records and the founder's latest order. This may search all splits of a small swarm."""
        if order.proposed is not None:
            return self._while_downloading(records, order, now)
        return self._while_loading(records, order, now)

    def _while_downloading(self, records: Sequence[PeerRecord], order: Order, now: float) -> Action:
        if failure := _first_failure(_indispensable(records, order), order):
            return failure
        if not switching.have_all_answered(records, order) and now < self._began_at + switching.ANSWER_ROUNDS:
            self._hopeful_at = now
            return ModelTurn.WAIT
        members = switching.prospective_members(records, order, self._num_layers)
        if order.is_stored_only and not switching.form_pipeline(members, self._num_layers):
            cause = f"the stored layers of {self._name} are incomplete, or no longer fit into the machines' memory"
            return NotCovered(cause, "`dsd use` on the founder places and downloads them anew")
        if members != self._checked and not switching.can_hold(members, self._size):
            if failure := _first_failure(records, order):
                return failure
            if self._checked is None:
                return TooLarge(members)
            return PeerLost(f"a machine left during the download, and the rest cannot hold {self._name}", "start it, and retry")
        self._checked = members
        answers = [answer for _, answer in switching.answers(records, order) if any(answer.reach)]
        downloading = {each.peer for each, answer in switching.answers(records, order) if not answer.is_ready}
        ready = [member for member in members if member.peer not in downloading]
        is_enough = order.founder not in downloading and switching.form_pipeline(ready, self._num_layers)
        if not (self._leaves_stragglers(order, now, is_enough=is_enough) or all(answer.is_ready for answer in answers)):
            self._hopeful_at = now
            return self._progress(answers)
        if switching.form_pipeline(members, self._num_layers):
            moving = switching.followers_to_move(records, order.wanted)
            self._awaited = {record.peer for record in moving if record.switch and record.switch.is_ready}
            self._began_at = self._hopeful_at = now
            self._enough_since = None
            return ModelTurn.ORDER
        if now > self._hopeful_at + GAP_ROUNDS:
            return OutOfCapacity(f"the machines found no split of {self._name}", "add a machine, or choose a smaller model")
        return ModelTurn.WAIT

    def _leaves_stragglers(self, order: Order, now: float, *, is_enough: bool) -> bool:
        """Return whether a host goes on without the unfinished volunteers, given whether the others suffice."""
        if not (order.is_public and is_enough):
            self._enough_since = None
            return False
        if self._enough_since is None:
            self._enough_since = now
        return now >= self._enough_since + STRAGGLER_ROUNDS

    def _progress(self, answers: Sequence[SwitchInfo]) -> Downloads:
        """Sum up the downloads. If a machine starts again, as for other layers, the fraction waits until it catches up."""
        ready = sum(answer.is_ready for answer in answers)
        if not self._fraction and not all(answer.is_ready or answer.bytes_to_load for answer in answers):
            return Downloads(ready, len(answers), 0, 0)
        total = sum(answer.bytes_to_load for answer in answers)
        if total and all(answer.is_ready or answer.bytes_to_load for answer in answers):
            self._fraction = max(self._fraction, min(1.0, sum(answer.loaded_bytes for answer in answers) / total))
        return Downloads(ready, len(answers), round(self._fraction * total), total)

    def _while_loading(self, records: Sequence[PeerRecord], order: Order, now: float) -> Action:
        awaited = [record for record in records if record.peer in self._awaited]
        if failure := _first_failure(_indispensable(awaited, order), order):
            return failure
        num_layers = self._num_layers
        held = members_of(each for each in switching.holders(records, order.current) if each.holding.num_layers == num_layers)
        pending: set[str] = {each.peer for each in switching.followers_to_move(records, order.current)}
        pending |= {each.peer for each in held if not each.is_serving}
        serving = [each for each in held if each.is_serving]
        pending -= {each.peer for each, answer in switching.answers(awaited, order) if answer.error}
        is_served = switching.form_pipeline(serving, num_layers)
        if self._leaves_stragglers(order, now, is_enough=is_served) or (is_served and pending.isdisjoint(self._awaited)):
            return ModelTurn.FINISH
        if switching.form_pipeline(held, num_layers):
            self._hopeful_at = now
        elif now > self._hopeful_at + GAP_ROUNDS:
            lost = PeerLost("a machine left while it loaded its layers, and no other has them", "see its log, and try again")
            return _first_failure(awaited, order) or lost
        if now >= self._began_at + LOAD_ROUNDS:
            return TimedOut(
                "the machines have not loaded their layers in time", "`dsd status` shows which, and its log says why"
            )
        return ModelTurn.WAIT


def machine_name(record: PeerRecord) -> str:
    return record.machine.name or str(record.addresses[0])


def _indispensable(records: Sequence[PeerRecord], order: Order) -> Sequence[PeerRecord]:
    """Return the nodes whose failure ends a switch at once. Any stranger could otherwise veto a public swarm's."""
    return [record for record in records if record.peer == order.founder] if order.is_public else records


def _first_failure(records: Sequence[PeerRecord], order: Order) -> ProcessFailed | None:
    for record, answer in switching.answers(records, order):
        if answer.error:
            return ProcessFailed(f"on {machine_name(record)}: {answer.error}", answer.exit_code)
    return None
