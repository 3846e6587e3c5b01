"""The cost of a forward pass: an advertised curve, corrected by the passes that are measured.

    seconds = prior(rows) * correction(rows) * (1 + concurrent frames)^a * (1 + concurrent draft steps)^b
              * (1 + depth / DEPTH_TOKENS)^(c + d log rows) * exp(-g prior(1) / prior(rows) if its graph is replayed)

a and b are 0 for work on separate cores, and 1 for work that competes for the same ones. c and d say how much a pass and its
rows cost more in a long context, and g is the price of a new graph. The logarithm of the model is linear in its unknowns, so
one Kalman filter tracks false curves, missing curves, slowdowns and shared cores alike.

All stages' curves are taken to have the same shape, and only the sizes that are tried get corrected.
"""

from collections import Counter
from collections.abc import Callable
from math import exp, log, log1p

import numpy as np

MAX_ROWS, FIRST_ROWS = 64, 8
"""The largest frame of drafts, and the largest before any is measured, which bounds the harm of a false curve."""
SIZES = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, MAX_ROWS)
"""The row counts at which the correction is estimated. It is interpolated between them."""
NOISE, COLLISION_NOISE = 0.15, 0.3
"""The standard deviation of a pass's log time on a desktop, and what concurrent work adds per unit of its log."""
OUTLIER = 3.5
"""Standard deviations beyond which one slow pass is a straggler. Two in a row, or a fast one, are a change of speed."""
FORGETTING = 0.001
"""The decay of the exponents per pass. Without it, a plan that avoids concurrency could never find that cores are free."""
FAST_SECONDS, STRIDE = 0.025, 8
"""After the first passes of a size, only every eighth that is so fast is learnt from. An update takes about 0.2 ms."""
MAX_LOG_CORRECTION = 30.0
"""Keeps the curve finite, whatever times a stage claims."""
DEPTH_TOKENS, DEPTH_EXPONENT = 32768, 0.3
"""The unit of depth, and the assumed c. In llama.cpp's published benchmarks, so many tokens make a pass a quarter longer."""
NEW_GRAPH_SHARE = 0.11
"""The assumed g of a GPU, which is what CUDA graphs gain. A CPU's is 0."""
MAX_BUILD_SHARE = 0.3
"""The most that the host is assumed to add to a pass of one row, as a share of it."""
REVERSION = 0.01
"""How far a GPU's curve returns to its advertised shape per pass. Frames of a steady size would never correct the others."""
REPLAY_SMOOTHING = 1 / 4
"""The weight of the latest pass in the share of replayed graphs that the curve assumes."""
RARE_SHARE = 0.2
"""Passes that replay their graph are rare below this share, and so are those that do not."""
SURPRISE, MAX_UNDOUBTED_PASSES = 0.25, 1024
"""The change of a log time or an exponent that is measured again from the prior, and the passes after which all of it is."""

_LOG_ROWS = np.log(np.arange(1, MAX_ROWS + 1))
_LOG_SIZES = np.log(SIZES)
_WEIGHTS = np.array([np.interp(_LOG_ROWS, _LOG_SIZES, unit) for unit in np.eye(len(SIZES))]).T
"""[MAX_ROWS, len(SIZES)]: the interpolation weights of each row count."""


def _covariance(*, scale: float, shape: float, exponents: float, context: float = 0.0) -> np.ndarray:
    """Build the state's covariance from standard deviations. A curve is likelier to err in its slope than to have a kink."""
    covariance = np.diag(np.square([0.0] * len(SIZES) + [context, context / 3, context / 3, exponents, exponents]))
    slope, kinks = np.outer(_LOG_SIZES, _LOG_SIZES), np.minimum.outer(_LOG_SIZES, _LOG_SIZES)
    covariance[: len(SIZES), : len(SIZES)] = scale**2 + shape**2 * slope + (shape / 2) ** 2 * kinks
    return covariance


