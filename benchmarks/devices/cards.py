"""The memory of a race's cards. The emulated GPUs have no limit of their own, and the race's model is tiny.

So the planner lays out the real model from its true header, and `as_gpu.py` holds each stage to the KV cache that it gets.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from benchmarks.devices.as_gpu import PlannedCache
from dsd_core.errors import UsageError
from dsd_engine.loader.find import find_model
from dsd_engine.loader.siblings import AUTO
from dsd_engine.model.memory_options import KV_CACHE_BITS
from dsd_engine.weights.gguf.recurrent import STATES_PER_SESSION
from dsd_node.draft_head import OFF
from dsd_node.forecast.machines import parse_machines
from dsd_node.forecast.swarm_plan import StageReport, SwarmPlan, plan_swarm
from dsd_node.sizing import Sizing
from testbed.emulation.gpu_profiles import KV_VALUES, STATE_BYTES
from testbed.emulation.virtual_gpu.hollow_hub import hub_of_this_process

MODEL = "qwen3.8-27b"
PROFILE, README_CARDS = "dense-12gb", "11.6+11"
"""The profile with that model's pass times on cards of 12 GB, and the two that it stands for."""
UNLIMITED = "unlimited"


@dataclass(frozen=True, slots=True)
class Demand:
    """A race's demands on its cards."""

    stages: int
    agents: int
    tokens: int
    """The tokens of all agents' conversations together."""
    has_drafter: bool
    has_head: bool


@dataclass(frozen=True, slots=True)
class Cards:
    """The planner's result for MODEL on some cards."""

    name: str
    """The cards' name, as `dsd plan --machines` takes it."""
    caches: Sequence[PlannedCache]
    """The stages' KV caches, in their order."""

    @classmethod
    def planned(cls, name: str, demand: Demand) -> "Cards":
        """Plan as `dsd up` does, and with `--context-length` only if the default is too short for the race.

        Raises UsageError if the race does not fit that plan, or the test bed cannot emulate it.
        """
        with hub_of_this_process():
            plan = _plan(name, None, has_head=demand.has_head)
            if plan.context_length < demand.tokens:
                plan = _plan(name, demand.tokens, has_head=demand.has_head)
        if problem := _problem(plan, demand):
            raise UsageError(f"with {MODEL}, the cards {name} {problem}", f"name others with --cards, or --cards {UNLIMITED}")
        return cls(name, tuple(map(_cache_of, plan.stages)))

    @property
    def kv_cache_type(self) -> str:
        """The type of a program that has one for all layers, as llama-server does. It needs q8_0 if any stage does."""
        return "q8_0" if any(cache.kv_cache_type == "q8_0" for cache in self.caches) else "f16"


def _plan(name: str, context_length: int | None, *, has_head: bool) -> SwarmPlan:
    machines = parse_machines(name, Sizing(context_length, drafter=AUTO))
    return plan_swarm(find_model(MODEL), machines, AUTO if has_head else OFF)


def _cache_of(stage: StageReport) -> PlannedCache:
    sessions = stage.sequences - 1
    states = max(stage.sequences * (1 + stage.snapshots), sessions * STATES_PER_SESSION)
    cell_bytes = KV_VALUES * KV_CACHE_BITS[stage.kv_cache_type] / 8
    state_cells = round(STATE_BYTES / cell_bytes)
    layout = stage.cells, stage.sequences, stage.snapshots, stage.pass_rows, stage.kv_cache_type
    return PlannedCache(*layout, states, state_cells)


def _problem(plan: SwarmPlan, demand: Demand) -> str:
    if len(plan.stages) != demand.stages:
        return f"do not form a pipeline of {demand.stages} stages"
    if plan.spilled_bytes or plan.context_length < demand.tokens:
        return f"cannot hold {demand.tokens:,} tokens with all weights on the GPUs"
    states = demand.agents * STATES_PER_SESSION  # A real node would queue the others, but the race's admits by its tiny states.
    if not all(_cache_of(stage).holds(demand.tokens, states) for stage in plan.stages):
        return f"cannot hold {demand.agents} agents at once"
    if demand.has_head and not plan.draft_head:
        return "have no memory for the head"
    if demand.has_drafter and not plan.has_drafter:
        return "have no memory for the draft model"
    return ""
