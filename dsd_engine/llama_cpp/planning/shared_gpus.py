"""Tells how much of this machine's GPUs other programs hold, also while a node's span is loaded."""

from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import replace

from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.loans.drafter import borrow
from dsd_engine.llama_cpp.loans.projector import drafter_loan, projector_loan, reclaimed
from dsd_engine.llama_cpp.native.devices import GPU, Device
from dsd_engine.llama_cpp.native.other_processes import nvml_memory
from dsd_engine.llama_cpp.planning.machine import MachineMemory

MAX_DESKTOP_BYTES = 5 << 29
"""The most that a desktop and the driver take of a GPU, 2.5 GiB. Windows was reported to leave 10 GiB of an RTX 3060's 12."""
USUAL_DESKTOP_BYTES = 3 << 29


def held_by_others(machine: MachineMemory) -> dict[str, int]:
    """Return the bytes in use on each GPU of which more is in use than a desktop takes."""
    in_use = {gpu.name: gpu.total_bytes - gpu.free_bytes for gpu in _cards(machine)}
    return {name: nbytes for name, nbytes in in_use.items() if nbytes > MAX_DESKTOP_BYTES}


def has_unreadable_gpu(machine: MachineMemory) -> bool:
    """Return whether a GPU reports no memory at all. CUDA does so if the card is too full for another process."""
    return bool(_unreadable(machine))


def free_gpu_bytes(machine: MachineMemory) -> int:
    return sum(gpu.free_bytes for gpu in _cards(machine))


def without_others(machine: MachineMemory) -> MachineMemory:
    """Return the machine as it would be if only a desktop shared its GPUs."""
    return _with_more(machine, {name: nbytes - USUAL_DESKTOP_BYTES for name, nbytes in held_by_others(machine).items()})


def read_beside(planned: MachineMemory, own_bytes: Mapping[str, int]) -> MachineMemory | None:
    """Return `planned` with the GPU memory that would be free now without the node's `own_bytes`, by NVML.

    Returns None unless NVML knows each card that the node may use.
    """
    read = {}
    for card in (*_cards(planned), *_unreadable(planned)):
        if (memory := nvml_memory(card.bus_id)) is None:
            return None
        total_bytes = card.total_bytes or memory.total_bytes
        read[card.name] = replace(card, free_bytes=min(memory.free_bytes, total_bytes), total_bytes=total_bytes)
    devices = tuple(read.get(device.name, device) for device in planned.devices)
    return _with_more(replace(planned, devices=devices), own_bytes) if read else None


def probe_beside(planned: MachineMemory, own_bytes: Mapping[str, int]) -> MachineMemory:
    """Do the same for any GPU, with a worker. Raises DsdError.

    The probe takes a driver context for a moment, so a KV cache may end it as it ends a projector.
    """
    with closing(WorkerProcess.start()) as worker:
        with suppress(OSError):
            borrow(projector_loan(), worker, "a KV cache needs the GPU")
        devices = worker.devices(planned.wanted)
    return _with_more(replace(planned, devices=tuple(devices)), own_bytes)


@contextmanager
def without_borrowers() -> Iterator[None]:
    """Keep draft models and projectors off the GPUs during the block, so that a plan counts their memory as its own."""
    with reclaimed(drafter_loan()), reclaimed(projector_loan()):
        yield


def _cards(machine: MachineMemory) -> list[Device]:
    """Return the GPUs whose free memory counts other processes. An integrated GPU's does not."""
    return [gpu for gpu in machine.gpus if gpu.kind == GPU and gpu.has_plausible_memory]


def _unreadable(machine: MachineMemory) -> list[Device]:
    return [device for device in machine.devices if machine.wanted == "auto" and device.kind == GPU and not device.total_bytes]


def _with_more(machine: MachineMemory, nbytes: Mapping[str, int]) -> MachineMemory:
    def freed(device: Device) -> Device:
        return replace(device, free_bytes=min(device.total_bytes, device.free_bytes + nbytes[device.name]))

    return replace(machine, devices=tuple(freed(each) if each.name in nbytes else each for each in machine.devices))
