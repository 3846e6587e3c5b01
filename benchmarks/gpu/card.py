"""The device under test: a CUDA card, or the CPU in the tiny form."""

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Protocol

import psutil
import torch

from dsd_core.errors import UsageError

COPIES = 20


class Card(Protocol):
    device: str
    """The card's name for `--device`."""
    name: str
    total_bytes: int

    def used_bytes(self) -> int:
        """Return the memory in use, including that of the programs that this process has started."""

    def bandwidth(self) -> float:
        """Return the bytes that a large copy reads and writes in a second."""

    def take_all_but(self, free_bytes: int) -> object:
        """Allocate the free memory beyond `free_bytes`, which stays taken while the result is referenced."""

    def release(self) -> None:
        """Give back the memory that this process no longer references."""


class CudaCard:
    device = "cuda"

    def __init__(self) -> None:
        """Raises UsageError if PyTorch has no card. It takes no memory of the card yet."""
        if not torch.version.cuda:
            raise UsageError(f"PyTorch {torch.__version__} is built without CUDA", "install its CUDA build into .venv")
        if not torch.cuda.is_available():
            remedies = "update NVIDIA's driver", "install a build of PyTorch for the CUDA version that `nvidia-smi` shows"
            raise UsageError(f"PyTorch for CUDA {torch.version.cuda} finds no card", *remedies)
        properties = torch.cuda.get_device_properties(0)
        self.name: str = properties.name
        self.total_bytes: int = properties.total_memory

    def used_bytes(self) -> int:
        free, total = torch.cuda.mem_get_info()
        return total - free

    def bandwidth(self) -> float:
        return _copy_rate(torch.ones(1 << 30, dtype=torch.uint8, device=self.device))  # far more than any card's L2 cache

    def take_all_but(self, free_bytes: int) -> object:
        free, _ = torch.cuda.mem_get_info()
        return torch.empty(max(0, free - free_bytes), dtype=torch.uint8, device=self.device)

    def release(self) -> None:
        torch.cuda.empty_cache()


class Cpu:
    """Stands in for a card. Nothing fills its memory, since that would harm the host."""

    device = "cpu"
    name = "CPU"
    total_bytes = 16 << 30

    def used_bytes(self) -> int:
        """Count only the largest program, since a gateway's memory would not be on a card."""
        sizes = [0]
        for child in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                sizes.append(child.memory_info().rss)
        return max(sizes)

    def bandwidth(self) -> float:
        return _copy_rate(torch.ones(1 << 26, dtype=torch.uint8))

    def take_all_but(self, free_bytes: int) -> object:
        return None

    def release(self) -> None:
        pass


@contextmanager
def filled(card: Card, free_bytes: int) -> Iterator[None]:
    """Be another program, such as a game, that leaves only `free_bytes` of the card during the block."""
    taken = card.take_all_but(free_bytes)
    try:
        yield
    finally:
        del taken
        card.release()


def _copy_rate(source: torch.Tensor) -> float:
    target, seconds = torch.empty_like(source), []
    for _ in range(3):  # The first round raises an idle card's clocks.
        started = time.perf_counter()
        for _ in range(COPIES):
            target.copy_(source)
        target[0].item()  # waits for the card
        seconds.append(time.perf_counter() - started)
    return 2 * COPIES * source.nbytes / min(seconds)
