"""Drafts the target's tokens with a model that has another tokenizer.

    context   the target's tokens -> bytes -> the drafter's tokens                              (text.py)
    guesses   the drafter's likely tokens -> bytes -> the target's longest token that begins them

Each of the target's tokens gets the probability of all guesses that it begins, and then the target's sampling parameters and
noise. So one step still drafts one of the target's tokens. Where the two cut a text differently:

    the drafter's token is longer    The rest of its bytes is a guess for the next position.
    the target's token is longer     If the best guess often begins one, the model looks a token further. Half of these passes
                                     are free, since the next step needs them too.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from dsd_core.speculation.drafting.belief import Belief, Sharpness
from dsd_core.speculation.drafting.contexts import Candidates, Contexts
from dsd_core.speculation.drafting.shortlist import Shortlist, shortlist
from dsd_core.speculation.drafting.text_index import MIN_SHARED
from dsd_core.speculation.drafting.translation.text import TranslatedText
from dsd_core.speculation.drafting.translation.translator import Tokens, Translator
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.prefix import as_array, common_prefix
from dsd_core.speculation.sampling.history import History
from dsd_core.speculation.sampling.target import ChoiceRule

MIN_PROBABILITY = 1e-3
"""A less likely token of the drafter is ignored."""
MIN_LONGER_SHARE = 0.1
"""How often a guess must begin a longer token of the target for another pass to be worth its time."""
MAX_LOOKAHEAD = 2
"""The further passes of one step. A number of three digits needs two."""
MAX_CONVERSATIONS = 16
"""The finished conversations whose translation is kept: as many as the drafter keeps in its KV cache."""


class Predictor(Protocol):
    """A draft model in its own tokens."""

    def predict(self, contexts: Contexts) -> Sequence[Shortlist | None]:
        """Return the highest logits after each context, or None for one that does not fit."""
        ...

    def close(self) -> None: ...


class Translation:
    """The translation state that the sessions of one draft model share. Not thread-safe."""

    def __init__(self, translator: Translator) -> None:
        self.translator = translator
        self.sharpness = Sharpness()
        self._finished: list[tuple[str, TranslatedText]] = []
        """The conversations with their callers, oldest first."""

    def take(self, caller: str | None, source: Sequence[TokenId]) -> TranslatedText:
        """Return the caller's translation of the turn that `source` continues, or else a new one."""
        shared = {text: common_prefix(text.source, source) for owner, text in self._finished if owner == caller}
        continued = [text for text, length in shared.items() if length >= MIN_SHARED * len(text.source)]
        if caller is None or not continued:
            return TranslatedText(self.translator)
        best = max(continued, key=shared.__getitem__)
        self._finished.remove((caller, best))
        return best

    def keep(self, caller: str, text: TranslatedText) -> None:
        self._finished = [*self._finished, (caller, text)][-MAX_CONVERSATIONS:]


@dataclass(slots=True)
class _Guess:
    """Bytes that may follow a context."""

    text: bytes
    probability: float
    tail: Tokens | None
    """The drafter's tokens up to the end of `text`, or None if the model need not be asked what follows them."""


@dataclass(slots=True)
class _Position:
    """The guesses after one context, by the target's token that begins them."""

    guesses: dict[TokenId, list[_Guess]]
    scale: float
    """The logit that stands for a probability of 1. A repetition penalty depends on it."""
    belief: Belief | None = None


