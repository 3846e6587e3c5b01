"""A bisection that starts from a guess. The planner's sizes are nearly linear, so its guesses are mostly right."""

from bisect import bisect_left
from collections.abc import Callable


def first_true(values: range, holds: Callable[[int], bool], guess: int) -> int:
    """Return the index of the first value for which `holds` is true, or `len(values)`. It must be true for all later ones.

    `guess` is the expected index. If it is right, two values are tested.
    """
    guess = max(0, min(guess, len(values)))
    if guess < len(values) and not holds(values[guess]):
        return bisect_left(values, True, guess + 1, key=holds)
    if guess == 0 or not holds(values[guess - 1]):
        return guess
    return bisect_left(values, True, 0, guess - 1, key=holds)
