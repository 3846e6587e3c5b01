"""The founder's side of a switch: it proposes a model, orders it once all nodes are ready, and goes back if one fails."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from dsd_core.errors import DsdError, OutOfCapacity, PeerLost, StorageFull, TimedOut, UsageError
from dsd_core.hub.names import is_commit
from dsd_core.membership.orders import Order, OrderedModel, SwitchInfo
from dsd_core.membership.record import PeerRecord, Role, State, is_same_model
from dsd_core.model.interface import Model
from dsd_core.network.founder import sign_order
from dsd_core.network.identity import Identity
from dsd_core.pipelines import switching
from dsd_core.pipelines.members import Member, members_of
from dsd_core.sizes import format_bytes
from dsd_core.tasks import first_of, in_background
from dsd_node.placement.layer_choice import LayerChoice
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.switching.follower import STEP_ROUNDS, as_switch_error
from dsd_node.switching.order_book import OrderBook
from dsd_node.switching.requests import Report, Step, read_report, write_report

log = logging.getLogger(__name__)

POLL_ROUNDS = 0.5
"""The interval at which the request file is read, and the report is written."""
GAP_ROUNDS = 30.0
"""How long the nodes' spans may form no pipeline before the switch fails. They may still be agreeing, or replacing a node."""
LOAD_ROUNDS = 1500.0
"""The most time from the order until the model serves: a drain of up to 600 s, and a load from a slow disk."""
MAX_NAMED_MACHINES = 8


class NodeFailed(DsdError):
    """A node could not get or load the model. The message and the exit code are that node's."""

    def __init__(self, message: str, exit_code: int) -> None:
        super().__init__(message)
        self.exit_code = exit_code if 0 < exit_code < 100 else DsdError.exit_code


