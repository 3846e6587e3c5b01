"""The free memory of a span's GPUs, as its worker sees it."""

from dsd_engine.llama_cpp.native.devices import CPU, Device, choose_all
from dsd_engine.llama_cpp.native.library import Library
from dsd_engine.llama_cpp.worker.devices import devices_of
from dsd_engine.llama_cpp.worker.error_log import log_error
from dsd_engine.model.host_memory import MAX_HEADROOM_BYTES

MIN_FREE_BYTES = MAX_HEADROOM_BYTES // 2
"""The bytes that stay free on each GPU beside the buffers that only add speed, which the memory plan leaves to its headroom."""


class GpuMemory:
    """Asks the GPUs among the devices that the user knows as `name`."""

    def __init__(self, library: Library, name: str, *, has_gpus: bool) -> None:
        self._library = library
        self._name = name
        self._has_gpus = has_gpus

    def free_bytes(self) -> list[int]:
        return [gpu.free_bytes for gpu in self._query_gpus()]

    def can_spare(self, nbytes: int) -> bool:
        """Return whether the span runs on GPUs, and each has so many bytes for a buffer that only adds speed."""
        if not self._has_gpus:
            return False
        gpus = self._query_gpus(in_pass=True)
        spare = (gpu.free_bytes - max(MIN_FREE_BYTES, gpu.kept_free_bytes) for gpu in gpus)
        return all(gpu.has_plausible_memory for gpu in gpus) and min(spare) >= nbytes

    def has_spilled(self) -> bool:
        """Return whether an allocation has overfilled a card, and log that as its failure.

        On Windows and WSL it succeeds, in system memory that is several times slower. The only sign is that nothing is free.
        """
        for gpu in self._query_gpus():
            if gpu.free_bytes == 0 and gpu.has_plausible_memory and not gpu.shares_host_memory:
                log_error(f"{gpu.name} is out of memory, so its driver may spill to system memory")
                return True
        return False

    def _query_gpus(self, *, in_pass: bool = False) -> list[Device]:
        devices = devices_of(self._library, self._name, in_pass=in_pass)
        return [device for device in choose_all(devices, self._name) if device.kind != CPU]
