"""Drafting without a draft model, from the draft cache and prompt lookup.

Candidates come from the top tokens of earlier verdicts, and from n-gram matches in the caller's current and earlier texts.
The lookups are synchronous, so drafts are sent in the same frame as the token that they follow. `ranking.py` weighs these
features:

    TABLE, TABLE_strength    a table of `successors.py` has the token; the square root of its cached probability
    match_N                  the token followed a match of up to N tokens
    in_prompt_match          that match is in the prompt
    earlier_match            that match is in an earlier text
    in_text                  the token occurs in the prompt or the completion
    noise                    the sampler's noise for the token, times the temperature
    other, temperature       for all other tokens: a constant, and the temperature
    TABLE_lacks              for all other tokens: the table knows the context
"""

from collections import defaultdict
from collections.abc import Container, Sequence
from dataclasses import dataclass, field
from math import exp, log

from dsd_core.speculation.drafting.contexts import MAX_CANDIDATES, Candidates, Contexts
from dsd_core.speculation.drafting.earlier_texts import EarlierTexts
from dsd_core.speculation.drafting.merger import LookupMerger
from dsd_core.speculation.drafting.ngram_index import MAX_MATCH_TOKENS, NgramMatch
from dsd_core.speculation.drafting.ranking import OTHER, Evidence, Ranker
from dsd_core.speculation.drafting.successors import WIDTH, Successor, Successors
from dsd_core.speculation.drafting.text_index import IndexCache, TextIndex
from dsd_core.speculation.events import DraftedToken, DraftKind
from dsd_core.speculation.frames import Verdict
from dsd_core.speculation.ids import TokenId, TreeTokenId
from dsd_core.speculation.sampling.coupling import noise
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.speculation.tree import TokenTree, TreeToken

MIN_CANDIDATE_PROBABILITY = 0.005
"""The minimum probability at which a candidate is added to the tree."""
MAX_PENDING_LOOKUPS = 256
"""The maximum number of lookups per position that are kept until it is committed. The likeliest are made first."""
MAX_TEMPERATURE = 2.0
"""The highest temperature that the features distinguish. Beyond it one update could upset the weights."""
MIN_COPIED_TOKENS = 3
"""The shortest match from which the answer may be copying a text."""
MATCH_BINS = (1, 2, 3, 5, 9, MAX_MATCH_TOKENS)
"""The upper bounds of the match lengths that share a feature."""
_MATCH_FEATURES = [f"match_{min(top for top in MATCH_BINS if top >= length)}" for length in range(MAX_MATCH_TOKENS + 1)]


@dataclass(slots=True)
class DraftCache:
    """The draft cache of one caller for one model. Callers do not share it, so it cannot leak their completions."""

    successors: Successors = field(default_factory=Successors)
    earlier: EarlierTexts = field(default_factory=EarlierTexts)
    ranker: Ranker = field(default_factory=Ranker)
    indexes: IndexCache = field(default_factory=IndexCache)


@dataclass(frozen=True, slots=True)
class _Lookup:
    """The result of a lookup after one tree token."""

    evidence: Evidence
    matches: dict[TokenId, NgramMatch]
    """The longest n-gram match that each copied candidate follows."""


