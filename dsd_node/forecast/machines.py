"""The machines that a forecast is for: those of a swarm's records, this one alone, or PCs that `--machines` describes."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from dsd_core.activations.choice import LAN_ROUND_TRIP
from dsd_core.errors import DsdError, UsageError
from dsd_core.membership.record import REQUEST_SHARE, Holding, PeerRecord
from dsd_core.membership.resources import Resources
from dsd_core.planning.memory.hardware import Gpu, Hardware
from dsd_core.planning.partition.forecast import LAN_ROUND_TRIP_SECONDS
from dsd_core.planning.partition.splits import MAX_SEARCHED
from dsd_core.planning.switch.switch_leader import machine_name
from dsd_core.sizes import GIB
from dsd_engine.llama_cpp.native.devices import CPU, GPU, INTEGRATED, Device
from dsd_engine.llama_cpp.planning.machine import MachineMemory
from dsd_engine.model.host_memory import usable_bytes, without_headroom
from dsd_engine.model.memory_options import MemoryOptions
from dsd_node.forecast.resources import DESKTOP_BYTES, DRIVER_BYTES, resources_for
from dsd_node.sizing import Sizing

USUAL_RAM_GIB, TAKEN_RAM_GIB = 32, 5
"""The RAM of a PC that states none, and what its other programs take."""
MIN_CARD_GIB, MAX_CARD_GIB, MIN_RAM_GIB, MAX_RAM_GIB = 2, 256, 8, 4096
THIS_MACHINE = "this machine"
MACHINES_ADVICE = "write each PC's GPU memory in GB, as in 16+12; 24/64 is a PC with 64 GB of RAM, and mac32 a Mac"
_SIZE = r"([0-9]{1,4}(?:\.[0-9]{1,2})?) ?(?:gi?b?)?"


@dataclass(frozen=True, slots=True)
class SwarmMachine:
    name: str
    resources: Resources
    gpu: str = ""
    """The name of its GPUs. Machines of one name count as equal."""
    assumed_memory: str = ""
    """The assumptions about its memory, for display; "" if all of it is known."""
    states_ram: bool = True
    """Whether the machine's RAM is known. A node with a GPU may say nothing of it, as in a public swarm."""
    holding: Holding | None = None
    """The layers that it has in the swarm's fastest pipeline."""
    follows_switches: bool = True
    has_second_model: bool = False
    has_distant_peers: bool = False
    stated_bytes: int = 0
    """The `memory_bytes` of its record."""
    is_own: bool = False
    """Whether it is this machine, whose disk can be asked for stored layers."""
    round_trips: Mapping[str, float] = field(default_factory=dict, hash=False)
    """The measured seconds to other machines, by their names."""
    user_round_trip: float = 0.0
    """The seconds to the user's machine; 0 for that machine, and on a LAN."""


def machines_in(records: Sequence[PeerRecord], own_peer: str | None = None) -> list[SwarmMachine]:
    """Describe the nodes that serve layers and state their memory. Without a founder, any of them counts for another model."""
    targets = (record for record in records if record.is_active_target)
    nodes = sorted((each for each in targets if each.machine.memory_bytes and not each.is_second), key=lambda each: each.peer)
    names = dict(zip((record.handle for record in nodes), _distinct(list(map(machine_name, nodes))), strict=True))
    has_founder = any(record.switch is not None for record in nodes)
    machines = [
        SwarmMachine(
            name=names[record.handle],
            resources=record.machine.resources or _assumed_resources(record),
            gpu=record.machine.gpu,
            assumed_memory="" if _states_ram(record) else f"{USUAL_RAM_GIB} GB of RAM",
            states_ram=_states_ram(record),
            holding=None if record.placement.is_spare else record.holding,
            follows_switches=record.switch is not None or not has_founder,
            has_second_model=bool(record.second_model),
            has_distant_peers=bool(record.placement.traffic and record.placement.traffic.row_seconds),
            stated_bytes=record.machine.memory_bytes,
            is_own=record.peer == own_peer,
            round_trips={names[handle]: seconds for handle, seconds in record.round_trips.items() if handle in names},
        )
        for record in nodes
    ]
    user = next((each for each in machines if each.is_own and each.has_distant_peers), None)
    return _seen_from(user, machines) if user else machines


def at_distance(machines: Sequence[SwarmMachine], seconds: float) -> list[SwarmMachine]:
    """Return the machines with a round trip of `seconds` between any two, and between a lone one and its user.

    Among several, the user is at this machine, or else at the first. None is held to the layers that it has.
    """
    if len(machines) == 1:
        return [replace(machines[0], user_round_trip=seconds)]

    def moved(machine: SwarmMachine) -> SwarmMachine:
        round_trips = {other.name: seconds for other in machines if other is not machine}
        return replace(machine, round_trips=round_trips, has_distant_peers=seconds >= LAN_ROUND_TRIP, holding=None)

    distant = list(map(moved, machines))
    return _seen_from(next((each for each in distant if each.is_own), distant[0]), distant)


def round_trip(one: SwarmMachine, other: SwarmMachine) -> float:
    """Return the seconds of a round trip between two machines. Without a measurement, they count as being on a LAN."""
    measured = [one.round_trips.get(other.name), other.round_trips.get(one.name)]
    return min(filter(None, measured), default=LAN_ROUND_TRIP_SECONDS)


