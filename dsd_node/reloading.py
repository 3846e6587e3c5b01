"""The node's side of its owner's requests (`control.py`): it checks new settings, and prepares the reload that applies them."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial

from dsd_core.errors import DsdError, OutOfCapacity, Refused, StorageFull, UsageError
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord
from dsd_core.planning.partition.context_change import require_no_shorter_context
from dsd_core.planning.switch.switching import can_hold
from dsd_core.reporting.memory_advice import more_memory
from dsd_core.sizes import format_bytes
from dsd_engine.loader.siblings import AUTO, require_drafter
from dsd_node import control
from dsd_node.control import Leave, Rebalance, Reload, Step, SwitchReport
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus
from dsd_node.placement.current_model import Cause, CurrentModel, Move
from dsd_node.placement.downloads import Downloader
from dsd_node.placement.second_model import require_second_model
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.placement.shortfall_message import describe_shortfall
from dsd_node.presence import Presence
from dsd_node.second_node import end_second_node
from dsd_node.span_loader import SpanLoader
from dsd_node.switching.follower import as_switch_error

log = logging.getLogger(__name__)

POLL_ROUNDS = 0.5
"""The interval at which the request file is read, and a download's progress is written."""


class OwnerRequests:
    """Takes the requests in a node's data directory. One that a move interrupts is taken again afterwards."""

    def __init__(
        self,
        peer: PeerId,
        current: CurrentModel,
        presence: Presence,
        loader: SpanLoader,
        replan: Callable[[NodeConfig], ServingPlan],
        status: NodeStatus,
    ) -> None:
        """`replan` plans the current model with other settings. It is called in a worker thread."""
        self._peer = peer
        self._current = current
        self._presence = presence
        self._loader = loader
        self._replan = replan
        self._status = status
        self._report: SwitchReport | None = None
        self._ended = ""
        """The id of the last request that has ended. A full disk may have kept its report from saying so."""

    async def next(self) -> Move | Leave:
        """Wait for a request that ends the present span. Refuse or apply all others."""
        config = self._current.config
        while True:
            found = await asyncio.to_thread(control.pending, config.data_dir) if config.data_dir else None
            if found and found[0].id == self._ended:
                found = None
            if self._presence.rebalance_order and not (found and isinstance(found[1], Rebalance)):
                self._presence.rebalance_order.withdraw()
            if found:
                is_known = self._report is not None and self._report.id == found[0].id
                self._report, request = found
                try:
                    if self._report.step != Step.WAITING and not is_known:
                        raise DsdError("the node was restarted while it carried out the request", "ask again")
                    if isinstance(request, Leave):
                        return request
                    if isinstance(request, Rebalance):
                        await self._rebalance(is_new=not is_known)
                    elif move := await self._prepare(request):
                        return move
                    else:
                        await self.finish(None)
                except Exception as error:
                    await self.finish(as_switch_error(error))
            await asyncio.sleep(POLL_ROUNDS * config.round_seconds)

    async def confirm_leave(self) -> None:
        await self._say(Step.DONE, "leaving the swarm")

    async def finish(self, error: DsdError | None) -> None:
        """SwitchReport that the new settings apply, or why the old ones stay."""
        if error is None:
            await self._say(Step.DONE, "the new settings apply")
        else:
            log.warning("keeping the present settings: %s", error)
            await self._say(Step.FAILED, " ".join(str(error).split()), exit_code=error.exit_code)

    async def _rebalance(self, *, is_new: bool) -> None:
        """Give the order if the request is new, and report its progress. It never waits, so a later request can end it."""
        assert self._report
        order = self._presence.rebalance_order
        if order is None:
            raise Refused("this node has no peers to share its layers with", "start it without --insecure-loopback")
        now = asyncio.get_running_loop().time()
        if is_new:
            order.give(now)
        step, detail = order.progress(now)
        if step != self._report.step:
            await self._say(step, detail)

    async def _prepare(self, request: Reload) -> Move | None:
        """Return the move that applies the settings, with its layers on the disk, or None if they need no reload."""
        old = self._current.config
        config = _with_settings(old, request)
        if (config.memory, config.sizing) == (old.memory, old.sizing):
            self._current.begin(replace(self._current.as_move(Cause.SETTINGS), config=config))
            return None
        if self._presence.is_switching:
            raise Refused("the swarm is switching to another model", "change the settings when that is done")
        await self._say(Step.CHECKING, "planning the layers")
        plan = await asyncio.to_thread(self._replan, config)
        changes_second = config.sizing.second_model != old.sizing.second_model
        if changes_second or (self._current.plan.second and plan.second_problem):
            await asyncio.to_thread(require_second_model, plan)
        layers = self._current.layers
        if self._presence.mover:
            layers = await asyncio.to_thread(self._layers_for, plan, self._presence.records())
        elif changes_second and plan.second and not plan.fits(layers):
            raise OutOfCapacity(f"{plan.second.name} does not fit beside these layers", "serve fewer, or choose a smaller one")
        if config.sizing.drafter != old.sizing.drafter:
            await asyncio.to_thread(_require_named_drafter, plan, layers)
        await self._download(plan, layers)  # Even the same layers may now have room for their draft head.
        await self._say(Step.LOADING, "finishing the running requests, and loading the layers")
        if changes_second:
            await end_second_node(old, self._status)
        return Move(plan, layers, Cause.SETTINGS, config)

    def _layers_for(self, plan: ServingPlan, records: list[PeerRecord]) -> range:
        """Return the present layers if they still fit, or else others. Raises OutOfCapacity if the swarm would be worse off."""
        layers, offer = self._current.layers, plan.offer()
        reach = offer.reach
        if reach and len(layers) <= reach[layers.start]:
            return layers
        before = plan.members(records)
        unplaced = partial(replace, span=range(0), reach=reach, profile=offer.profile, is_serving=False)
        after = [unplaced(each) if each.peer == self._peer else each for each in before]
        if reach and can_hold(before, plan.size) and not can_hold(after, plan.size):
            shortfall = describe_shortfall(after, plan.size)
            advice = f"add a machine, {more_memory(plan.sizing.options.budget)}, or pass a lower --context-length"
            if plan.second:
                advice += ", or a smaller model to --also"
            raise OutOfCapacity(f"with these settings the model would not fit the swarm: {shortfall}", advice)
        if plan.sizing.least_context > self._current.config.sizing.least_context:
            require_no_shorter_context(before, after, plan.size, plan.sizing.least_context)
        return plan.layers(self._peer, [record for record in records if record.peer != self._peer])

    async def _download(self, plan: ServingPlan, layers: range) -> None:
        downloader = Downloader(partial(self._loader.download_of, plan))
        try:
            while not downloader.prepare(layers):
                loaded, total = downloader.progress
                if loaded < total or layers != self._current.layers:
                    await self._say(Step.DOWNLOADING, f"getting layers {layers.start}:{layers.stop}", loaded, total)
                await asyncio.sleep(POLL_ROUNDS * self._current.config.round_seconds)
            self._loader.keep_downloads()
        finally:
            await downloader.close()

    async def _say(self, step: Step, detail: str, loaded_bytes: int = 0, total_bytes: int = 0, exit_code: int = 0) -> None:
        data_dir = self._current.config.data_dir
        assert self._report
        assert data_dir
        report = SwitchReport(self._report.id, "", step, detail, loaded_bytes, total_bytes, exit_code)
        self._ended = report.id if report.has_ended else self._ended
        with suppress(StorageFull, UsageError):  # The request then expires for its sender.
            await asyncio.to_thread(control.write_report, data_dir, report)