class DraftCacheView:
    """Drafts for one session from the caller's draft cache, and updates that cache from the session's verdicts."""

    def __init__(self, cache: DraftCache, rule: ChoiceRule) -> None:
        self._cache = cache
        self._rule = rule
        self._index = TextIndex()
        self._prompt_length = 0
        self._pending: defaultdict[int, dict[TreeTokenId, _Lookup]] = defaultdict(dict)
        """The lookups after the tip, its parent and its descendants, by their position and id."""
        self._unsettled: list[tuple[TokenId, TokenId, Verdict]] = []
        """The verdicts that are not in the cache yet, each after its two preceding tokens."""
        self._unindexed: list[TokenId] = []
        self._unjudged: list[tuple[Evidence, TokenId]] = []
        """The lookups that the ranker has yet to learn from, each with the token that was committed."""

    # -- what happened -------------------------------------------------------------------------------------------------

    def read(self, tokens: Sequence[TokenId]) -> None:
        """Index a new prompt, as far as it differs from the conversation's previous turn."""
        self._index, self._prompt_length = self._cache.indexes.take(tokens), len(tokens)
        self._pending.clear()

    def learn(self, tree: TokenTree, row: TreeToken, verdict: Verdict) -> None:
        """Note a verdict's top tokens as the successors of `row`, unless it has none or a small top-k has truncated them."""
        params = self._rule.params
        tells_of_others = params.temperature == 0 or not 0 < params.top_k < WIDTH
        if verdict.top and tells_of_others:
            self._unsettled.append((tree[row.parent].token, row.token, verdict))

    def settle(self) -> None:
        """Learn all that has been noted."""
        self._update_tables()
        for evidence, token in self._unjudged:
            self._cache.ranker.learn(evidence, token)
        self._unjudged.clear()

    def _update_tables(self) -> None:
        """Enter the noted tokens and verdicts. A lookup does so first, so the next frame waits for it only if it has to."""
        if self._unindexed:
            self._index.extend(self._unindexed)
            self._unindexed.clear()
        for before, last, verdict in self._unsettled:
            self._cache.successors.learn(before, last, self._as_at_temperature_one(verdict))
        self._unsettled.clear()

    def decide(self, tip: TreeToken, token: TokenId) -> None:
        """Note that `token` was committed after `tip`."""
        self._pending.pop(tip.position - 1, None)
        if lookup := self._pending[tip.position].get(tip.id):
            self._unjudged.append((lookup.evidence, token))
        self._unindexed.append(token)

    def end(self, tokens: Sequence[TokenId]) -> None:
        """Add the finished prompt and completion to the caller's history, for later prompt lookups."""
        self.settle()
        self._cache.earlier.add(tokens)
        self._cache.indexes.put(self._index)

    def _as_at_temperature_one(self, verdict: Verdict) -> list[Successor]:
        """Return a verdict's top tokens rescaled to temperature 1, best first, without noise and with the same total
        probability."""
        temperature = self._rule.params.temperature
        if not temperature:
            return [(best.token, best.log_prob) for best in verdict.top]
        weights = [exp(temperature * best.log_prob) for best in verdict.top]
        share = sum(exp(best.log_prob) for best in verdict.top) / sum(weights)
        shares = [(best.token, log(max(share * weight, 1e-9))) for best, weight in zip(verdict.top, weights, strict=True)]
        return sorted(shares, key=lambda successor: -successor[1])

    # -- drafts --------------------------------------------------------------------------------------------------------

    def after(self, tree: TokenTree, row: TreeToken) -> Candidates:
        """Return the candidates after `row`, which is the tip or one of its descendants, best first."""
        self._update_tables()
        evidence = _cached_evidence(self._cache.successors, tree[row.parent].token, row.token)
        matches = self._matches(tree, row)
        for token, match in matches.items():
            features = evidence.setdefault(token, {})
            features[_MATCH_FEATURES[match.matched]] = 1.0
            if match.text is not self._index:
                features["earlier_match"] = 1.0
            elif match.position < self._prompt_length:
                features["in_prompt_match"] = 1.0
        for token in filter(self._index.has, evidence):
            evidence[token]["in_text"] = 1.0
        _add_noise(evidence, self._rule, row.position + 1)
        if len(self._pending[row.position]) < MAX_PENDING_LOOKUPS:
            self._pending[row.position][row.id] = _Lookup(evidence, matches)
        return _candidates(self._cache.ranker, evidence, copied=matches)

    def may_be_copying(self, tree: TokenTree) -> bool:
        """Return whether the last committed tokens have occurred before. This costs a fraction of a lookup."""
        self._update_tables()
        suffix = tree.tokens[-MIN_COPIED_TOKENS:]
        matches = self._index.find(suffix), self._cache.earlier.find(suffix)
        return any(match and match.matched == MIN_COPIED_TOKENS for match in matches)

    def repeats_earlier_text(self, tree: TokenTree) -> bool:
        """Return whether the last committed tokens follow an earlier text of the caller, which the present one lacks."""
        suffix = tree.tokens[-MAX_MATCH_TOKENS:]
        earlier = self._cache.earlier.find(suffix)
        if earlier is None or earlier.matched < MAX_MATCH_TOKENS:
            return False
        self._update_tables()
        present = self._index.find(suffix)
        return present is None or present.matched < MAX_MATCH_TOKENS

    def _matches(self, tree: TokenTree, row: TreeToken) -> dict[TokenId, NgramMatch]:
        """Return the tokens to copy after `row`, with their longest matches. The one that `row` was copied from wins ties."""
        suffix = tree.last_tokens(row.id, MAX_MATCH_TOKENS)
        found = [*self._index.matches(suffix), self._cache.earlier.find(suffix)]
        above = self._pending.get(row.position - 1, {}).get(row.parent)
        if above is not None and row.token in above.matches:
            found.insert(0, above.matches[row.token].extended())
        matches: dict[TokenId, NgramMatch] = {}
        longest = 0
        for match in sorted(filter(None, found), key=lambda match: -match.matched):
            # Of equally long matches only the first counts, or an edited text would have two certain continuations.
            if match.matched != longest and (token := match.next) is not None:
                matches.setdefault(token, match)
                longest = match.matched
        return matches


