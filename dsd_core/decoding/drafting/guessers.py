"""N-gram lookup, alone or combined with a draft model, and an adapter from single-step to multi-step drafting."""

from collections.abc import Sequence
from math import prod

from dsd_core.decoding.drafting.belief import HitRates
from dsd_core.decoding.drafting.contexts import Candidates, Contexts, Guesser, Proposal
from dsd_core.decoding.events import DraftedToken, DraftKind
from dsd_core.decoding.ids import TokenId
from dsd_core.decoding.prefix import common_prefix


class NgramGuesser:
    """Prompt lookup: drafts the token that followed the same n-gram earlier, which works when a completion copies its
    prompt.

    A draft's confidence is the observed hit rate for its match length.
    """

    def __init__(self) -> None:
        self._index = NgramIndex()
        self._rates = HitRates(prior=0.3)

    def guess(self, contexts: Contexts, count: int) -> tuple[Candidates, ...]:
        self._index.follow(contexts.trunk)
        self._rates.follow(contexts.trunk)
        return tuple(self._candidates(tail, count) for tail in contexts.tails)

    def close(self) -> None:
        pass

    def _candidates(self, tail: tuple[TokenId, ...], count: int) -> Candidates:
        """Return up to `count` candidates, longest match first regardless of hit rates."""
        found = list(self._index.after(tail).items())[:count]
        for token, length in found:
            self._rates.guessed(length, tail, token)
        return tuple(DraftedToken(token, self._rates.of(length), DraftKind.COPY) for token, length in found)


class WithNgrams:
    """Combines a draft model with n-gram lookup (several drafters, m > 2 in Algorithm 1 of arXiv 2405.14105).

    A lookup token that the model did not propose is ranked by the hit rate of such tokens at the same match length. It drops
    out where lookups always miss, and ranks first where text is being copied.
    """

    def __init__(self, model: Guesser) -> None:
        self._model = model
        self._index = NgramIndex()
        self._rates = HitRates(prior=0.05)

    def guess(self, contexts: Contexts, count: int) -> tuple[Candidates, ...]:
        self._index.follow(contexts.trunk)
        self._rates.follow(contexts.trunk)
        guesses = self._model.guess(contexts, count)
        return tuple(self._merge(tail, of_model, count) for tail, of_model in zip(contexts.tails, guesses, strict=True))

    def close(self) -> None:
        self._model.close()

    def _merge(self, tail: tuple[TokenId, ...], of_model: Candidates, count: int) -> Candidates:
        found = next(iter(self._index.after(tail).items()), None)
        if found is None or not of_model or found[0] in [candidate.token for candidate in of_model]:
            return of_model
        token, length = found
        self._rates.guessed(length, tail, token)
        second = DraftedToken(token, self._rates.of(length), DraftKind.COPY)
        return tuple(sorted((*of_model, second), key=lambda candidate: -candidate.confidence)[:count])


class MultiStep:
    """A drafter that builds branches by calling a single-step drafter repeatedly."""

    def __init__(self, guesser: Guesser) -> None:
        self._guesser = guesser

    def propose(self, contexts: Contexts, *, steps: int, candidates: int, least: float = 0.0) -> tuple[Proposal, ...]:
        """Extend each context's first candidate to up to `steps` tokens, stopping early if there is no likely continuation."""
        firsts = self._guesser.guess(contexts, candidates)
        runs = [first[:1] for first in firsts]
        for _ in range(1, steps):
            if not any(run and prod(drafted.confidence for drafted in run) >= least for run in runs):
                break
            further = self._guesser.guess(contexts.beyond(runs), 1)
            runs = [(*run, *guess) for run, guess in zip(runs, further, strict=True)]
        return tuple(
            (run, *((other,) for other in first[1:])) if run else () for run, first in zip(runs, firsts, strict=True)
        )

    def close(self) -> None:
        self._guesser.close()


MAX_NGRAM_TOKENS = 3
"""The maximum n-gram length that is looked up."""


class NgramIndex:
    """Maps each n-gram of up to MAX_NGRAM_TOKENS tokens to the token that last followed it (prompt lookup decoding).

    The index is updated incrementally, so a lookup takes constant time.
    """

    def __init__(self) -> None:
        self._text: Sequence[TokenId] = ()
        self._next: dict[tuple[TokenId, ...], TokenId] = {}
        """The token that followed the latest occurrence of each n-gram."""

    def follow(self, text: Sequence[TokenId]) -> None:
        """Index the new tokens of `text`, or rebuild the index after a rewind."""
        common = common_prefix(self._text, text)
        if common < len(self._text):
            self._next, common = {}, 0
        self._text = text
        for end in range(common, len(text)):
            for length in range(1, min(MAX_NGRAM_TOKENS, end) + 1):
                self._next[tuple(text[end - length : end])] = text[end]

    def after(self, tail: Sequence[TokenId]) -> dict[TokenId, int]:
        """Return the candidates that follow the text and `tail`, each with its match length, longest match first.

        N-grams inside `tail` are not indexed.
        """
        end = (*self._text[-MAX_NGRAM_TOKENS:], *tail)[-MAX_NGRAM_TOKENS:]
        found: dict[TokenId, int] = {}
        for length in range(len(end), 0, -1):
            token = self._next.get(end[-length:])
            if token is not None:
                found.setdefault(token, length)
        return found