def _require_named_drafter(plan: ServingPlan, layers: range) -> None:
    """Raise DsdError if the plan names a draft model that the gateway would then go without. Runs in a thread."""
    if (name := plan.sizing.drafter) in (None, AUTO):
        return
    assert name
    require_drafter(name, plan.source)
    layout = plan.planner.layout(layers)
    if layout and plan.planner.workload.drafter_bytes and not layout.reserved_bytes:
        cause = f"the model needs the {format_bytes(plan.drafter_bytes)} of memory that {name} would take"
        raise OutOfCapacity(cause, "name a smaller drafter", more_memory(plan.sizing.options.budget))


def take_settings(config: NodeConfig) -> NodeConfig:
    """Return the settings of a paused node after its owner's request, if any. Its next start checks them. Runs in a thread."""
    data_dir = config.data_dir
    found = control.pending(data_dir) if data_dir else None
    if data_dir and found and isinstance(found[1], Reload):
        with suppress(StorageFull, UsageError):
            config = _with_settings(config, found[1])
            control.write_report(data_dir, replace(found[0], step=Step.DONE, detail="the new settings apply"))
    return config


def _with_settings(old: NodeConfig, request: Reload) -> NodeConfig:
    try:
        sizing = replace(old.sizing, **request.sizing)
        return replace(old, memory=request.memory, sizing=sizing, idle_unload_seconds=request.idle_unload_seconds)
    except TypeError as error:
        raise UsageError(f"the running node cannot take these settings ({error})", "restart it") from None