class TranslatingGuesser:
    """One session's `Guesser` in the target's tokens. With a `caller`, it continues the translation of the previous turn."""

    def __init__(self, model: Predictor, translation: Translation, rule: ChoiceRule, caller: str | None = None) -> None:
        self._model = model
        self._translation, self._translator = translation, translation.translator
        self._rule = rule
        self._caller = caller
        self._text: TranslatedText | None = None
        self._trunk: Sequence[TokenId] = ()
        self._history = History()
        self._positions: dict[Tokens, _Position] = {}
        """The drafted positions, by their tails."""
        self._before_trunk_end: _Position | None = None

    def translate(self, contexts: Contexts) -> Contexts:
        """Return the contexts that the model will be asked about first."""
        if self._text is None:
            self._text = self._translation.take(self._caller, contexts.trunk)
        return self._text.translate(contexts)

    def guess(self, contexts: Contexts, count: int) -> tuple[Candidates, ...]:
        self._follow(contexts.trunk)
        own = self.translate(contexts)
        new: dict[Tokens, _Position] = {}
        for tail, own_tail, best in zip(contexts.tails, own.tails, self._model.predict(own), strict=True):
            if best is not None and tail not in self._positions:
                new[tail] = self._position(tail, own_tail, best)
        ranked = {tail: self._rank(tail, position) for tail, position in new.items()}

        for _ in range(MAX_LOOKAHEAD):
            unsure = [(tail, guess) for tail, best in ranked.items() if (guess := self._unsure(new[tail], best))]
            if not unsure:
                break
            further = self._model.predict(Contexts(own.trunk, tuple(guess.tail or () for _, guess in unsure)))
            for (tail, guess), best in zip(unsure, further, strict=True):
                if best is not None and self._lengthen(new[tail], guess, best):
                    ranked[tail] = self._rank(tail, new[tail])
                guess.tail = None

        for tail, best in ranked.items():
            if best.tokens.size:
                new[tail].belief = self._translation.sharpness.believe(best, self._rule.params.temperature)
        self._positions |= new
        beliefs = (self._positions[tail].belief if tail in self._positions else None for tail in contexts.tails)
        return tuple(belief.candidates(count) if belief else () for belief in beliefs)

    def close(self) -> None:
        if self._caller is not None and self._text is not None:
            self._translation.keep(self._caller, self._text)
        self._text = None
        self._model.close()

    def _follow(self, trunk: Sequence[TokenId]) -> None:
        """Learn from the newly committed tokens, and forget the positions that do not follow them."""
        kept = common_prefix(self._trunk, trunk)
        if kept < len(self._trunk):
            self._positions, self._before_trunk_end = {}, None
        if self._rule.params.counts_tokens and (kept < len(trunk) or kept < len(self._trunk)):
            self._history = self._history.continued(kept, as_array(trunk, kept))
        self._trunk = trunk
        for at in range(kept, len(trunk)):
            token, decided = trunk[at], self._positions.get(())
            self._before_trunk_end = decided
            if not self._positions:
                break
            if decided and decided.belief:
                self._translation.sharpness.learn(decided.belief, token)
            self._positions = {tail[1:]: position for tail, position in self._positions.items() if tail[:1] == (token,)}

    def _position(self, tail: Tokens, own_tail: Tokens, best: Shortlist) -> _Position:
        """Return the model's `best` tokens as guesses, together with the rests of the previous position's guesses."""
        translator, (likely, scale) = self._translator, _likely(best)
        guesses, ended = self._rests(tail)
        guesses += [_Guess(translator.draft.text(token), share * ended, (*own_tail, token)) for token, share in likely]
        position = _Position({}, scale)
        for guess in guesses:
            if (token := translator.first_token(guess.text)) is not None:
                position.guesses.setdefault(token, []).append(guess)
        return position

    def _rests(self, tail: Tokens) -> tuple[list[_Guess], float]:
        """Return what a context's last token leaves of the guesses that it begins, and the probability of no rest."""
        previous = self._positions.get(tail[:-1]) if tail else self._before_trunk_end
        if previous is None:
            return [], 1.0
        last = (tail or self._trunk)[-1]
        guesses, length = previous.guesses.get(last, []), len(self._translator.target.text(last))
        total = MIN_PROBABILITY + sum(each.probability for each in guesses)
        rests = [_Guess(each.text[length:], each.probability / total, None) for each in guesses if len(each.text) > length]
        return rests, 1.0 - sum(each.probability for each in rests)

    def _unsure(self, position: _Position, ranked: Shortlist) -> _Guess | None:
        """Return the likeliest guess behind the best token, if it may well be the beginning of a longer one."""
        if not ranked.tokens.size:
            return None
        guess = max(position.guesses[TokenId(ranked.tokens.item(0))], key=lambda each: each.probability)
        return guess if guess.tail and self._translator.longer_share(guess.text) >= MIN_LONGER_SHARE else None

    def _lengthen(self, position: _Position, guess: _Guess, following: Shortlist) -> bool:
        """Move the probability of `guess` to the longer tokens that it makes with what follows. Return whether any moved."""
        translator, whole = self._translator, guess.probability
        for token, share in _likely(following)[0]:
            text = guess.text + translator.draft.text(token)
            if (longer := translator.target.longest_prefix(text, len(guess.text))) is not None:
                position.guesses.setdefault(longer, []).append(_Guess(text, whole * share, (*(guess.tail or ()), token)))
                guess.probability -= whole * share
        guess.probability = max(guess.probability, whole * MIN_PROBABILITY)
        return guess.probability < whole

    def _rank(self, tail: Tokens, position: _Position) -> Shortlist:
        """Return the target's tokens under its sampling parameters and its noise for this position."""
        if not position.guesses:
            return Shortlist(np.empty(0, np.int64), np.empty(0, np.float32))
        logits = [math.log(sum([each.probability for each in guesses])) for guesses in position.guesses.values()]
        rule = self._rule
        return shortlist(
            np.array(logits, np.float32) + position.scale,
            rule.params,
            position=len(self._trunk) + len(tail),
            history=self._history.with_drafts(tail) if rule.params.counts_tokens else self._history,
            choice_index=rule.choice_index,
            answer_at=rule.answer_at,
            ids=np.array(list(position.guesses), np.int64),
        )


def _likely(best: Shortlist) -> tuple[list[tuple[TokenId, float]], float]:
    """Return the likely tokens of a shortlist of logits with their probabilities, and the logarithm of the softmax's sum."""
    highest = best.scores.item(0)
    weights = np.exp(best.scores - highest).tolist()
    total = sum(weights)
    pairs = zip(best.tokens.tolist(), weights, strict=True)
    return [(token, weight / total) for token, weight in pairs if weight >= MIN_PROBABILITY * total], highest + math.log(total)
