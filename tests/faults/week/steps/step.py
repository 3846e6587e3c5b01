"""A kind of step: something that the user does."""

from collections.abc import Callable
from dataclasses import dataclass

KINDS = {}


@dataclass(frozen=True)
class Kind:
    act: Callable
    weight: float
    choices: Callable


def step(weight, choices):
    """Register `act(household, random, *words)`. `choices(household)` lists the arguments that are possible now.

    The choices may depend only on earlier steps, never on what the product has decided: or else a seed would not replay.
    A machine among the words is given as its `Pc`. Steps that start a process are rare, since they take most of the time.
    """

    def register(act):
        KINDS[act.__name__] = Kind(act, weight, choices)
        return act

    return register
