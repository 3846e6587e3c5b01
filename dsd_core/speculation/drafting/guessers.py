"""N-gram lookup, alone or combined with a draft model, and an adapter from single-step to multi-step drafting."""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from math import prod

from dsd_core.speculation.drafting.belief import HitRates
from dsd_core.speculation.drafting.contexts import Candidates, Contexts, Guesser, Proposal
from dsd_core.speculation.drafting.merger import LookupMerger
from dsd_core.speculation.drafting.text_index import IndexCache, TextIndex
from dsd_core.speculation.events import DraftedToken, DraftKind
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.prefix import common_prefix

MAX_NGRAM_TOKENS = 3
"""The maximum n-gram length that is looked up."""
LOOKUP_PRIOR = 0.3
"""The assumed hit rate of a match, whatever its length."""
_LENGTHS = range(1, MAX_NGRAM_TOKENS + 1)


class NgramGuesser:
    """Prompt lookup: drafts the token that last followed the same n-gram, which works when a completion copies its prompt.

    A draft's confidence is the observed hit rate for its match length. N-grams inside a context's drafts are not indexed.
    """

    def __init__(self, indexes: IndexCache | None = None) -> None:
        """With `indexes`, continue the index of the conversation's previous turn, and leave this one's there."""
        self._indexes = indexes or IndexCache()
        self._text: Sequence[TokenId] = ()
        self._index = TextIndex(_LENGTHS)
        self._rates = HitRates(prior=LOOKUP_PRIOR)

    def guess(self, contexts: Contexts, count: int) -> tuple[Candidates, ...]:
        self._follow(contexts.trunk)
        self._rates.follow(contexts.trunk)
        return tuple(self._candidates(tail, count) for tail in contexts.tails)

    def close(self) -> None:
        if self._text:
            self._indexes.put(self._index)
            self._text = ()

    def _follow(self, text: Sequence[TokenId]) -> None:
        """Index the new tokens of `text`."""
        if self._text:
            self._index.rewind(common_prefix(self._text, text))
        else:
            self._index = self._indexes.take(text, _LENGTHS)
        if len(text) > self._index.length:
            self._index.extend(text[self._index.length :])
        self._text = text

    def _candidates(self, tail: tuple[TokenId, ...], count: int) -> Candidates:
        """Return up to `count` candidates, longest match first regardless of hit rates."""
        suffix = (*self._text[-MAX_NGRAM_TOKENS:], *tail)[-MAX_NGRAM_TOKENS:]
        found: dict[TokenId, DraftedToken] = {}
        for match in self._index.matches(suffix):
            token = match.next
            if token is not None and token not in found and len(found) < count:
                self._rates.guessed(match.matched, tail, token)
                found[token] = DraftedToken(token, self._rates.of(match.matched), DraftKind.COPY)
        return tuple(found.values())


class WithNgrams:
    """A draft model with n-gram lookup merged in at every step, so that a branch can follow a text that is being copied."""

    def __init__(self, model: Guesser, indexes: IndexCache | None = None) -> None:
        self._model = model
        self._ngrams = NgramGuesser(indexes)
        self._merger = LookupMerger(self._ngrams)

    def guess(self, contexts: Contexts, count: int) -> tuple[Candidates, ...]:
        """Return the merged candidates; none for a context that the model has no capacity for."""
        proposals = tuple(tuple((draft,) for draft in guess) for guess in self._model.guess(contexts, count))
        pairs = zip(proposals, self._merger.added(contexts, proposals, count), strict=True)
        return tuple(tuple(branch[0] for branch in merged) if proposal else () for proposal, merged in pairs)

    def close(self) -> None:
        self._ngrams.close()
        self._model.close()


class Growth:
    """One request to a drafter, as its branches grow level by level. The arguments are those of `BranchDrafter.propose`."""

    def __init__(self, guesser: Guesser, contexts: Contexts, steps: int, candidates: int, least: float) -> None:
        self.contexts = self._first_contexts = contexts
        """The contexts of the next level."""
        self.steps_left = max(1, steps)
        self._guesser = guesser
        self._candidates = candidates
        self.least = least
        self._firsts: Sequence[Candidates] = ()
        self._runs: Sequence[Candidates] = ()

    def add_level(self) -> None:
        guesses = self._guesser.guess(self.contexts, self._candidates)
        if not self._firsts:
            self._firsts, self._runs = guesses, [first[:1] for first in guesses]
        else:
            if self._candidates > 1:
                guesses = tuple((replace(guess[0], siblings=guess[1:]),) if guess else () for guess in guesses)
            self._runs = [(*run, *guess) for run, guess in zip(self._runs, guesses, strict=True)]
        self.steps_left = self.steps_left - 1 if any(self._runs) else 0
        self.contexts = self._first_contexts.beyond(self._runs)

    @property
    def surplus(self) -> float:
        """How far the joint probability of its likeliest branch exceeds what another level needs."""
        return max(prod(drafted.confidence for drafted in run) for run in self._runs if run) - self.least

    @property
    def proposals(self) -> tuple[Proposal, ...]:
        pairs = zip(self._runs, self._firsts, strict=True)
        return tuple((run, *((other,) for other in first[1:])) if run else () for run, first in pairs)


def still_growing(requests: Iterable[Growth]) -> list[Growth]:
    """Return the requests that get another level. They share its pass, so it has to pay only for all of them together.

    A request without a least probability, such as one of a fixed length, gets all its levels whatever the others gain.
    """
    unfinished = [request for request in requests if request.steps_left]
    pays = sum(request.surplus for request in unfinished) >= 0
    return [request for request in unfinished if pays or not request.least]


class MultiStep:
    """A drafter that builds branches by calling a single-step drafter repeatedly."""

    def __init__(self, guesser: Guesser) -> None:
        self._guesser = guesser

    def propose(self, contexts: Contexts, *, steps: int, candidates: int, least: float = 0.0) -> tuple[Proposal, ...]:
        """Extend each context's first candidate to up to `steps` tokens, stopping early if there is no likely continuation."""
        request = Growth(self._guesser, contexts, steps, candidates, least)
        request.add_level()
        while still_growing([request]):
            request.add_level()
        return request.proposals

    def close(self) -> None:
        self._guesser.close()
