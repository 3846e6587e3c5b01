"""The shell around `SwitchLeader`: the founder takes requests for a switch, signs the orders, and reports the progress."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from dsd_core.errors import DsdError, InvalidWeights, OutOfCapacity, StorageFull, UsageError
from dsd_core.membership.orders import Order, OrderedModel
from dsd_core.membership.record import PeerRecord, Role, State, is_same_model
from dsd_core.model_settings import split_name
from dsd_core.network.access.founder import next_sequence, sign_order
from dsd_core.network.identity import Identity
from dsd_core.planning.switch.switch_leader import Downloads, ModelTurn, SwitchLeader, TooLarge, machine_name
from dsd_core.system.tasks import first_of, in_background
from dsd_engine.loader.capabilities import gguf_architecture
from dsd_engine.loader.model_files import are_copies
from dsd_engine.loader.shared_models import is_local_file
from dsd_engine.model.interface import Model
from dsd_node.forecast.machines import machines_in
from dsd_node.forecast.swarm_plan import plan_swarm
from dsd_node.forecast.wording import plan_lines
from dsd_node.placement.current_model import CurrentModel
from dsd_node.placement.layer_choice import LayerChoice
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.placement.shortfall_message import describe_shortfall
from dsd_node.serving_history import ordered_model_of
from dsd_node.sizing import SESSION_POSITIONS
from dsd_node.switching.demand import ModelDemand, SwitchService
from dsd_node.switching.follower import STEP_ROUNDS, as_switch_error
from dsd_node.switching.order_book import OrderBook
from dsd_node.switching.requests import Step, SwitchReport, is_cancelled, read_report, write_report

log = logging.getLogger(__name__)

POLL_ROUNDS = 0.5
"""The interval at which the request file is read, and the report is written."""
MAX_NAMED_MACHINES = 8
WHY_MEMBERS_STAY = "started with a model or layers, or too little memory"
WHY_VOLUNTEERS_STAY = "they do not follow, or cannot hold or download it"
OWNERS_REQUEST = "the owner, on the founder"
"""The requester of a switch of `dsd use`, or of the page's controls."""