class Coordinator:
    """Signs the orders of a swarm's founder, and carries out its owner's requests."""

    def __init__(
        self,
        identity: Identity,
        proof: bytes,
        choice: LayerChoice,
        book: OrderBook,
        resolve: Callable[[str], ServingPlan],
        root_of: Callable[[Model], Awaitable[str]],
        on_switched: Callable[[str], None],
    ) -> None:
        self._identity = identity
        self._proof = proof
        self._choice = choice
        self._book = book
        self._resolve = resolve
        self._root_of = root_of
        self._on_switched = on_switched
        self._current: ServingPlan | None = None
        self._proposed: ServingPlan | None = None
        self._report: Report | None = None

    def plan_of(self, model: OrderedModel) -> ServingPlan | None:
        """Return the plan of a model that was resolved here. An order may have only the start of its path."""
        plans = filter(None, (self._proposed, self._current))
        return next((plan for plan in plans if is_same_model(plan.source.shape, model)), None)

    async def run(self, plan: ServingPlan, data_dir: Path | None) -> None:
        """Order the model that this node was started with, and then serve the requests in `data_dir`."""
        self._current, known = plan, self._book.latest()
        is_known = known is not None and is_same_model(known.current, plan.source.shape)
        self._order(_describe(plan, known.current.weights_root if known and is_known else ""))
        async with in_background(self._add_root(plan)):
            await (self._serve_requests(data_dir) if data_dir else asyncio.Event().wait())

    async def _add_root(self, plan: ServingPlan) -> None:
        """Sign the first order again with its root. Hashing a large file takes minutes."""
        with suppress(DsdError):  # Peers then need the hub, or a copy of their own.
            model, order = _describe(plan, await self._root_of(plan.source)), self._book.latest()
            if order and is_same_model(order.current, model) and order.current.weights_root != model.weights_root:
                self._order(model, order.proposed)

    # -- requests ------------------------------------------------------------------------------------------------------

    async def _serve_requests(self, data_dir: Path) -> None:
        last = await asyncio.to_thread(read_report, data_dir)
        if last and not last.has_ended and last.step != Step.WAITING:
            self._report = replace(last, step=Step.FAILED, detail="the node was restarted; run `dsd use` again", exit_code=1)
        async with in_background(self._write_reports(data_dir)):
            request = await self._next_request(data_dir)
            while True:
                self._report = request
                later = await first_of(self._carry_out(request.model), self._next_request(data_dir))
                request = later or await self._next_request(data_dir)

    async def _next_request(self, data_dir: Path) -> Report:
        """Wait for a request. It replaces a running one, unless nodes have begun to unload the old model."""
        while True:
            request, own = await asyncio.to_thread(read_report, data_dir), self._report
            if request and request.step == Step.WAITING and not (own and (own.id == request.id or own.step == Step.LOADING)):
                return request
            await self._sleep(POLL_ROUNDS)

    async def _write_reports(self, data_dir: Path) -> None:
        written = None
        while True:
            if (report := self._report) and report != written:
                with suppress(StorageFull, UsageError):  # A failed download frees its space, so a later try succeeds.
                    await asyncio.to_thread(write_report, data_dir, report)
                    written = report
            await self._sleep(STEP_ROUNDS if report and not report.has_ended else POLL_ROUNDS)

    def _say(self, step: Step, detail: str, loaded_bytes: int = 0, total_bytes: int = 0, exit_code: int = 0) -> None:
        assert self._report
        self._report = Report(self._report.id, self._report.model, step, detail, loaded_bytes, total_bytes, exit_code)

    # -- one switch ----------------------------------------------------------------------------------------------------

    async def _carry_out(self, name: str) -> None:
        try:
            plan = await self._switch(name)
        except Exception as cause:
            error = as_switch_error(cause)
            log.warning("not switching to %s: %s", name, error)
            self._say(Step.FAILED, " ".join(str(error).split()), exit_code=error.exit_code)
            return
        self._current = plan
        self._on_switched(name)
        others = ", ".join(map(_name, self._serving_another(plan)[:MAX_NAMED_MACHINES]))
        note = f"; not on {others} (started with a model or layers, too little memory, or an earlier release)" if others else ""
        self._say(Step.DONE, f"the swarm serves {name}{note}")

    async def _switch(self, name: str) -> ServingPlan:
        """Switch the swarm, and return once the model serves. Raises DsdError, and the old model is then ordered again."""
        self._say(Step.CHECKING, "reading the model")
        plan = self._proposed = await asyncio.to_thread(self._resolve, name)
        self._say(Step.CHECKING, "hashing the weights, so that the other machines can verify them")
        new = _describe(plan, await self._root_of(plan.source))
        old = self._latest().current
        if is_same_model(old, new):
            self._order(new)
            return plan
        try:
            self._order(old, new)
            await self._wait_for_downloads(plan, name)
            self._order(new)
            await self._wait_for_loads(plan)
        except BaseException:  # including the cancellation by a later request
            current = self._latest().current
            self._order(current if is_same_model(current, old) else old)
            raise
        return plan

    async def _wait_for_downloads(self, plan: ServingPlan, name: str) -> None:
        """Return once the nodes have spans on their disks that form a pipeline. Raises DsdError."""
        self._say(Step.CHECKING, "asking the machines what fits")
        began_at = busy_at = self._rounds()
        checked: list[Member] | None = None
        while True:
            await self._sleep(STEP_ROUNDS)
            records, order = self._choice.known_records, self._latest()
            _require_no_failure(records, order)
            if not switching.have_all_answered(records, order) and self._rounds() < began_at + switching.ANSWER_ROUNDS:
                busy_at = self._rounds()
                continue
            members = switching.prospective_members(records, order, len(plan.all_layers))
            if members != checked and not await asyncio.to_thread(switching.can_hold, members, plan.size):
                if checked is not None:
                    raise PeerLost(f"a machine left during the download, and the rest cannot hold {name}; start it, and retry")
                raise _too_large(name, plan, members, switching.answers(records, order))
            checked, answers = members, [answer for _, answer in switching.answers(records, order) if any(answer.reach)]
            if not all(answer.is_ready for answer in answers):
                busy_at = self._rounds()
                loaded, total = sum(each.loaded_bytes for each in answers), sum(each.bytes_to_load for each in answers)
                detail = f"{sum(each.is_ready for each in answers)} of {len(answers)} machines have their layers"
                self._say(Step.DOWNLOADING, detail, loaded, total)
            elif switching.form_pipeline(members, len(plan.all_layers)):
                return
            elif self._rounds() > busy_at + GAP_ROUNDS:
                raise OutOfCapacity(f"the machines found no split of {name}; add a machine, or choose a smaller model")

    async def _wait_for_loads(self, plan: ServingPlan) -> None:
        """Return once all nodes that were ready serve the model. Raises DsdError."""
        self._say(Step.LOADING, "finishing the running requests, and loading the layers")
        model, num_layers = plan.source.shape, len(plan.all_layers)
        moving = switching.followers_to_move(self._choice.known_records, model)
        awaited = {record.peer for record in moving if record.switch and record.switch.is_ready}
        began_at = complete_at = self._rounds()
        while self._rounds() < began_at + LOAD_ROUNDS:
            records = self._choice.known_records
            _require_no_failure([record for record in records if record.peer in awaited], self._latest())
            held = members_of(each for each in switching.holders(records, model) if each.holding.num_layers == num_layers)
            pending: set[str] = {each.peer for each in switching.followers_to_move(records, model)}
            pending |= {each.peer for each in held if not each.is_serving}
            if pending.isdisjoint(awaited) and switching.form_pipeline((each for each in held if each.is_serving), num_layers):
                return
            if switching.form_pipeline(held, num_layers):
                complete_at = self._rounds()
            elif self._rounds() > complete_at + GAP_ROUNDS:
                raise PeerLost("a machine left while it loaded its layers, and no other has them; see its log, and try again")
            await self._sleep(STEP_ROUNDS)
        raise TimedOut("the machines have not loaded their layers in time; `dsd status` shows which, and its log says why")

    def _serving_another(self, plan: ServingPlan) -> list[PeerRecord]:
        serving = (each for each in self._choice.known_records if each.role is Role.TARGET and each.state is State.SERVING)
        return [record for record in serving if not is_same_model(record.holding, plan.source.shape)]

    def _order(self, current: OrderedModel, proposed: OrderedModel | None = None) -> None:
        # Wall-clock milliseconds keep the sequence increasing even if the saved order is lost.
        known = self._book.latest()
        sequence = max(known.sequence + 1 if known else 1, int(time.time() * 1000))
        self._book.add(sign_order(self._identity, Order(self._identity.peer_id, self._proof, sequence, current, proposed)))

    def _latest(self) -> Order:
        order = self._book.latest()
        assert order is not None, "the founder begins with an order"
        return order

    def _rounds(self) -> float:
        return asyncio.get_running_loop().time() / self._choice.round_seconds

    async def _sleep(self, rounds: float) -> None:
        await asyncio.sleep(rounds * self._choice.round_seconds)


