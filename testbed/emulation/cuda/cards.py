"""The emulated cards of a machine: the environment that gives them to a process, and the counts of what it does there."""

import os
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from dsd_engine.llama_cpp.native import library
from testbed.emulation.cuda.counts import Counts


class Cards:
    """`count` cards, of which each process has `mib` to itself. `backend` is the result of `build`, and `folder` gets the logs.

    On dry cards no kernel runs, and all memory reads as zeros. So a model of any size needs neither time nor memory.
    """

    def __init__(self, folder: Path, backend: Path, *, count: int = 1, mib: int = 12_288, is_dry: bool = False) -> None:
        folder.mkdir(parents=True)
        self._folder = folder
        self._bytes_read: Counter[Path] = Counter()
        self.environment = {
            library.VARIABLE: str(backend),
            "EMULATED_CUDA_CARDS": str(count),
            "EMULATED_CUDA_MIB": str(mib),
            "EMULATED_CUDA_DRY": str(int(is_dry)),
            "EMULATED_CUDA_LOGS": str(folder),
        }

    @contextmanager
    def entered(self) -> Iterator["Cards"]:
        """Give the cards to the processes that start meanwhile, such as llama.cpp's workers."""
        with patch.dict(os.environ, self.environment):
            yield self

    def take_counts(self) -> Counts:
        """Return what all processes have done since the last call."""
        counts = Counts()
        for log in self._folder.iterdir():
            with log.open() as file:
                file.seek(self._bytes_read[log])
                lines = file.read().split("\n")[:-1]  # The last one may be incomplete.
            self._bytes_read[log] += sum(len(line) + 1 for line in lines)
            counts.add_log(lines)
        return counts
