"""A new client's drafter, with its lookups and its translation, whose model's positions come from a recording."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from benchmarks.real_models.quality_batch import Prefix
from benchmarks.real_models.recording import Position
from dsd_core.speculation.drafting.belief import Belief, Sharpness
from dsd_core.speculation.drafting.contexts import CANDIDATES, Candidates, Contexts
from dsd_core.speculation.drafting.guessers import WithNgrams
from dsd_core.speculation.drafting.shortlist import SHORTLIST_TOKENS, Shortlist
from dsd_core.speculation.drafting.translation.guesser import TranslatingGuesser, Translation
from dsd_core.speculation.drafting.translation.translator import Translator
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.sampling.target import ChoiceRule


@dataclass
class _ComputedGuess:
    """A `Guesser` whose forward pass has already run."""

    belief: Belief | None = None

    def guess(self, contexts: Contexts, count: int) -> tuple[Candidates, ...]:
        assert self.belief is not None
        return (self.belief.candidates(count),)

    def close(self) -> None:
        pass


class Drafter:
    """Drafts up to `candidates` tokens for each position of one answer, with a model that has the target's token ids."""

    rows_per_token = 1

    def __init__(self, temperature: float, candidates: int = CANDIDATES) -> None:
        self.candidates = candidates
        self.sharpness = Sharpness()
        self.log_probs: dict[TokenId, float] = {}
        """The model's log-probabilities of the target's tokens at the latest guess, at temperature 1."""
        self._temperature = temperature
        self._model = _ComputedGuess()
        self._merged = WithNgrams(self._model)

    def contexts(self, tokens: Prefix) -> Sequence[Prefix]:
        """Return the model's contexts whose positions the guess after `tokens` needs."""
        return [tokens]

    def guess(self, tokens: Prefix, *positions: Position) -> Candidates:
        [position] = positions
        top, self.log_probs = position.verdict.top, position.log_probs
        shortlist = Shortlist(np.array([each.token for each in top]), np.array([each.score for each in top], np.float32))
        self._model.belief = self.sharpness.believe(shortlist, self._temperature)
        return self._merged.guess(Contexts(tokens, ((),)), self.candidates)[0]

    def learn(self, committed: TokenId) -> None:
        assert self._model.belief is not None
        self.sharpness.learn(self._model.belief, committed)


class MissingPosition(Exception):
    """A guess needs a further pass. Its context is now among the drafter's `contexts`."""


class _OpenGuesser(TranslatingGuesser):
    def log_probs(self) -> dict[TokenId, float]:
        """Return the log-probabilities of the target's tokens after the trunk, before noise."""
        guesses = self._positions[()].guesses
        return {token: math.log(sum(guess.probability for guess in each)) for token, each in guesses.items()}


class TranslatedDrafter:
    """A `Drafter` for a model with another tokenizer. `guess` raises MissingPosition, and is then called again."""

    rows_per_token = 3
    """A token of the target may be several of the model's, and each merge or look ahead leaves a row behind."""

    def __init__(self, translator: Translator, rule: ChoiceRule, candidates: int) -> None:
        translation = Translation(translator)
        self.candidates, self.sharpness = candidates, translation.sharpness
        self._guesser = _OpenGuesser(self, translation, rule)
        self._merged = WithNgrams(self._guesser)
        self._contexts: list[Prefix] = []
        self._positions: dict[Prefix, Position] = {}

    @property
    def log_probs(self) -> dict[TokenId, float]:
        return self._guesser.log_probs()

    def contexts(self, tokens: Prefix) -> Sequence[Prefix]:
        if not self._contexts:
            own = self._guesser.translate(Contexts(tokens, ((),)))
            self._contexts.append((*own.trunk, *own.tails[0]))
        return self._contexts

    def guess(self, tokens: Prefix, *positions: Position) -> Candidates:
        self._positions = dict(zip(self._contexts, positions, strict=True))
        return self._merged.guess(Contexts(tokens, ((),)), self.candidates)[0]

    def learn(self, committed: TokenId) -> None:
        """Move on. The guesser learns from its next trunk."""
        self._contexts = []

    def predict(self, contexts: Contexts) -> Sequence[Shortlist]:
        """Act as the guesser's model."""
        [tail] = contexts.tails
        if (context := (*contexts.trunk, *tail)) not in self._positions:
            self._contexts.append(context)
            raise MissingPosition
        best = sorted(self._positions[context].log_probs.items(), key=lambda each: -each[1])[:SHORTLIST_TOKENS]
        tokens, log_probs = zip(*best, strict=True)
        return [Shortlist(np.array(tokens), np.array(log_probs, np.float32))]

    def close(self) -> None:
        pass