def _describe(plan: ServingPlan, root: str) -> OrderedModel:
    source, shape = plan.source, plan.source.shape
    revision = source.revision if is_commit(source.revision) else ""
    return OrderedModel(source.name, shape.manifest_hash, shape.fingerprint, revision, plan.runtime.dtype.value, root)


def _name(record: PeerRecord) -> str:
    return record.machine.name or str(record.addresses[0])


def _require_no_failure(records: Sequence[PeerRecord], order: Order) -> None:
    for record, answer in switching.answers(records, order):
        if answer.error:
            raise NodeFailed(f"on {_name(record)}: {answer.error}", answer.exit_code)


def _too_large(
    name: str, plan: ServingPlan, members: Sequence[Member], answers: Sequence[tuple[PeerRecord, SwitchInfo]]
) -> OutOfCapacity:
    """Return the refusal of a model, with the figures that `dsd-node plan` prints for it."""
    num_layers, needed = len(plan.all_layers), format_bytes(plan.size.span_bytes(plan.all_layers))
    memory = format_bytes(sum(record.machine.memory_bytes for record, _ in answers))
    held = switching.layers_held(members, num_layers)
    machines = "its 1 machine has" if len(answers) == 1 else f"its {len(answers)} machines have"
    return OutOfCapacity(
        f"{name} does not fit the swarm: it needs {needed} in all, and {machines} {memory}, for {held} of {num_layers} layers; "
        "add a machine, lower --context-length, or choose a smaller model or quantisation"
    )
