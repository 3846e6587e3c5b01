"""Counts the calls of CUDA's runtime in its log."""

import re
import subprocess
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path


@dataclass(slots=True)
class Counts:
    direct_kernels: int = 0
    """The kernels that were launched one by one."""
    graph_kernels: int = 0
    """The kernels that ran as part of a graph."""
    graph_launches: int = 0
    """ggml launches a graph for each 512 nodes, also right after its capture."""
    captures: int = 0
    copies: int = 0
    """The copies outside of graphs."""
    waits: int = 0
    """How often the host has synchronised, other than with an idle stream."""
    peak_bytes: dict[int, int] = field(default_factory=dict)
    """The most memory that one process has held on each card, after an allocation or a release."""
    pool_bytes: int = 0
    """The bytes by which ggml's pools of scratch memory have grown."""
    contexts: set[int] = field(default_factory=set)
    """The cards on which a process has opened a context."""
    errors: list[str] = field(default_factory=list)
    issued: Counter[str] = field(default_factory=Counter)
    """The kernels that were launched directly or captured, by name or by offset. `kernel_names` resolves the offsets."""

    @property
    def kernels(self) -> int:
        return self.direct_kernels + self.graph_kernels

    @property
    def is_replayed(self) -> bool:
        """Whether all kernels ran in graphs that had been captured before."""
        return self.graph_launches > 0 and not self.direct_kernels and not self.captures

    def kernel_names(self, backend: Path) -> Counter[str]:
        """Return `issued` by names without template arguments."""
        symbols = subprocess.check_output(["nm", "--demangle", "--defined-only", backend], text=True)
        names = {f"@{int(offset, 16)}": name for offset, name in re.findall(r"(?m)^(\w+) \w (?:void )?(\w+)", symbols)}
        return Counter(names.get(kernel, kernel) for kernel in self.issued.elements())

    def add_log(self, lines: Iterable[str]) -> None:
        for line in lines:
            match line.split():
                case ["kernel", name]:
                    self.direct_kernels += 1
                    self.issued[name] += 1
                case ["captured", name]:
                    self.issued[name] += 1
                case ["graph", kernels]:
                    self.graph_launches += 1
                    self.graph_kernels += int(kernels)
                case ["capture"]:
                    self.captures += 1
                case ["copy"]:
                    self.copies += 1
                case ["wait"]:
                    self.waits += 1
                case ["memory", card, nbytes]:
                    self.peak_bytes[int(card)] = max(int(nbytes), self.peak_bytes.get(int(card), 0))
                case ["pool", nbytes]:
                    self.pool_bytes += int(nbytes)
                case ["context", card]:
                    self.contexts.add(int(card))
                case ["error", *words]:
                    self.errors.append(" ".join(words))
