"""The rows of a round's frame: those that commit the most tokens for their time, at a steady number where that pays.

A GPU replays a pass as one graph only if the two passes before it had as many rows. So one size, the best on average, is the
usual one, and a frame leaves it only to gain more than the new graphs cost.

Sizes vary freely in streaming, in groups of unequal size and in the drafter. llama.cpp also rebuilds its own graph whenever a
tree's number of leaves changes.
"""

from collections.abc import Sequence

NEW_GRAPHS = 2.5
"""The graphs that a frame of an unusual size loses: its own and the next two, unless another such frame follows."""
MEMORY_FRAMES = 32
"""The effective number of recent frames in the averages."""
SWITCH_GAIN = 1.015
"""How many times as fast another size must be on average to become the usual one."""


class FrameSize:
    """Chooses each frame's size, and learns from the frames so far what each size commits."""

    def __init__(self) -> None:
        self.usual = 1
        self.rate = 0.0
        """The expected tokens per second at the usual size."""
        self._tokens: list[float] = []
        """The mean expected tokens of frames of 1, 2, ... rows."""
        self._frames = 0

    def choose(self, tokens: Sequence[float], seconds: Sequence[float], new_graph_seconds: float, agreed: int = 0) -> int:
        """Return the rows to send. With n rows the frame commits `tokens[n - 1]`, and its round takes `seconds[n - 1]`.

        `tokens` ends with the last draft, and `seconds` with the largest frame allowed. A size that the sessions of a
        pipeline have `agreed` on replaces the usual one.
        """
        self._frames = min(self._frames + 1, MEMORY_FRAMES)
        pairs = zip(_padded(self._tokens or tokens, len(seconds)), _padded(tokens, len(seconds)), strict=True)
        self._tokens = [mean + (new - mean) / self._frames for mean, new in pairs]
        rates = [mean / time for mean, time in zip(self._tokens, seconds, strict=True)]
        self.rate, best = max((rate, rows) for rows, rate in enumerate(rates, start=1))
        if self.usual > len(rates) or self.rate > SWITCH_GAIN * rates[self.usual - 1]:
            self.usual = best

        steady = agreed or self.usual

        def gain(rows: int) -> float:
            return tokens[rows - 1] - self.rate * (
                seconds[rows - 1] + (0.0 if rows == steady else NEW_GRAPHS * new_graph_seconds)
            )

        return max(range(1, len(tokens) + 1), key=gain)


def _padded(values: Sequence[float], length: int) -> list[float]:
    return [*values[:length], *[values[-1]] * (length - len(values))]
