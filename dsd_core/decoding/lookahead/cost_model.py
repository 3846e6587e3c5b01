"""The cost of a forward pass: an advertised curve, corrected by every pass that is measured.

    seconds = prior(rows) * correction(rows) * (1 + concurrent frames)^a * (1 + concurrent draft steps)^b

An exponent is 0 for work on separate cores, and 1 for work that competes for the same ones. The logarithm of the model is
linear in its unknowns, so one Kalman filter tracks false curves, missing curves, slowdowns and shared cores alike.
"""

from collections.abc import Callable
from math import log, log1p

import numpy as np

MAX_ROWS = 64
"""The largest frame of drafts."""
SIZES = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, MAX_ROWS)
"""The row counts at which the correction is estimated. It is interpolated between them."""
NOISE = 0.1
"""The relative standard deviation of the time of an undisturbed pass."""
OUTLIER = 3.5
"""Standard deviations beyond which one pass is a straggler, and two in a row are a change of speed."""
FORGETTING = 0.001
"""The decay of the exponents per pass. Without it, a plan that avoids concurrency could never find that cores are free."""

_LOG_SIZES = np.log(SIZES)
_WEIGHTS = np.array([np.interp(np.log(np.arange(1, MAX_ROWS + 1)), _LOG_SIZES, unit) for unit in np.eye(len(SIZES))]).T
"""[MAX_ROWS, len(SIZES)]: the interpolation weights of each row count."""


def _covariance(*, scale: float, shape: float = 0.0, exponents: float = 0.0) -> np.ndarray:
    """Build the state's covariance from standard deviations. Similar row counts have similar corrections."""
    covariance = exponents**2 * np.eye(len(SIZES) + 2)
    slope, kinks = np.outer(_LOG_SIZES, _LOG_SIZES), np.minimum.outer(_LOG_SIZES, _LOG_SIZES)
    covariance[:-2, :-2] = scale**2 + shape**2 * (slope + kinks / 4)
    return covariance


_DRIFT = _covariance(scale=0.01, shape=0.005, exponents=0.01)


class CostModel:
    """Predicts the seconds of a pass that runs alone, and how much concurrent work slows it down."""

    def __init__(
        self, prior: Callable[[int], float], *, advertised: bool = False, shared: tuple[bool, bool] = (False, False)
    ) -> None:
        """`prior` gives seconds by rows. `shared` says whether frames, and draft steps, are expected to compete with a pass."""
        self._prior = np.array([prior(rows) for rows in range(1, MAX_ROWS + 1)])
        self._state = np.append(np.zeros(len(SIZES)), shared)
        self._covariance = _covariance(
            scale=0.15 if advertised else 10.0, shape=0.12 if advertised else 0.4, exponents=0.3 if any(shared) else 0.15
        )
        self._was_outlier = True  # A prior that fails its first test gets no second one.
        self._jitter, self._collisions = 0.0, 0.3
        """The variances that a busy machine adds to every pass, and that the session's own concurrent work adds."""
        self.samples = 0
        self.exponents = [float(each) for each in shared]
        """How strongly a pass competes with frames, and with draft steps; from 0 to 1, and 0 for what may be noise."""
        self.curve: tuple[float, ...] = tuple(self._prior.tolist())
        """Seconds of a pass of 1 to MAX_ROWS rows."""
        self.max_rows = 8 if advertised else 4
        """The largest pass that the evidence supports: it grows to twice the largest one measured."""

    def seconds(self, rows: int) -> float:
        return self.curve[min(rows, MAX_ROWS) - 1] * max(1.0, rows / MAX_ROWS)

    def add(self, rows: int, seconds: float, frames: float = 0.0, drafts: float = 0.0) -> None:
        """Learn from a pass during which, on average, so many other `frames` and `drafts` were being computed."""
        if not 0 < rows <= MAX_ROWS:
            return
        features = np.append(_WEIGHTS[rows - 1], (log1p(frames), log1p(drafts)))
        error = log(max(seconds, 1e-6) / self._prior[rows - 1]) - features @ self._state
        contention = float(features[-2:].sum()) ** 2
        noise = NOISE**2 + self._jitter + self._collisions * contention
        is_outlier = bool(error**2 > OUTLIER**2 * (features @ self._covariance @ features + noise))
        was_outlier, self._was_outlier = self._was_outlier, is_outlier
        if is_outlier and not was_outlier:
            return
        self._covariance += _covariance(scale=error, shape=error / 8, exponents=0.2) if is_outlier else _DRIFT
        spread = self._covariance @ features
        gain = spread / (features @ spread + noise)
        self._state += gain * error
        self._state[-2:] *= 1 - FORGETTING * (features[-2:] == 0)
        self._covariance -= np.outer(gain, spread)
        self._collisions += (min(error**2, 2.0) - self._collisions * contention) * contention / (4 + 8 * contention**2)
        self._jitter += (min((error * (1 - features @ gain)) ** 2, 1.0) - self._jitter) / (8 + 80 * contention)
        self.samples += 1
        self.exponents = [min(each, 1.0) if each > NOISE else 0.0 for each in self._state[-2:].tolist()]
        self.max_rows = min(max(self.max_rows, 2 * rows), MAX_ROWS)
        self.curve = tuple((self._prior * np.exp(np.clip(_WEIGHTS @ self._state[:-2], -30, 30))).tolist())
