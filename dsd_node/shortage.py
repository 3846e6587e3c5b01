"""Keeps a passing shortage of GPU memory, as beside a game, from becoming the node's plan.

A node whose plan or span has suffered from one says so, and reads the GPUs while it is idle: through NVML, or else with
a probe in a worker. It reloads once the memory has stayed free. It never reloads because memory has gone, and only for clearly
more than it has seen, so never back and forth.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass, replace

from dsd_core.errors import Code, DsdError
from dsd_core.sizes import GIB, format_bytes
from dsd_engine.llama_cpp.native.devices import GPU
from dsd_engine.llama_cpp.planning import shared_gpus
from dsd_engine.llama_cpp.planning.machine import MachineMemory
from dsd_engine.loader.memory_planning import gpu_bytes_of, machine_at_load, on_machine, preferring_like
from dsd_engine.loader.stated_machine import machine_of
from dsd_node.node_status import NodeStatus
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.placement.speed_test import measure_speed
from dsd_node.span_services import Loaded

log = logging.getLogger(__name__)

MIN_RETURNED_BYTES = GIB
"""The least gain that counts. Less is within a desktop's fluctuation, and the error of the node's estimate of its use."""
MIN_SPEEDUP, MIN_CONTEXT_GAIN = 1.1, 1.25
"""A reload costs the KV cache's contents, so it must gain one of these factors."""
FIRST_PAUSE_ROUNDS, MAX_PAUSE_ROUNDS = 10, 600
"""The pause between two probes doubles while nothing changes, since each briefly takes a driver context from the game."""
MAX_NVML_PAUSE_ROUNDS = 60
"""A reading of NVML takes nothing from the game, and only costs two memory plans."""
FREE_PROBES = 3
"""How many probes in a row must find the memory free. A game frees its memory between two levels too."""
QUIET_ROUNDS = 20
"""The time without a request after which a node counts as idle. An agent's tools rarely run for longer."""


@dataclass(frozen=True, slots=True)
class Reading:
    """The GPUs at one moment, as they would be without this node."""

    free_bytes: int
    is_short: bool
    """Whether other programs hold memory that the node would gain from."""
    gains: bool
    """Whether it would gain from the memory that is free."""


class Shortage:
    """Decides from successive readings whether a shortage lasts, or is over."""

    def __init__(self, earlier: Reading | None = None) -> None:
        """`earlier` is the reading with which the span was planned or loaded."""
        self._least_free = earlier.free_bytes if earlier and earlier.is_short else math.inf
        """The least free memory that was seen during the shortage."""
        self._free_probes = 0
        self.pause_rounds = 0
        self.is_worth_watching = True

    @property
    def is_over(self) -> bool:
        return self._free_probes >= FREE_PROBES

    def note(self, reading: Reading) -> None:
        if reading.is_short:
            self._least_free = min(self._least_free, reading.free_bytes)
        has_returned = reading.gains and reading.free_bytes >= self._least_free + MIN_RETURNED_BYTES
        self._free_probes = self._free_probes + 1 if has_returned else 0
        self.is_worth_watching = reading.is_short or has_returned
        longer = min(MAX_PAUSE_ROUNDS, max(FIRST_PAUSE_ROUNDS, 2 * self.pause_rounds))
        self.pause_rounds = FIRST_PAUSE_ROUNDS if has_returned else longer


