"""One session's token tree on a pipeline of spans in this process."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from dsd_engine.model.interface import Output, Span, TreeRows, max_pass_rows

Frame = Sequence[TreeRows]
"""A frame's new tokens, repeated for each stage."""


class Session:
    """A committed line of `depth` tokens. Rows that a frame does not commit are freed by the next one."""

    def __init__(self, stages: Sequence[Span], capacity: int) -> None:
        self._stages = stages
        self._kv_caches = [stage.reserve(capacity) for stage in stages]
        self._tip = 0
        self._next_id = 1
        self._rejected: list[int] = []
        self.depth = 0

    def close(self) -> None:
        for kv_cache in self._kv_caches:
            kv_cache.close()

    def prefill(self, tokens: NDArray[np.int64]) -> None:
        """Compute and commit tokens. Only a chunk's last row asks for logits, which waits for the device."""
        chunk = min(map(max_pass_rows, self._stages))
        for start in range(0, len(tokens), chunk):
            frame = self.line(tokens[start : start + chunk])
            self.compute(self._stages, [[replace(rows, asked=rows.asked[-1:]) for rows in frame]])

    def line(self, tokens: NDArray[np.int64]) -> Frame:
        """Return a chain that is committed."""
        return self._frame(tokens, chained=len(tokens), committed=len(tokens))

    def drafts(self, tokens: NDArray[np.int64]) -> Frame:
        """Return a chain that is rejected."""
        return self._frame(tokens, chained=len(tokens), committed=0)

    def tree(self, tokens: NDArray[np.int64]) -> Frame:
        """Return a chain that is committed, and as many rejected alternatives to its first token."""
        half = (len(tokens) + 1) // 2
        return self._frame(tokens, chained=half, committed=half)

    @staticmethod
    def compute(stages: Sequence[Span], frames: Sequence[Frame]) -> list[NDArray[np.float32]]:
        """Pass the frames of several sessions through the stages together, and return each one's logits."""
        outputs: list[Output] = [Output(None, None)] * len(frames)
        for index, stage in enumerate(stages):
            batch = [replace(frame[index], hidden=output.hidden) for frame, output in zip(frames, outputs, strict=True)]
            outputs = [_unless_failed(result) for group in stage.compute(batch) for result in group]
        return [np.array(output.scores) for output in outputs]

    def _frame(self, tokens: NDArray[np.int64], *, chained: int, committed: int) -> Frame:
        """Return rows of which the first `chained` follow each other, and the others are siblings of the first."""
        rows = np.arange(len(tokens), dtype=np.int64)
        ids = self._next_id + rows
        steps = np.where(rows < chained, rows, 0)
        parents = np.where(steps > 0, ids - 1, self._tip)
        positions, freed = self.depth + steps, self._rejected
        self._next_id += len(tokens)
        self._rejected = ids[committed:].tolist()
        self._tip = int(ids[committed - 1]) if committed else self._tip
        self.depth += committed
        asked = rows.tolist()
        return [TreeRows(each, ids, parents, positions, freed, tokens, None, asked, keep=self._tip) for each in self._kv_caches]


def _unless_failed(result: Output | Exception) -> Output:
    if isinstance(result, Exception):
        raise result
    return result
