"""The estimated tokens per second of a planned pipeline, from the bytes that a token reads on each device."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from dsd_core.planning.memory.layout import GpuShare, MemoryLayout
from dsd_core.planning.memory.objective import SNAPSHOT_PRICES
from dsd_core.planning.memory.stage_plan import StagePlan
from dsd_core.planning.partition.forecast import LAN_ROUND_TRIP_SECONDS
from dsd_core.planning.token_rate import (
    DRAFTER_STEP_SECONDS,
    HEAD_STEP_SECONDS,
    SHORT_CONVERSATION_TOKENS,
    StagePass,
    tokens_per_second,
)
from dsd_engine.loader.capabilities import drafted_vocabulary_share
from dsd_engine.loader.stated_machine import machine_of
from dsd_engine.model.interface import is_eager_on_gpus
from dsd_node.forecast.machines import SwarmMachine
from dsd_node.forecast.resources import hardware_of
from dsd_node.placement.serving_plan import ServingPlan


@dataclass(frozen=True, slots=True)
class PlannedStage:
    machine: SwarmMachine
    serving: ServingPlan
    plan: StagePlan
    drafter_weights: int
    """The bytes of the draft model that the machine has memory for; 0 without one."""

    @property
    def layout(self) -> MemoryLayout:
        """The plan's layout. PyTorch's planner knows only one device, which it calls the host even if it is a GPU."""
        layout, gpus = self.plan.layout, self.machine.resources.gpus
        if machine_of(self.serving.runtime) or not gpus:
            return layout
        return replace(layout, gpus=(GpuShare(gpus[0].name, len(layout.span), layout.host_bytes),), cpu_layers=0)

    def speed_of(self, gpu: GpuShare | None) -> float:
        """Return the bytes per second of one of its GPUs, or for None of its CPU."""
        hardware = hardware_of(self.machine.resources)
        speeds = {each.name: each.bytes_per_second for each in hardware.gpus}
        return speeds[gpu.name] if gpu else hardware.host_bytes_per_second

    def conversion_seconds(self, tokens: int) -> float:
        """Return the time in which its GPUs convert a quantised KV cache of `tokens` tokens to f16."""
        packer = self.serving.planner.packer_of(self.layout)
        reading = (packer.attended_bytes(layers, tokens) / self.speed_of(gpu) for gpu, layers in self.layout.gpu_layers())
        return packer.parts.kv_conversion * sum(reading)


def estimate_rate(pipeline: Sequence[PlannedStage]) -> float:
    """Return the tokens per second of one request, with the better of the draft head and the draft model."""
    passes, last = list(map(_pass_of, pipeline)), pipeline[-1]
    ring = zip(pipeline, [*pipeline[1:], pipeline[0]], strict=True)
    network_seconds = sum(_round_trip(one.machine, other.machine) / 2 for one, other in ring if one is not other)
    steps = [_drafter_step(stage) for stage in pipeline if stage.drafter_weights]
    if last.plan.has_head:
        steps.append(_head_step(last))
    drafting = tokens_per_second(passes, network_seconds, min(steps, default=None)) / max(map(_snapshot_price, pipeline))
    return round(max(drafting, tokens_per_second(passes, network_seconds, None)), 1)


def _snapshot_price(stage: PlannedStage) -> float:
    """Return the factor by which a stage's recurrent states slow rounds with drafts."""
    has_states = any(layer.session_bytes for layer in stage.serving.stage_planner.parts.layers)
    return SNAPSHOT_PRICES[stage.layout.snapshots] if has_states else 1.0


def _pass_of(stage: PlannedStage) -> StagePass:
    parts, layout = stage.serving.stage_planner.parts, stage.layout
    layers = parts.layers[layout.span.start : layout.span.stop]
    devices: list[GpuShare | None] = [None] * layout.cpu_layers
    devices += [gpu for gpu in layout.gpus for _ in range(gpu.layers)]
    reads: list[tuple[GpuShare | None, float]] = []
    for index, (layer, device) in enumerate(zip(layers, devices, strict=True)):
        experts_device = None if index < layout.host_experts else device
        ffn_device = None if index < layout.host_ffn else device
        always_read = [(device, layer.weights - layer.feed_forward), (ffn_device, layer.feed_forward)]
        reads += [*always_read, (experts_device, layer.experts * parts.active_share)] * parts.runs(layout.span[index])
    if layout.span.stop == len(parts.layers):
        reads.append((devices[-1], stage.serving.runtime.head_layers() * _layer_bytes(stage)))
    gpu_seconds = sum(nbytes / stage.speed_of(device) for device, nbytes in reads if device)
    cpu_seconds = sum(nbytes for device, nbytes in reads if device is None) / stage.speed_of(None)
    routed_layers = sum(parts.runs(layer) for layer in layout.span if parts.layers[layer].experts)
    eager_layers = sum(gpu.layers for gpu in layout.gpus) if is_eager_on_gpus(stage.serving.runtime) else 0
    return StagePass(gpu_seconds, cpu_seconds, routed_layers, stage.conversion_seconds(SHORT_CONVERSATION_TOKENS), eager_layers)


def _head_step(stage: PlannedStage) -> float:
    """A step reads about one layer, and the part of the LM head that English and code need."""
    serving = stage.serving
    nbytes = (1 + drafted_vocabulary_share(serving.with_head) * serving.runtime.head_layers()) * _layer_bytes(stage)
    return HEAD_STEP_SECONDS + nbytes / stage.speed_of(stage.layout.gpus[-1] if stage.layout.gpus else None)


def _drafter_step(stage: PlannedStage) -> float:
    return DRAFTER_STEP_SECONDS + stage.drafter_weights / stage.speed_of(next(iter(stage.layout.gpus), None))


def _layer_bytes(stage: PlannedStage) -> float:
    return stage.serving.stage_planner.parts.read_bytes


def _round_trip(one: SwarmMachine, other: SwarmMachine) -> float:
    measured = [one.round_trips.get(other.name), other.round_trips.get(one.name)]
    return min(filter(None, measured), default=LAN_ROUND_TRIP_SECONDS)
