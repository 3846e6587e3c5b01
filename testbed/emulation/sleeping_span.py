"""A span that sleeps tau0 + tau1 * n seconds for n rows instead of computing.

The first stage stores each token's path hash in its KV slot, finds the parent through the attention mask, and forwards the
hash as hidden states. The last stage turns it into logits.
"""

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
import torch

from dsd_engine.model.host_memory import available_bytes
from dsd_engine.model.interface import Model, Output, TreeRows
from dsd_engine.pytorch.kv_cache import KvLayout, KvStore
from dsd_engine.pytorch.span import Span, SpanInput
from testbed.emulation.sleeping_model import Path, SleepingModel

HIDDEN_SIZE = 4
"""A path hash travels as four 16-bit integers, which float32 represents exactly."""
SPIN_SECONDS = 1e-4
"""Sleeping can overshoot by this much, so the end of a wait is a busy loop."""


@dataclass(frozen=True, slots=True)
class StageTime:
    """A stage's compute time in seconds: `frame` per frame (tau0) plus `node` per row (tau1)."""

    frame: float
    node: float

    def of(self, rows: int) -> float:
        return self.frame + self.node * rows


class SleepingSpan(Span):
    """A span with the layer count and vocabulary of `source` that sleeps instead of computing. It loads no weights."""

    def __init__(self, source: Model, layers: range, model: SleepingModel, stage_time: StageTime) -> None:
        self.layers = layers
        self.starts = layers.start == 0
        self.ends = layers.stop == source.shape.num_layers
        self.hidden_size = HIDDEN_SIZE
        self.vocab_size = source.shape.vocab_size
        self.dtype = torch.float32
        self.device = torch.device("cpu")
        self.weight_bytes = 0
        self._kv_layout = KvLayout(((1, 1, 1),), torch.float32)
        self._model = model
        self._stage_time = stage_time

    def free_bytes(self) -> int | None:
        return available_bytes()

    def reserve(self, slots: int) -> "PathStore":
        return PathStore(self._kv_layout, slots, self.device)

    def compute(self, batch: Sequence[TreeRows]) -> Iterator[Sequence[Output | Exception]]:
        """Give each frame a pass of its own, since `StageTime` is a frame's."""
        for rows in batch:
            yield from super().compute([rows])

    def forward(self, batch: Sequence[SpanInput]) -> torch.Tensor:
        return torch.cat([self._forward_one(rows) for rows in batch])

    def logits(self, hidden: torch.Tensor) -> torch.Tensor:
        scores = torch.zeros(len(hidden), self.vocab_size)
        for row, path in enumerate(_paths(hidden)):
            best = self._model.best(path)
            scores[row, list(best)] = torch.tensor(list(best.values()))
        return scores

    def _forward_one(self, rows: SpanInput) -> torch.Tensor:
        due = time.perf_counter() + self._stage_time.of(len(rows.slots))
        paths = _paths(rows.hidden) if rows.hidden is not None else self._follow(rows)
        wait_until(due)
        return _hidden(paths)

    def _follow(self, rows: SpanInput) -> list[Path]:
        assert isinstance(rows.kv, PathStore)
        assert rows.tokens is not None
        stored, followed = rows.kv.paths, []
        for row, token in enumerate(rows.tokens):
            parents = np.flatnonzero(rows.visible[row] & (rows.slot_positions == rows.positions[row] - 1))
            parent = stored[int(parents[0])] if parents.size else self._model.root
            followed.append(self._model.extend(parent, int(token)))
            stored[int(rows.slots[row])] = followed[-1]
        return followed


class PathStore(KvStore):
    """A KV cache that also stores the path hash of the token in each slot."""

    def __init__(self, layout: KvLayout, slots: int, device: torch.device) -> None:
        super().__init__(layout, slots, device)
        self.paths = [0] * slots

    def grow(self, slots: int) -> None:
        super().grow(slots)
        self.paths += [0] * (slots - len(self.paths))

    def copy_from(self, other: KvStore, line: Sequence[int]) -> None:
        assert isinstance(other, PathStore)
        super().copy_from(other, line)
        self.paths[: len(line)] = [other.paths[slot] for slot in other.tree.slots_of(line)]


def wait_until(due: float) -> None:
    """Sleep until `time.perf_counter()` is nearly `due`, then spin for the rest."""
    time.sleep(max(0.0, due - time.perf_counter() - SPIN_SECONDS))
    while time.perf_counter() < due:
        pass


def _hidden(paths: Sequence[Path]) -> torch.Tensor:
    parts = np.array(paths, dtype="<u8").view("<u2").reshape(len(paths), HIDDEN_SIZE)
    return torch.from_numpy(parts.astype(np.float32))


def _paths(hidden: torch.Tensor) -> list[Path]:
    return [int(path) for path in hidden.numpy().astype("<u2").view("<u8").reshape(-1)]
