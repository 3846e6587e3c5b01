"""Linear regression with exponential forgetting."""

from dataclasses import dataclass


@dataclass(slots=True)
class LineFit:
    """Least squares of y on x, in which a point that is `memory` points old has about a third of a new one's weight."""

    memory: float = 32.0
    scatter: float = 0.0
    """The sum of squared deviations of x below which the slope is kept: points with equal x say nothing about it."""
    weight: float = 0.0
    slope: float = 0.0
    """Never negative, since more work never takes less time; 0 until x has varied."""
    mean_x: float = 0.0
    mean_y: float = 0.0
    _xx: float = 0.0
    _xy: float = 0.0

    def add(self, x: float, y: float) -> None:
        keep = 1.0 - 1.0 / self.memory
        self.weight = keep * self.weight + 1.0
        dx = x - self.mean_x
        self.mean_x += dx / self.weight
        self.mean_y += (y - self.mean_y) / self.weight
        if self._xx <= self.scatter:
            keep = 1.0
        self._xx = keep * self._xx + dx * (x - self.mean_x)
        self._xy = keep * self._xy + dx * (y - self.mean_y)
        self.slope = max(0.0, self._xy / self._xx) if self._xx > 1e-12 else 0.0

    def at(self, x: float) -> float:
        """Return the fitted y; 0 before the first point."""
        return max(0.0, self.mean_y + self.slope * (x - self.mean_x))