class ShortageWatch:
    """Watches the GPUs for one loaded span."""

    def __init__(self, loaded: Loaded, status: NodeStatus, round_seconds: float, *, may_move: bool) -> None:
        """If the node `may_move`, it gains from any memory in which it could hold further layers."""
        self._plan, self._span, self._service = loaded.plan, loaded.scheduler.span, loaded.service
        self._status = status
        self._round_seconds = round_seconds
        self._wants_layers = may_move and self._span.layers != self._plan.all_layers

    async def until_memory_returns(self, *, follows_shortage: bool) -> None:
        """Return when the node should reload, which is never without a shortage.

        If the span `follows_shortage`, only probes count as evidence of another. An estimate that is too high would otherwise
        differ from the earlier readings for ever.
        """
        planned = machine_of(self._plan.runtime)
        if planned and any(device.kind == GPU for device in planned.devices):
            at_plan = await asyncio.to_thread(self._judge, planned)
            earlier = at_plan
            if at_plan.gains and not at_plan.is_short and (at_load := machine_at_load(self._span)):
                # Some memory had gone by the time of the load. It may be back before the node is idle enough for a probe.
                earlier = await asyncio.to_thread(self._judge, at_load)
            try:
                if (at_plan.is_short or at_plan.gains) and await self._watch(planned, None if follows_shortage else earlier):
                    log.info("the GPU's memory is free again, so the layers are reloaded")
                    return
            finally:
                self._status.lacks_gpu_memory = False
        await asyncio.Event().wait()

    async def _watch(self, planned: MachineMemory, earlier: Reading | None) -> bool:
        """Probe until the shortage is over, or return False if there is none."""
        shortage = Shortage(earlier)
        max_pause_rounds = MAX_PAUSE_ROUNDS
        while shortage.is_worth_watching and not shortage.is_over:
            await self._wait_until_idle(min(shortage.pause_rounds, max_pause_rounds))
            own_bytes = self._own_bytes()
            by_nvml = await asyncio.to_thread(shared_gpus.read_beside, planned, own_bytes)
            max_pause_rounds = MAX_NVML_PAUSE_ROUNDS if by_nvml else MAX_PAUSE_ROUNDS
            try:
                machine = await asyncio.to_thread(shared_gpus.probe_beside, planned, own_bytes) if by_nvml is None else by_nvml
            except DsdError as error:
                log.debug("the GPUs cannot be probed now: %s", error)
                if error.code == Code.MEMORY_RECLAIMED:
                    await self._wait_until_idle(QUIET_ROUNDS)
                else:  # Some builds abort on a card that is too full for another process.
                    shortage.note(Reading(0, is_short=True, gains=False))
                continue
            reading = await asyncio.to_thread(self._judge, machine)
            shortage.note(reading)
            if reading.is_short:
                self._report(machine)
        return shortage.is_over

    async def _wait_until_idle(self, rounds: int) -> None:
        """Wait for `rounds`, and if a request has come meanwhile, for QUIET_ROUNDS after its end."""
        sessions = self._service.sessions
        admitted = sessions.admitted
        while True:
            if sessions.admitted != admitted or self._service.has_waiting_request or not sessions.is_idle():
                admitted, rounds = sessions.admitted, max(rounds, QUIET_ROUNDS)
            if rounds <= 0:
                return
            await asyncio.sleep(self._round_seconds)
            rounds -= 1

    def _own_bytes(self) -> dict[str, int]:
        """Estimate what the span and a second node take of each GPU. A draft model may be unloaded, so it is left out."""
        own = gpu_bytes_of(self._span)
        if second := self._plan.second:
            own[second.device] = own.get(second.device, 0) + second.reserved
        return own

    def _judge(self, machine: MachineMemory) -> Reading:
        """Plan the span for `machine`, and for the same without other programs. Runs in a thread."""
        is_held = bool(shared_gpus.held_by_others(machine)) and self._gains_from(shared_gpus.without_others(machine))
        is_short = is_held or shared_gpus.has_unreadable_gpu(machine)
        return Reading(shared_gpus.free_gpu_bytes(machine), is_short, self._gains_from(machine))

    def _gains_from(self, machine: MachineMemory) -> bool:
        runtime = preferring_like(self._plan.runtime, self._span)
        plan = replace(self._plan, runtime=on_machine(runtime, machine))
        budget, planned_budget = (sum(gpu.budget for gpu in each.planner.hardware.gpus) for each in (plan, self._plan))
        if self._wants_layers and budget >= planned_budget + MIN_RETURNED_BYTES:
            return True
        loaded, stage = self._plan.layout_of(self._span), plan.stage_planner.plan(self._span.layers)
        if stage is None or not stage.layout.gpus:
            return False
        if loaded is None or not loaded.gpus:
            return True
        is_faster = stage.layout.relative_time * MIN_SPEEDUP <= loaded.relative_time
        is_longer = stage.context >= MIN_CONTEXT_GAIN * plan.planner.context_tokens(loaded)
        return is_faster or is_longer or (loaded.quantises_kv and not stage.layout.quantises_kv)

    def _report(self, machine: MachineMemory) -> None:
        if self._status.lacks_gpu_memory:
            return
        self._status.lacks_gpu_memory = True
        held = " and ".join(f"{format_bytes(nbytes)} of {name}" for name, nbytes in shared_gpus.held_by_others(machine).items())
        cause = f"other programs have {held}" if held else "another program may have all memory"
        log.warning("%s, so this node gets less of the GPU; close them, and it reloads by itself once it is idle", cause)


def plan_after_shortage(old: ServingPlan, replan: Callable[[], ServingPlan]) -> ServingPlan:
    """Return the plan for the memory that is free now that the span is unloaded, or else `old`. Runs in a thread."""
    try:
        with shared_gpus.without_borrowers():
            plan = replan()
            if old.speed:  # It was measured beside the other program, or on the CPU.
                plan = replace(plan, speed=measure_speed(plan) or old.speed)
    except DsdError as error:
        log.warning("the layers are reloaded with the earlier plan: %s", error)
        return old
    plan.offer()  # It is cached, and the event loop asks for it next.
    return plan