def _seen_from(user: SwarmMachine, machines: Sequence[SwarmMachine]) -> list[SwarmMachine]:
    return [replace(each, user_round_trip=0.0 if each is user else round_trip(user, each)) for each in machines]


def this_machine(device: str, memory: int | None, sizing: Sizing) -> SwarmMachine:
    """Describe a node that would start here now. Nothing is timed."""
    try:
        machine = MachineMemory.probe(device)
        hardware, usable = machine.hardware(memory), machine.hardware().fast_bytes
    except DsdError:  # llama.cpp is not installed, or lacks the device
        usable = usable_bytes()
        hardware = Hardware(memory or usable, counts_transients=memory is None)
    unbudgeted = max(0, (usable or 0) - (hardware.fast_bytes or 0))
    return SwarmMachine(THIS_MACHINE, replace(resources_for(hardware, sizing), unbudgeted_bytes=unbudgeted), is_own=True)


def parse_machines(text: str, sizing: Sizing) -> list[SwarmMachine]:
    """Describe the machines of `--machines`, such as "16+12", "24/64+24/64" or "12+mac32". Raises UsageError."""
    words = [word.strip() for word in text.lower().split("+")]
    if len(words) > MAX_SEARCHED:
        raise UsageError(f"--machines names {len(words)} machines", f"name at most {MAX_SEARCHED}")
    machines = [_imagined(word, text, sizing) for word in words]
    names = _distinct([machine.name for machine in machines])
    return [replace(machine, name=name) for machine, name in zip(machines, names, strict=True)]


def _imagined(word: str, text: str, sizing: Sizing) -> SwarmMachine:
    if found := re.fullmatch(rf"{_SIZE}(?:/{_SIZE})?", word):
        card = _within(found[1], MIN_CARD_GIB, MAX_CARD_GIB, "GPU memory")
        ram = _within(found[2], MIN_RAM_GIB, MAX_RAM_GIB, "RAM") if found[2] else USUAL_RAM_GIB
        name, machine = f"{card:g} GB PC", _pc(card, ram)
        assumed = f"{ram:g} GB of RAM; other programs take {TAKEN_RAM_GIB} GB of RAM and 1 GB of the GPU"
    elif found := re.fullmatch(rf"(mac|halo){_SIZE}", word):
        ram, is_mac = _within(found[2], MIN_RAM_GIB, MAX_RAM_GIB, "memory"), found[1] == "mac"
        name, machine = (f"{ram:g} GB Mac", _mac(ram)) if is_mac else (f"{ram:g} GB Strix Halo", _strix_halo(ram))
        assumed = f"other programs take {TAKEN_RAM_GIB} GB of RAM"
    else:
        raise UsageError(f"--machines is {text[:40]!r}", MACHINES_ADVICE)
    return SwarmMachine(name, resources_for(machine.hardware(), sizing), name, assumed)


def _within(number: str, least: int, most: int, what: str) -> float:
    if not least <= float(number) <= most:
        raise UsageError(f"--machines has a machine with {number} GB of {what}", f"write {least} to {most}")
    return float(number)


def _pc(card_gib: float, ram_gib: float) -> MachineMemory:
    total = int(card_gib * GIB)
    return _machine(Device("cuda", "", GPU, 0, total, total - DESKTOP_BYTES - DRIVER_BYTES), ram_gib)


def _mac(ram_gib: float) -> MachineMemory:
    """Metal's working set is two thirds of a small memory, or three quarters of a large one."""
    usable = int(GIB * ram_gib * (3 / 4 if ram_gib > 32 else 2 / 3))
    return _machine(Device("metal", "", GPU, 0, usable, usable), ram_gib)


def _strix_halo(ram_gib: float) -> MachineMemory:
    """The firmware sets three quarters aside for the GPU, whose driver may borrow half of the rest."""
    dedicated, usable = int(GIB * ram_gib * 3 / 4), int(GIB * ram_gib * 7 / 8)
    return replace(_machine(Device("vulkan", "", INTEGRATED, 0, usable, usable), ram_gib / 4), dedicated={"vulkan": dedicated})


def _machine(gpu: Device, ram_gib: float) -> MachineMemory:
    return MachineMemory("auto", (gpu, Device("cpu", "", CPU, 1, 0, 0)), int(GIB * max(0, ram_gib - TAKEN_RAM_GIB)))


def _states_ram(record: PeerRecord) -> bool:
    return record.machine.resources is not None or not record.machine.gpu


def _assumed_resources(record: PeerRecord) -> Resources:
    """Describe a node that states only its budget on the GPUs, or else on the CPU. No such node chooses a q8_0 KV cache."""
    budget = record.machine.memory_bytes
    sizing = Sizing(options=MemoryOptions(request_share=REQUEST_SHARE), drafter=record.sharing.drafter or None)
    if not record.machine.gpu:
        return resources_for(Hardware(budget, counts_transients=False), sizing)
    host_budget = without_headroom((USUAL_RAM_GIB - TAKEN_RAM_GIB) * GIB)
    return resources_for(Hardware(host_budget, (Gpu("gpu", budget),)), sizing)


def _distinct(names: Sequence[str]) -> list[str]:
    """Number the names that occur more than once."""
    return [f"{name} #{names[: index + 1].count(name)}" if names.count(name) > 1 else name for index, name in enumerate(names)]