_ADVERTISED = _covariance(scale=0.15, shape=0.12, exponents=0.3)
"""The uncertainty of a curve that a node has measured at an empty context."""
_GUESSED = _covariance(scale=10.0, shape=0.4, exponents=0.2)
"""The uncertainty of a guessed or refuted curve: the next pass sets its scale."""
_DRIFT = _covariance(scale=0.01, shape=0.005, exponents=0.01)
"""The uncertainty that each pass adds, so that the filter follows a growing context within about twenty passes."""
_CONTEXT = _covariance(scale=0.0, shape=0.0, exponents=0.0, context=0.25)
"""The first uncertainty of c, d and g."""


class CostModel:
    """Predicts the seconds of a pass that runs alone, and how much concurrent work slows it down."""

    def __init__(
        self,
        prior: Callable[[int], float],
        *,
        advertised: bool = False,
        shared: tuple[bool, bool] = (False, False),
        on_gpus: bool = False,
        build_seconds: float = 0.0,
    ) -> None:
        """`prior` gives seconds by rows. `shared` says whether frames, and draft steps, are expected to compete with a pass.

        `build_seconds` is a guess at the host's part in the price of a new graph, which `prior` lacks.
        """
        build_seconds = min(build_seconds, MAX_BUILD_SHARE * prior(1)) if on_gpus else 0.0
        self._prior = np.array([prior(rows) + build_seconds for rows in range(1, MAX_ROWS + 1)])
        build_share = log1p(build_seconds / prior(1))
        graph_share = NEW_GRAPH_SHARE + build_share if on_gpus else build_share
        self._first_state = np.append(np.zeros(len(SIZES)), (DEPTH_EXPONENT, 0.0, graph_share, *shared))
        self._first_covariance = (_ADVERTISED if advertised else _GUESSED) + _CONTEXT
        self._first_covariance[-3, -3] += build_share**2
        self._graph_weights = -self._prior[0] / self._prior if on_gpus else np.zeros_like(self._prior)
        self._reversion = REVERSION if on_gpus else 0.0
        self.start_over()
        self._confirmed: np.ndarray | None = self._first_state
        """The state that `doubt` compares with; None while it is being measured again."""

    def start_over(self) -> None:
        """Forget all passes."""
        self._state, self._covariance = self._first_state.copy(), self._first_covariance
        """The state is the log corrections, and then c, d, g, a and b."""
        self._confirmed, self._log_depth, self.replayed_share = None, 0.0, 0.0
        self.new_graph_seconds = float(self._state[-3] * self._prior[0])
        """The extra time of a pass if it cannot replay the graph of those before."""
        self._was_outlier = True  # A prior that fails its first test gets no second one.
        self.passes = Counter[int]()
        """The number of measured passes of each size."""
        self.exponents: list[float] = self._state[-2:].tolist()
        """How strongly a pass competes with frames, and with draft steps; from 0 to 1, and 0 for what may be noise."""
        self.curve: tuple[float, ...] = tuple(self._prior.tolist())
        """Seconds of a pass of 1 to MAX_ROWS rows, at the present depth and with as many replayed graphs as lately."""
        self.max_rows = FIRST_ROWS
        """The largest pass that the evidence supports: it grows to twice the largest one measured."""

    def doubt(self) -> None:
        """Start over if the passes have brought a surprise that has not been checked. Call this between requests.

        A plan avoids the sizes and the concurrency that seem dear, and would never find out that they are not. Likewise,
        a plan that takes new graphs to be cheap replays none, and would never find out what that saves.
        """
        if self.replayed_share < RARE_SHARE and self._state[-3] < self._first_state[-3]:
            self._forget_graph_price()
        if self._confirmed is None:
            self._confirmed = self._state.copy() if self.passes else None
            return
        expected = self._confirmed if self.passes.total() < MAX_UNDOUBTED_PASSES else self._first_state
        change = np.abs(self._state - expected)
        if max(*change[: SIZES.index(FIRST_ROWS) + 1], *change[-2:]) > SURPRISE:
            self.start_over()

    def _forget_graph_price(self) -> None:
        self._state[-3], self._covariance = self._first_state[-3], self._covariance.copy()
        self._covariance[-3, :] = self._covariance[:, -3] = self._first_covariance[-3]
        self._predict()

    def seconds(self, rows: int) -> float:
        return self.curve[rows - 1] if rows <= MAX_ROWS else self.curve[-1] * rows / MAX_ROWS

    def set_depth(self, tokens: int) -> None:
        """Predict and learn for a context of so many tokens from now on."""
        if abs((log_depth := log1p(tokens / DEPTH_TOKENS)) - self._log_depth) > NOISE / 2:
            self._log_depth = log_depth
            self._predict()

    def add(
        self,
        rows: int,
        seconds: float,
        frames: float = 0.0,
        drafts: float = 0.0,
        *,
        is_replayed: bool | None = False,
        is_crowded: bool = False,
    ) -> None:
        """Learn from a pass during which, on average, so many other `frames` and `drafts` were being computed.

        In a pipeline that `is_crowded`, other sessions' drafts may have run beside it too. `is_replayed` is None for the
        second pass of a shape, which saves an unknown part of a new graph's price.
        """
        self.passes[min(rows, MAX_ROWS + 1)] += 1
        if is_replayed is None and self._graph_weights[0]:
            return
        is_replayed = bool(is_replayed)
        is_rare = bool(self._graph_weights[0]) and abs(is_replayed - self.replayed_share) > 1 - RARE_SHARE
        is_routine = seconds < FAST_SECONDS and self.passes[rows] > STRIDE and self.passes[rows] % STRIDE
        self.replayed_share += REPLAY_SMOOTHING * (is_replayed - self.replayed_share)
        if rows > MAX_ROWS or (is_routine and not is_rare):
            return
        context = self._log_depth, self._log_depth * log(rows), self._graph_weights[rows - 1] if is_replayed else 0.0
        features = np.append(_WEIGHTS[rows - 1], (*context, log1p(frames), log1p(drafts)))
        error = log(seconds / self._prior[rows - 1]) - features @ self._state
        noise = NOISE**2 + (COLLISION_NOISE * (log1p(frames) + log1p(drafts) + is_crowded / 2)) ** 2
        is_outlier = bool(error**2 > OUTLIER**2 * (features @ self._covariance @ features + noise))
        was_outlier, self._was_outlier = self._was_outlier, is_outlier
        if is_outlier and error > 0 and not was_outlier:
            return
        covariance = self._covariance + (_GUESSED if is_outlier else _DRIFT)
        spread = covariance @ features
        gain = spread / (features @ spread + noise)
        self._state += gain * error
        self._state[-2:] *= 1 - FORGETTING * (features[-2:] == 0)
        corrections = self._state[: len(SIZES)]
        corrections += self._reversion * (_WEIGHTS[rows - 1] @ corrections - corrections)
        self._covariance = covariance - np.outer(gain, spread)
        self.exponents = [min(each, 1.0) if each > NOISE else 0.0 for each in self._state[-2:].tolist()]
        self.max_rows = min(max(self.max_rows, 2 * rows), MAX_ROWS)
        self._predict()

    def _predict(self) -> None:
        c, d, g = self._state[len(SIZES) : -2].tolist()
        context = self._log_depth * (c + d * _LOG_ROWS) + g * self.replayed_share * self._graph_weights
        correction = np.exp(np.clip(_WEIGHTS @ self._state[: len(SIZES)] + context, -MAX_LOG_CORRECTION, MAX_LOG_CORRECTION))
        self.curve = tuple((self._prior * correction).tolist())
        g = min(max(g, 0.0), 1.0)
        self.new_graph_seconds = self.curve[0] * exp(g * self.replayed_share) * (1 - exp(-g))
