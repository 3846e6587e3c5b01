"""The target's training curriculum: easy synthetic problems first, then the full data mix."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random
from typing import Final

from testbed.training.corpus import Difficulty, Document, made_up


@dataclass(frozen=True)
class Mix:
    """The fractions of documents that are synthetic problems and GSM8K. The remainder are Python functions."""

    made_up: float
    gsm8k: float
    difficulty: Difficulty


@dataclass(frozen=True)
class Library:
    """The non-synthetic training documents: GSM8K problems and Python functions."""

    gsm8k: list[Document]
    functions: list[Document]

    def documents(self, rng: Random, mix: Callable[[], Mix]) -> Iterator[Document]:
        """Yield random documents indefinitely, calling `mix` for the current proportions before each."""
        while True:
            yield self._draw(rng, mix())

    def _draw(self, rng: Random, mix: Mix) -> Document:
        kind = rng.random()
        if kind < mix.made_up:
            return made_up(rng, mix.difficulty)
        return rng.choice(self.gsm8k if kind < mix.made_up + mix.gsm8k else self.functions)


# A synthetic problem is half as long as other documents, so 0.78 of the documents is about 65 % of the tokens, and 0.60
# about 45 %. The last phase favours natural language: by then, four of five held-out problems are solved.
_STAGES: Final = (
    (0.05, Mix(0.80, 0.13, Difficulty(1, 2, 30, drills=0.3))),
    (0.15, Mix(0.78, 0.15, Difficulty(1, 3, 60, drills=0.2))),
    (0.30, Mix(0.78, 0.15, Difficulty(2, 4, 100, drills=0.08))),
    (1.00, Mix(0.60, 0.29, Difficulty(2, 4, 100, drills=0.08))),
)


def target_mix(fraction: float) -> Mix:
    """Return the data mix to use after `fraction` of the training time."""
    return next((mix for until, mix in _STAGES if fraction < until), _STAGES[-1][1])
