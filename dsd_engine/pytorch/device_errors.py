"""Turn the errors of PyTorch's devices, which are RuntimeErrors of many lines, into DSD's."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from dsd_core.errors import OutOfCapacity, PeerLost
from dsd_engine.weights.hub.repository import one_line

OUT_OF_MEMORY = ("out of memory", "_ALLOC_FAILED", "Invalid buffer size", "DefaultCPUAllocator")
"""The words by which CUDA's runtime, cuBLAS, Metal and the CPU report it. Only CUDA's allocator raises a class of its own."""


def is_out_of_memory(error: BaseException) -> bool:
    return isinstance(error, torch.OutOfMemoryError | MemoryError) or any(words in str(error) for words in OUT_OF_MEMORY)


@contextmanager
def device_errors(device: torch.device) -> Iterator[None]:
    """Raise OutOfCapacity if memory runs out, and PeerLost for any other error of a GPU, as for a crash of llama.cpp."""
    try:
        yield
    except (RuntimeError, MemoryError) as error:
        if is_out_of_memory(error):
            remedies = "shorten the request", "give that node fewer layers or a smaller --memory"
            raise OutOfCapacity(f"the device {device} ran out of memory", *remedies) from error
        if device.type == "cpu":
            raise
        raise PeerLost(f"the device {device} failed ({one_line(error)})", "check the GPU and its driver") from error
