"""The split and the stages' plans that some machines would agree on for a model, before any of them has loaded it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from dsd_core.planning.memory.hardware import Hardware
from dsd_core.planning.memory.model_parts import ModelParts
from dsd_core.planning.memory.stage_plan import StagePlan, StagePlanner
from dsd_core.planning.partition.hops import with_traffic
from dsd_core.planning.partition.members import SpanHolder, Speed, without_speed_noise
from dsd_core.planning.partition.split_choice import SplitChoice

LAN_ROUND_TRIP_SECONDS = 0.001


@dataclass(frozen=True, slots=True)
class Machine:
    name: str
    planner: StagePlanner
    speed: Speed
    gpu: str = ""
    """The name of its GPUs. Machines of one name count as equal, and split evenly."""
    span: range = range(0)
    """The layers that it serves already, if any. It keeps them unless a move would pay."""
    row_seconds: Mapping[str, float] = field(default_factory=dict, hash=False)
    """The time to send a row of hidden states to each machine in another home."""
    round_trips: Mapping[str, float] = field(default_factory=dict, hash=False)
    """The machine's round trips to other machines, where they are known."""
    has_user: bool = False


@dataclass(frozen=True, slots=True)
class Stage:
    machine: str
    plan: StagePlan


@dataclass(frozen=True, slots=True)
class Forecast:
    stages: tuple[Stage, ...]
    """The stages in layer order. A machine that the fastest pipeline does not need has none."""
    pass_seconds: float
    """One token's time in all layers and the LM head. It leaves out the hops, the hosts' work and all drafts."""

    @property
    def context(self) -> int:
        return min(stage.plan.context for stage in self.stages)

    @property
    def has_head(self) -> bool:
        return self.stages[-1].plan.has_head

    @property
    def has_drafter(self) -> bool:
        """Whether some stage leaves memory for a draft model."""
        return any(stage.plan.layout.reserved_bytes for stage in self.stages)

    @property
    def spilled_bytes(self) -> int:
        return sum(stage.plan.layout.spilled_bytes for stage in self.stages)


def nominal_speed(parts: ModelParts, hardware: Hardware, head_layers: float) -> Speed:
    """Return the speed at which the fastest device reads a token's weights. `head_layers` is the LM head's cost, in layers."""
    return Speed(1.0, head_layers).scaled(parts.read_bytes / hardware.bytes_per_second)


def forecast(machines: Sequence[Machine], round_trip: float = LAN_ROUND_TRIP_SECONDS) -> Forecast | None:
    """Return the fastest pipeline of the machines, or None if they cannot hold the model."""
    parts, by_name = machines[0].planner.parts, {machine.name: machine for machine in machines}
    links = dict.fromkeys(by_name, round_trip)
    members = []
    for name, machine in by_name.items():
        member = SpanHolder(name, machine.span, machine.speed, machine.planner.reach, bool(machine.span))
        member = replace(member, round_trips={**links, **machine.round_trips}, row_seconds=machine.row_seconds)
        member = replace(member, has_user=machine.has_user, has_drafter=machine.planner.workload.drafter_bytes > 0)
        member = replace(member, drafts_ahead=machine.planner.drafts_ahead)
        profile = machine.planner.profile if len(machines) > 2 else machine.planner.profile_with(has_middle=False)
        members.append(replace(member, profile=profile, gpu=machine.gpu))
    members = without_speed_noise(with_traffic(members))
    if (split := SplitChoice(len(parts.layers), parts.refused).choose(members)) is None:
        return None
    stages, seconds = [], 0.0
    for name, span in split.spans.items():
        machine = by_name[name]
        if (plan := machine.planner.plan(span)) is None:
            return None
        stages.append(Stage(name, plan))
        seconds += plan.layout.relative_time * machine.speed.layer_seconds
    return Forecast(tuple(stages), seconds + machine.speed.head_seconds)
