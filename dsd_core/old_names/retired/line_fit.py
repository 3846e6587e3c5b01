"""The released line fit, which also takes a prior and a bound on its slope."""

import math
from dataclasses import dataclass

_LOOSENING = 1 + 1 / 256


@dataclass(slots=True)
class LineFit:
    """A least-squares fit of y on x whose weights decay over about `memory` points."""

    memory: float = 32.0
    scatter: float = 0.0
    steepest: float = math.inf
    weight: float = 0.0
    slope: float = 0.0
    mean_x: float = 0.0
    mean_y: float = 0.0
    _xx: float = 0.0
    _xy: float = 0.0

    def assume(self, x: float, y: float, growth: float) -> None:
        """Set the prior: the line through (x, y) whose slope is `growth` times its value at 1."""
        self.mean_x, self.mean_y = x, y
        self._xx = self.scatter
        self._xy = self.scatter * y * growth / (1 + growth * (x - 1))
        self._incline()

    def bound(self, x: float, y: float) -> None:
        """Limit the slope to y / x."""
        if y > 0:
            self.steepest = min(_LOOSENING * self.steepest, y / x)
            self._incline()

    def add(self, x: float, y: float) -> None:
        keep = 1.0 - 1.0 / self.memory
        self.weight = keep * self.weight + 1.0
        share = 1.0 / self.weight
        dx, dy = x - self.mean_x, y - self.mean_y
        self.mean_x += share * dx
        self.mean_y += share * dy
        if self._xx <= self.scatter:
            keep = 1.0
        self._xx = keep * self._xx + dx * (x - self.mean_x)
        self._xy = keep * self._xy + dx * (y - self.mean_y)
        self._incline()

    def _incline(self) -> None:
        self.slope = min(max(0.0, self._xy / self._xx), self.steepest) if self._xx > 1e-12 else 0.0

    def slope_within(self, times: float) -> float:
        """Return the slope, limited to `times` the bound."""
        return min(max(0.0, self._xy / self._xx), times * self.steepest) if self._xx > 1e-12 else 0.0

    def at(self, x: float) -> float:
        return max(0.0, self.mean_y + self.slope * (x - self.mean_x))
