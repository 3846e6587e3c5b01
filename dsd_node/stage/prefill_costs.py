"""A stage's estimate of the duration of a prefill pass: a fixed cost, plus a cost per row.

The fixed cost is small on a CPU, one reading of the weights on a GPU, and a second or more where experts are uploaded from host
memory for each pass.
"""

import math
from dataclasses import dataclass

from dsd_core.planning.memory.layout import TILE_ROWS

MIN_UPLOAD_ROWS = 32
"""The rows from which llama.cpp uploads weights in host memory to the GPU for a pass."""
SMALL_PASS_ROWS = range(4, 17)
"""The sizes of pass with which large ones are compared."""
MIN_SIZE_RATIO = 2
"""The least ratio between two sizes whose times tell the fixed cost from the cost per row."""
MAX_FITTED_DEPTH = 2048
"""The most cached tokens with which a pass adds a size to a fit. Beyond them, its attention would distort the fixed cost."""
MIN_ROW_SHARE = 0.01
"""The least share of the largest pass's time that is attributed to its rows. Noise can make it look faster than a small one."""


@dataclass(slots=True)
class _Sample:
    """The fastest pass per row among those of one power of two. Interference and a long context only ever add time."""

    rows: int
    seconds: float
    count: int = 1


class PrefillCosts:
    """Learns both costs from probes and real passes. All times are in seconds, and 0 while unknown."""

    def __init__(self) -> None:
        self.fixed_seconds = 0.0
        self.mean_row_seconds = 0.0
        """The duration of the latest pass, divided by its rows."""
        self.small_row_seconds = 0.0
        """The time per row of the latest pass that was too small for an upload."""
        self._fitted_row_seconds = 0.0
        self._best_small_row_seconds = 0.0
        self._row_seconds_by_depth: dict[int, float] = {}
        """The latest `row_seconds` for each power of two of a session's cached tokens."""
        self._latest: tuple[int, float] | None = None
        self._samples: dict[int, _Sample] = {}

    def add(self, rows: int, seconds: float, *, has_logits: bool = False, depth: int = 0) -> None:
        """Record a pass whose prompt had `depth` cached tokens.

        One that `has_logits` for many rows is not fitted, since the LM head would pass for a fixed cost.
        """
        self.mean_row_seconds = seconds / rows
        if rows in SMALL_PASS_ROWS:
            self._best_small_row_seconds = min(self._best_small_row_seconds or math.inf, self.mean_row_seconds)
        if rows < MIN_UPLOAD_ROWS:
            self.small_row_seconds = self.mean_row_seconds
            return
        is_comparable = depth <= MAX_FITTED_DEPTH or rows.bit_length() in self._samples or not self.is_fitted
        if rows >= TILE_ROWS and is_comparable and not has_logits:
            self._latest = rows, seconds
            sample = self._samples.setdefault(rows.bit_length(), _Sample(rows, seconds, 0))
            sample.count += 1
            if seconds / rows < sample.seconds / sample.rows:
                sample.rows, sample.seconds = rows, seconds
            self._fit()
        if self.is_fitted:  # Otherwise, passes that one disturbance has shrunk below a tile would stay that small.
            self._latest = rows, seconds
            self._row_seconds_by_depth[depth.bit_length()] = self.row_seconds

    @property
    def row_seconds(self) -> float:
        """The cost of each further row of a large pass. It follows the latest one, since it grows with the context."""
        if self._latest is None:
            return self.mean_row_seconds
        rows, seconds = self._latest
        return max(self._fitted_row_seconds, (seconds - self.fixed_seconds) / rows)

    def row_seconds_at(self, depth: int) -> float:
        """Return `row_seconds` for a session of `depth` cached tokens, even if the latest pass was a short conversation's."""
        return max(self.row_seconds, self._row_seconds_by_depth.get(depth.bit_length(), 0.0))

    def gain_of(self, seconds: float, max_rows: int) -> float:
        """Return how many times cheaper a row is in a pass of this duration than in a small one. The costs must be fitted.

        It compares the best times. The latest of the size that is not in use would be out of date, and never be corrected.
        """
        rows = min(max_rows, (seconds - self.fixed_seconds) / self._fitted_row_seconds)
        return self._best_small_row_seconds / (self.fixed_seconds / rows + self._fitted_row_seconds)

    def seconds(self, rows: int) -> float:
        """Return the predicted duration of a pass."""
        if rows < MIN_UPLOAD_ROWS and self.small_row_seconds:
            return rows * self.small_row_seconds
        return self.fixed_seconds + rows * self.row_seconds

    @property
    def is_fitted(self) -> bool:
        """Whether passes of two sizes have told the fixed cost from the cost per row."""
        return self._fitted_row_seconds > 0

    @property
    def trial_rows(self) -> int:
        """The size of pass to try next so as to learn the fixed cost, or 0 if there is none."""
        confirmed = [sample.rows for sample in self._samples.values() if sample.count > 1]
        return 4 * min(confirmed) if confirmed and max(confirmed) < MIN_SIZE_RATIO * min(confirmed) else 0

    def _fit(self) -> None:
        """Fit a line by least squares of the relative errors.

        A slow pass of the smallest size would feign a fixed cost, and so never be repeated. That size must be seen twice.
        """
        samples = sorted(self._samples.values(), key=lambda sample: sample.rows)
        while samples and samples[0].count < 2:
            del samples[0]
        if not samples or samples[-1].rows < MIN_SIZE_RATIO * samples[0].rows:
            self.fixed_seconds = self._fitted_row_seconds = 0.0
            return
        weighted = [(max(sample.seconds, 1e-9) ** -2, sample.rows, sample.seconds) for sample in samples]
        total = sum(weight for weight, _, _ in weighted)
        mean_rows = sum(weight * rows for weight, rows, _ in weighted) / total
        mean_seconds = sum(weight * seconds for weight, _, seconds in weighted) / total
        slope = sum(weight * (rows - mean_rows) * seconds for weight, rows, seconds in weighted)
        slope /= sum(weight * (rows - mean_rows) ** 2 for weight, rows, _ in weighted)
        least = MIN_ROW_SHARE * samples[-1].seconds / samples[-1].rows
        self._fitted_row_seconds = min(max(slope, least), mean_seconds / mean_rows)
        self.fixed_seconds = max(0.0, mean_seconds - self._fitted_row_seconds * mean_rows)
