"""The estimated tokens per second of a planned pipeline, from the bytes that a token reads on each device."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from dsd_core.activations.choice import LAN_ROUND_TRIP
from dsd_core.planning.drafter_choice import LOCAL_ROUND, DraftModel, Round, draft_step_seconds, rejected_share
from dsd_core.planning.memory.layout import GpuShare, MemoryLayout
from dsd_core.planning.memory.objective import SNAPSHOT_PRICES
from dsd_core.planning.memory.stage_plan import StagePlan
from dsd_core.planning.token_rate import (
    HEAD_STEP_SECONDS,
    SHORT_CONVERSATION_TOKENS,
    STAGE_SECONDS,
    StagePass,
    tokens_per_second,
)
from dsd_engine.loader.capabilities import drafted_vocabulary_share
from dsd_engine.loader.stated_machine import machine_of
from dsd_engine.model.interface import is_eager_on_gpus
from dsd_node.forecast.machines import SwarmMachine, round_trip
from dsd_node.forecast.resources import hardware_of
from dsd_node.placement.serving_plan import ServingPlan


@dataclass(frozen=True, slots=True)
class PlannedStage:
    machine: SwarmMachine
    serving: ServingPlan
    plan: StagePlan
    drafter: DraftModel | None
    """The draft model that the machine has memory for. One that its owner has named has no name here."""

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
    """Return the tokens per second of one request. A lone stage decodes ahead if that beats the user's own rounds."""
    round_, last = round_of(pipeline), pipeline[-1]
    drafters = [(stage.drafter, _drafter_step(stage, stage.drafter)) for stage in _at_user(pipeline) if stage.drafter]
    rate = _rate(pipeline, round_, drafters)
    if len(pipeline) == 1:
        rate = max(rate, _rate(pipeline, LOCAL_ROUND, drafters if last.serving.stage_planner.drafts_ahead else []))
    return round(rate, 1)


def _rate(pipeline: Sequence[PlannedStage], round_: Round, drafters: Sequence[tuple[DraftModel, float]]) -> float:
    """Return the tokens per second with the best of the draft head and `drafters`, each with the seconds of its step."""
    passes, last = list(map(_pass_of, pipeline)), pipeline[-1]
    rates = [tokens_per_second(passes, round_.network_seconds, _head_step(last) if last.plan.has_head else None)]
    # Beyond a LAN's delay, a draft model keeps the pipeline full, so only its wrong drafts wait for the network.
    unhidden = min(round_.network_seconds, LAN_ROUND_TRIP)
    for drafter, step in drafters:
        waiting = rejected_share(drafter.acceptance, can_branch=round_.can_branch) * (round_.network_seconds - unhidden)
        rates.append(1 / (1 / tokens_per_second(passes, unhidden, step) + waiting))
    drafting = max(rates) / max(map(_snapshot_price, pipeline))
    return max(drafting, tokens_per_second(passes, round_.network_seconds, None))


def _at_user(pipeline: Sequence[PlannedStage]) -> Sequence[PlannedStage]:
    """Return the stages in the user's home. If there are none, all stand in for the user's machine."""
    return [stage for stage in pipeline if stage.machine.user_round_trip < LAN_ROUND_TRIP] or pipeline


def round_of(pipeline: Sequence[PlannedStage]) -> Round:
    """Predict the round of a pipeline. On a LAN, the user counts as being at the first stage."""
    machines = [stage.machine for stage in pipeline]
    first, last = machines[0], machines[-1]
    to_user = first.user_round_trip + last.user_round_trip
    closing = to_user if first is last else to_user or round_trip(last, first)
    network_seconds = (sum(round_trip(*ends) for ends in pairwise(machines)) + closing) / 2
    pass_seconds = sum(STAGE_SECONDS + _pass_of(stage).seconds(1) for stage in pipeline)
    return Round(network_seconds + pass_seconds, network_seconds, pipeline[0].serving.can_branch)


def _snapshot_price(stage: PlannedStage) -> float:
    """Return the factor by which a stage's recurrent states slow rounds with drafts."""
    return 1.0 if stage.serving.can_branch else SNAPSHOT_PRICES[stage.layout.snapshots]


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


def _drafter_step(stage: PlannedStage, drafter: DraftModel) -> float:
    return draft_step_seconds(drafter.weights, stage.speed_of(next(iter(stage.layout.gpus), None)))


def _layer_bytes(stage: PlannedStage) -> float:
    return stage.serving.stage_planner.parts.read_bytes
