"""How much memory a node on this machine could fill, before it has a model."""

from dsd_core.backends.llama_cpp.planning.machine import MachineMemory
from dsd_core.errors import DsdError
from dsd_core.model.host_memory import usable_bytes


def machine_bytes(device: str = "auto", memory: int | None = None) -> tuple[int, int]:
    """Return the budget on the GPUs (without one, in host memory), and that with spilling to the host; 0 if unknown."""
    try:
        hardware = MachineMemory.probe(device).hardware(memory)
    except DsdError:  # llama.cpp is not installed, or lacks the device
        budget = memory or usable_bytes() or 0
        return budget, budget
    return hardware.fast_bytes or 0, hardware.total_bytes or hardware.fast_bytes or 0