def _cached_evidence(successors: Successors, before: TokenId, last: TokenId) -> Evidence:
    """Return the features that the cached successors of two consecutive tokens provide."""
    evidence: Evidence = {OTHER: {"other": 1.0}}
    for table, entry in successors.after(before, last).items():
        evidence[OTHER][f"{table}_lacks"] = 1.0
        strength = f"{table}_strength"
        for token, log_prob in entry:
            features = evidence.setdefault(token, {})
            features[table], features[strength] = 1.0, exp(log_prob / 2)
    return evidence


def _add_noise(evidence: Evidence, rule: ChoiceRule, position: int) -> None:
    """Add the Gumbel noise with which the target will sample at `position`."""
    temperature = min(rule.params.temperature, MAX_TEMPERATURE)
    if not temperature:
        return
    assert rule.params.seed is not None, "whoever opens a session draws its seed"
    noise_of = noise(rule.params.seed, rule.choice_index, position)
    for token, features in evidence.items():
        if token == OTHER:
            features["temperature"] = temperature
        else:
            features["noise"] = temperature * noise_of(token)


def _candidates(ranker: Ranker, evidence: Evidence, copied: Container[TokenId] = ()) -> Candidates:
    if len(evidence) == 1:  # only OTHER
        return ()
    probabilities = ranker.probabilities(evidence)
    del probabilities[OTHER]
    best = sorted(probabilities.items(), key=lambda candidate: -candidate[1])[:MAX_CANDIDATES]
    return tuple(
        DraftedToken(token, probability, DraftKind.COPY if token in copied else DraftKind.CACHE)
        for token, probability in best
        if probability >= MIN_CANDIDATE_PROBABILITY
    )


class CacheGuesser:
    """A single-step drafter that only reads the cached successors."""

    def __init__(self, cache: DraftCache, rule: ChoiceRule) -> None:
        self._cache = cache
        self._rule = rule

    def guess(self, contexts: Contexts, count: int) -> tuple[Candidates, ...]:
        guesses = []
        for tail in contexts.tails:
            before, last = (TokenId(0), *contexts.trunk[-2:], *tail)[-2:]
            evidence = _cached_evidence(self._cache.successors, before, last)
            _add_noise(evidence, self._rule, len(contexts.trunk) + len(tail))
            guesses.append(_candidates(self._cache.ranker, evidence)[:count])
        return tuple(guesses)

    def close(self) -> None:
        pass


class DraftCacheMerger(LookupMerger):
    """Merges the cached successors into a drafter's proposals. It runs in the client, so they never reach a drafter node."""

    def __init__(self, cache: DraftCache, rule: ChoiceRule) -> None:
        super().__init__(CacheGuesser(cache, rule))
