"""Counts a virtual card's copies, allocations and passes."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import IntEnum


class Role(IntEnum):
    STAGE = 0
    DRAFTER = 1
    HEAD = 2


@dataclass(frozen=True, slots=True)
class Copies:
    count: int = 0
    nbytes: int = 0


@dataclass(frozen=True, slots=True)
class Traffic:
    """The copies in one direction, by their content."""

    weights: Copies
    kv: Copies
    """The KV cache of stages and their draft heads."""
    drafter_kv: Copies
    activations: Copies
    """Hidden states, logits, masks and positions."""
    states: Copies
    """Recurrent states."""

    @property
    def nbytes(self) -> int:
        return sum(each.nbytes for each in (self.weights, self.kv, self.drafter_kv, self.activations, self.states))


@dataclass(frozen=True, slots=True)
class Allocation:
    pid: int
    role: Role
    """A drafter is recognised only after its weights have been allocated."""
    nbytes: int
    free_bytes: int
    """The card's free bytes afterwards."""


@dataclass(slots=True)
class Pass:
    """One of llama.cpp's micro-batches. It is counted from the upload of its positions, so it needs a layer with RoPE."""

    pid: int
    position: int
    """The position of its first row."""
    role: Role = Role.STAGE
    rows: int = 0
    logits: int = 0
    """The rows that went through the LM head."""
    cells: int = 0
    """The KV cells that flash attention read; 0 without flash attention."""
    graphs: int = 0
    """The number of the pass's separate runs on the card. Work on the CPU, or a pause to read a tensor, lies between them."""
    is_replayed: bool = True
    """Whether CUDA would replay its graphs, which it does from the third equal one in a row."""
    has_known_ids: bool = True
    """Whether its graphs have the ids of their previous run, which spares CUDA a comparison of all nodes."""
    seconds: float = 0.0
    """The modelled time without copies, which does not depend on the host."""


@dataclass(slots=True)
class Counts:
    up: Traffic
    down: Traffic
    min_free_bytes: int
    """The card's free memory at the peak of its use."""
    allocations: list[Allocation] = field(default_factory=list)
    failed_allocations: list[Allocation] = field(default_factory=list)
    all_passes: list[Pass] = field(default_factory=list)

    @property
    def passes(self) -> list[Pass]:
        """The passes of stages."""
        return self.passes_of(Role.STAGE)

    @property
    def rows(self) -> int:
        """The rows that stages have computed."""
        return sum(each.rows for each in self.passes)

    def passes_of(self, role: Role) -> list[Pass]:
        return [each for each in self.all_passes if each.role == role]

    def add_log(self, lines: Iterable[str]) -> None:
        """Add the allocations and passes in the backend's log."""
        running: dict[int, Pass] = {}
        for line in lines:
            event, *numbers = line.split()
            pid, *values = map(int, numbers)
            if event == "allocation":
                role, nbytes, fits, free_bytes = values
                (self.allocations if fits else self.failed_allocations).append(Allocation(pid, Role(role), nbytes, free_bytes))
                self.min_free_bytes = min(self.min_free_bytes, free_bytes)
            elif event == "pass":
                running[pid] = Pass(pid, values[0])
                self.all_passes.append(running[pid])
            elif current := running.get(pid):
                role, rows, logits, cells, repeats, has_known_id, nanoseconds = values
                if rows:
                    current.role, current.rows = Role(role), rows
                current.logits += logits
                current.cells = max(current.cells, cells)
                current.graphs += 1
                current.is_replayed &= repeats >= 2
                current.has_known_ids &= bool(has_known_id)
                current.seconds += nanoseconds / 1e9