class Coordinator:
    """Signs the orders of a swarm's founder, and carries out its owner's requests and those of the gateways."""

    def __init__(
        self,
        identity: Identity,
        proof: bytes,
        choice: LayerChoice,
        book: OrderBook,
        current: CurrentModel,
        demand: SwitchService,
        resolve: Callable[[str | OrderedModel], ServingPlan],
        root_of: Callable[[Model], Awaitable[str]],
        hashed_percent: Callable[[Model], int],
        on_switched: Callable[[str], None],
    ) -> None:
        self._identity = identity
        self._proof = proof
        self._choice = choice
        self._book = book
        self._demand = demand
        self._resolve = resolve
        self._root_of = root_of
        self._hashed_percent = hashed_percent
        self._on_switched = on_switched
        self._current = current
        self._resolved: tuple[ServingPlan, ...] = ()
        """The plans of the two models of the latest switch. The node may have to load either."""
        self._report: SwitchReport | None = None
        """The state of the latest switch. One that gateways have asked for has no id."""
        self._owners_report: SwitchReport | None = None
        """The state of the owner's latest request, which the report file shows."""
        self._queued: SwitchReport | None = None
        """The queued request, until its switch begins."""
        self._own: Order | None = None
        """The latest order that this process has signed or adopted."""
        self._names_model = current.config.model is not None
        self._fallback: Order
        """The order to return to if the present switch fails."""
        self._asker = ""
        """The requester of the present switch."""
        self._caveat = ""
        """Added to every report of the present switch."""

    def plan_of(self, model: OrderedModel) -> ServingPlan | None:
        """Return the plan of a model that was resolved here. An order may have only the start of its path."""
        return next((plan for plan in self._resolved if is_same_model(plan.source.shape, model)), None)

    async def run(self, data_dir: Path | None, *, resumes_order: bool) -> None:
        """Order the model that this node was started with, and then serve the requests in `data_dir`.

        That model replaces a later order than the saved one only if the owner has newly chosen it.
        """
        plan, known, saved = self._current.first, self._book.latest(), self._book.at_start
        is_choice = not resumes_order and not (saved and is_same_model(saved.current, plan.source.shape))
        if known and is_same_model(known.current, plan.source.shape):
            self._order(ordered_model_of(plan, known.current.weights_root))
        elif is_choice or not known:
            self._order(ordered_model_of(plan, ""), is_choice=is_choice, switched_by="")
        async with in_background(self._add_root(plan)):
            await (self._serve_requests(data_dir) if data_dir else asyncio.Event().wait())

    async def _add_root(self, plan: ServingPlan) -> None:
        """Sign the first order again with its root. Hashing a large file takes minutes."""
        with suppress(DsdError):  # Peers then need the hub, or a copy of their own.
            model = ordered_model_of(plan, await self._root_of(plan.source))
            self._adopt_later_order()
            order = self._latest()
            if is_same_model(order.current, model) and order.current.weights_root != model.weights_root:
                self._order(model, order.proposed, is_stored_only=order.is_stored_only)

    def _adopt_later_order(self) -> None:
        """Take over an order that members have and this disk lacked, as after a restore."""
        order = self._latest()
        if self._own and order.sequence == self._own.sequence:
            return
        # The founder is started with the model that it names here, and would otherwise order the outdated one again.
        if self._names_model and not (self._own and is_same_model(self._own.current, order.current)):
            self._on_switched(order.current.name + order.current.settings)
        self._own = order
        if order.proposed or order.is_stored_only:  # Nobody leads that switch any more, and this disk may have no layers.
            self._order(order.current)
        self._fallback = self._latest()

    # -- requests ------------------------------------------------------------------------------------------------------

    async def _serve_requests(self, data_dir: Path) -> None:
        last = await asyncio.to_thread(read_report, data_dir)
        if last and not last.has_ended and last.step != Step.WAITING:
            detail = "the node was restarted; run `dsd use` again"
            self._owners_report = replace(last, step=Step.FAILED, detail=detail, exit_code=1)
        async with in_background(self._write_reports(data_dir)):
            wanted: SwitchReport | ModelDemand | None = None
            while True:
                wanted = wanted or await self._next_wanted(data_dir)
                work = self._carry_out(wanted) if isinstance(wanted, SwitchReport) else self._meet_demand(wanted)
                wanted = await first_of(work, self._next_request(data_dir))
                if wanted is None and self._report and not self._report.has_ended:
                    log.info("the switch to %s was cancelled", self._report.model)
                    self._publish(self._report.cancelled())

    async def _next_wanted(self, data_dir: Path) -> SwitchReport | ModelDemand:
        """Wait for the owner's request, or for the turn of a model that API requests wait for."""
        while True:
            request = await self._take_request(data_dir)
            self._adopt_later_order()
            if wanted := request or self._demand.next_model(self._latest().current, self._choice.known_records):
                return wanted
            await self._sleep(POLL_ROUNDS)

    async def _next_request(self, data_dir: Path) -> SwitchReport | None:
        """Wait for the owner's next request, or return None once the owner has cancelled the running one in time."""
        while not (request := await self._take_request(data_dir)):
            assert self._report
            if await asyncio.to_thread(is_cancelled, data_dir, self._report.id) and self._report.step != Step.LOADING:
                return None
            await self._sleep(POLL_ROUNDS)
        return request

    async def _take_request(self, data_dir: Path) -> SwitchReport | None:
        """Return the owner's new request, if any. It replaces a running switch, unless nodes have begun to unload for that."""
        request, own = await asyncio.to_thread(read_report, data_dir), self._owners_report
        if request and request.step == Step.WAITING and not (own and own.id == request.id):
            self._queued = request
            self._owners_report = replace(request, step=Step.CHECKING, detail="waiting for the switch that is under way")
        if self._report and self._report.step == Step.LOADING:
            return None
        return self._queued

    async def _write_reports(self, data_dir: Path) -> None:
        written = None
        while True:
            if (report := self._owners_report) and report != written:
                with suppress(StorageFull, UsageError):  # A failed download frees its space, so a later try succeeds.
                    await asyncio.to_thread(write_report, data_dir, report)
                    written = report
            await self._sleep(STEP_ROUNDS if report and not report.has_ended else POLL_ROUNDS)

    async def _report_hashing(self, plan: ServingPlan) -> None:
        while True:
            percent, total = self._hashed_percent(plan.source), plan.weight_bytes
            detail = "hashing the weights, so that the other machines can verify them"
            self._say(Step.CHECKING, detail, -(-total * percent // 100), total if percent else 0)
            await self._sleep(STEP_ROUNDS)

    def _say(self, step: Step, detail: str, loaded_bytes: int = 0, total_bytes: int = 0, exit_code: int = 0) -> None:
        assert self._report
        detail += self._caveat
        progress = step, detail, loaded_bytes, total_bytes, exit_code
        self._publish(SwitchReport(self._report.id, self._report.model, *progress, plan=self._report.plan))

    def _publish(self, report: SwitchReport) -> None:
        self._report = report
        if self._owners_report and self._owners_report.id == report.id:
            self._owners_report = report

    # -- one switch ----------------------------------------------------------------------------------------------------

    async def _meet_demand(self, demand: ModelDemand) -> None:
        model = demand.model
        log.info("switching to %s, which %s has named", model.name, demand.asker)
        self._report, self._asker = SwitchReport("", model.name), demand.asker
        await self._switch_and_report(model.name, model)
        if self._report.step == Step.FAILED:
            self._demand.on_failed(model, self._report.detail)

    async def _carry_out(self, request: SwitchReport) -> None:
        self._report, self._queued, self._asker = request, None, OWNERS_REQUEST
        await self._switch_and_report(request.model, None)

    async def _switch_and_report(self, name: str, stored: OrderedModel | None) -> None:
        try:
            plan = await self._switch(name, stored)
        except Exception as cause:
            error = as_switch_error(cause)
            log.warning("not switching to %s: %s", name, error)
            self._say(Step.FAILED, " ".join(str(error).split()), exit_code=error.exit_code)
            return
        self._names_model = True
        name, settings = split_name(name)[0], plan.source.shape.settings
        self._on_switched(f"{name}{settings}")
        others = ", ".join(map(machine_name, self._serving_another(plan)[:MAX_NAMED_MACHINES]))
        why = WHY_VOLUNTEERS_STAY if self._latest().is_public else WHY_MEMBERS_STAY
        note = f"; not on {others} ({why})" if others else ""
        self._say(Step.DONE, f"the swarm serves {name}{settings.describe()}{note}")

    async def _switch(self, name: str, stored: OrderedModel | None) -> ServingPlan:
        """Switch the swarm, and return once the model serves. Raises DsdError, and the old model is then ordered again.

        With `stored`, the switch is to exactly that model, and no node downloads layers for it.
        """
        self._caveat = ""
        self._say(Step.CHECKING, "reading the model")
        if stored:  # Its file may have been replaced since it was last resolved.
            self._resolved = tuple(each for each in self._resolved if not is_same_model(each.source.shape, stored))
        plan = await asyncio.to_thread(self._resolve, stored or name)
        await self._refuse_edit_of_served_file(name, plan)
        self._resolved = plan, self._current.plan
        if (architecture := gguf_architecture(plan.source)) and not architecture.is_listed:
            self._caveat = f" ({architecture.name} is untested, so one machine must hold all of it)"
        if stored is None:
            await self._report_plan(plan.source)
        async with in_background(self._report_hashing(plan)):
            new = ordered_model_of(plan, await self._root_of(plan.source))
        self._adopt_later_order()
        self._fallback = self._latest()
        if is_same_model(self._fallback.current, new):
            self._order(new, is_choice=True)
            return plan
        try:
            self._order(self._fallback.current, new, is_stored_only=stored is not None)
            await self._lead(name, plan, new)
        except BaseException:  # including the cancellation by a later request
            self._adopt_later_order()
            current, earlier = self._latest().current, self._fallback
            old = current if is_same_model(current, earlier.current) else earlier.current
            self._order(old, is_stored_only=earlier.is_stored_only, switched_by=earlier.switched_by)
            raise
        return plan

    async def _report_plan(self, source: Model) -> None:
        """Add the forecast to the reports. Only the nodes' own answers decide, so a switch goes on without one."""
        assert self._report
        machines = machines_in(self._choice.known_records, self._identity.peer_id)
        with suppress(DsdError, OSError):
            forecast = await asyncio.to_thread(plan_swarm, source, machines)
            self._report = replace(self._report, plan=tuple(plan_lines(forecast)) if forecast.stages else ())

    async def _refuse_edit_of_served_file(self, name: str, plan: ServingPlan) -> None:
        """Raise UsageError for other weights with the served fingerprint, since no node would reload for them."""
        served = self._current.plan.source
        is_lookalike = self._current.holds(plan.source.shape) and plan.source.weights_id != served.weights_id
        if not (is_lookalike and is_local_file(served)):
            return
        self._say(Step.CHECKING, "comparing it with the file that is served")
        with suppress(InvalidWeights):  # The served file has been replaced.
            if await asyncio.to_thread(are_copies, served, plan.source):
                return
        remedy = "stop this machine, and start it with that model"
        raise UsageError(f"{name} differs too little from the file that is served for a switch", remedy)

    async def _lead(self, name: str, plan: ServingPlan, new: OrderedModel) -> None:
        """Perform the leader's actions until the proposed model serves. Raises DsdError."""
        self._say(Step.CHECKING, "asking the machines what fits")
        leader, ordered_at = SwitchLeader(name, plan.size, self._rounds()), self._rounds()
        while True:
            await self._sleep(STEP_ROUNDS)
            self._adopt_later_order()
            if not is_same_model(self._latest().wanted, new):
                self._order(self._latest().current, new)
                leader = SwitchLeader(name, plan.size, self._rounds())
            match await asyncio.to_thread(leader.step, self._choice.known_records, self._latest(), self._rounds()):
                case Downloads(ready, machines, loaded, total):
                    self._say(Step.DOWNLOADING, f"{ready} of {machines} machines have their layers", loaded, total)
                case ModelTurn.ORDER:
                    self._order(new, is_stored_only=self._latest().is_stored_only, is_choice=True, switched_by=self._asker)
                    ordered_at = self._rounds()
                    self._say(Step.LOADING, "finishing the running requests, and loading the layers")
                case ModelTurn.FINISH:
                    self._demand.on_switched(new, self._rounds() - ordered_at)
                    return
                case TooLarge(members):
                    shortfall = describe_shortfall(members, plan.size)
                    raise OutOfCapacity(f"{name} does not fit the swarm: {shortfall}", self._advice_for_more_memory())
                case DsdError() as error:
                    raise error

    def _advice_for_more_memory(self) -> str:
        """Name a flag only if some machine has set it."""
        resources = [machine.resources for machine in machines_in(self._choice.known_records)]
        flags = ["more --memory"] if any(each.unbudgeted_bytes for each in resources) else []
        if any(each.context_length > SESSION_POSITIONS for each in resources):
            flags.append("a lower --context-length")
        if not flags:
            return "add a machine, or choose a smaller model or quantisation"
        return f"add a machine, choose a smaller model or quantisation, or run `dsd up` with {' or '.join(flags)}"

    def _serving_another(self, plan: ServingPlan) -> list[PeerRecord]:
        serving = (each for each in self._choice.known_records if each.role is Role.TARGET and each.state is State.SERVING)
        return [record for record in serving if not (record.is_second or is_same_model(record.holding, plan.source.shape))]

    def _order(
        self,
        current: OrderedModel,
        proposed: OrderedModel | None = None,
        *,
        is_stored_only: bool = False,
        is_choice: bool = False,
        switched_by: str | None = None,
    ) -> None:
        """Sign an order. Only a new choice of `current` supersedes the orders that this founder has not heard of.

        Without `switched_by`, it repeats that of the last order.
        """
        known = self._book.latest()
        if switched_by is None:
            switched_by = known.switched_by if known else ""
        sequence = next_sequence(known.sequence if known else 0, supersedes_unknown=is_choice)
        self._own = Order(self._identity.peer_id, self._proof, sequence, current, proposed, is_stored_only, switched_by)
        self._book.add(sign_order(self._identity, self._own))

    def _latest(self) -> Order:
        order = self._book.latest()
        assert order is not None, "the founder begins with an order"
        return order

    def _rounds(self) -> float:
        return asyncio.get_running_loop().time() / self._choice.round_seconds

    async def _sleep(self, rounds: float) -> None:
        await asyncio.sleep(rounds * self._choice.round_seconds)
