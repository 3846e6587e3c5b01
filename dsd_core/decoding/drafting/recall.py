"""Drafting without a draft model, from the draft cache and prompt lookup.

Candidates come from the top tokens of earlier verdicts, and from n-gram matches in the caller's current and earlier texts.
Both lookups are synchronous, so drafts are sent in the same frame as the token that they follow.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import exp, log

from dsd_core.decoding.choice.coupling import noise
from dsd_core.decoding.choice.target import ChoiceRule
from dsd_core.decoding.drafting.belief import HitRate, HitRates
from dsd_core.decoding.drafting.contexts import MAX_CANDIDATES, Candidates, Contexts, Proposal
from dsd_core.decoding.drafting.earlier_texts import EarlierTexts
from dsd_core.decoding.drafting.read_text import MAX_MATCH_TOKENS, LookupIndex, NgramMatch
from dsd_core.decoding.drafting.successors import WIDTH, Successor, Successors
from dsd_core.decoding.events import DraftedToken, DraftKind
from dsd_core.decoding.frames import Verdict
from dsd_core.decoding.ids import TokenId, TreeTokenId
from dsd_core.decoding.tree import TokenTree, TreeToken

MIN_CANDIDATE_PROBABILITY = 0.005
"""The minimum probability at which a candidate is added to the tree."""
MAX_PENDING_LOOKUPS = 4096
"""The maximum number of prompt lookup drafts per session that are tracked until verification."""
_PRIORS = {2: 0.3, 3: 0.4, 4: 0.5, 6: 0.6, 9: 0.8, 15: 0.9, MAX_MATCH_TOKENS: 0.95}
"""The prior acceptance probability of a prompt lookup draft, keyed by the upper bound of its match length."""

Kind = tuple[int, str]
"""The class of a prompt lookup draft: its match length bucket, and how it ranks among the cached successors."""


@dataclass(slots=True)
class DraftCache:
    """The draft cache of one caller for one model. Callers do not share it, so it cannot leak their completions."""

    successors: Successors = field(default_factory=Successors)
    earlier: EarlierTexts = field(default_factory=EarlierTexts)
    rates: dict[Kind, HitRate] = field(default_factory=dict)
    """The hit rates of prompt lookup drafts, by class."""

    def chances(self, before: TokenId, last: TokenId) -> dict[TokenId, float]:
        """Return the probabilities, at temperature 1, of the cached successors of two consecutive tokens."""
        return {token: exp(log_prob) for token, log_prob in self.successors.after(before, last)}


@dataclass(frozen=True, slots=True)
class _PendingLookup:
    """A pending prompt lookup draft: the prediction that the text continues as it does at `place`."""

    place: NgramMatch
    kind: Kind


class Recall:
    """Drafts for one session from the caller's draft cache, and updates that cache from the session's verdicts."""

    def __init__(self, memory: DraftCache, rule: ChoiceRule, positions: int) -> None:
        """Create the drafter for a session with a context length of `positions` tokens."""
        self._memory = memory
        self._rule = rule
        self._text = LookupIndex(max(6, positions.bit_length()))
        self._pending: dict[TreeTokenId, _PendingLookup] = {}

    # -- what happened -------------------------------------------------------------------------------------------------

    def read(self, tokens: Sequence[TokenId], known: int) -> None:
        """Index a new prompt, whose first `known` tokens are already indexed."""
        self._text.rewind(known)
        self._text.read(tokens[known:])
        self._pending.clear()

    def learn(self, tree: TokenTree, node: TreeToken, verdict: Verdict) -> None:
        """Cache a verdict's top tokens as the successors of `node`, unless it has none or a small top-k has truncated them."""
        params = self._rule.params
        tells_of_others = params.temperature == 0 or not 0 < params.top_k < WIDTH
        if verdict.top and tells_of_others:
            self._memory.successors.learn(tree[node.parent].token, node.token, self._as_at_temperature_one(verdict))

    def decide(self, tip: TreeToken, token: TokenId) -> None:
        """Record that `token` was committed after `tip`, and score the lookup draft for that position."""
        lookup = self._pending.pop(tip.id, None)
        if lookup is not None:
            self._rate(lookup.kind).judge(lookup.place.next == token)
        self._text.read((token,))

    def end(self, tokens: Sequence[TokenId]) -> None:
        """Add the finished prompt and completion to the caller's history, for later prompt lookups."""
        self._memory.earlier.add(tokens)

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

    def after(self, tree: TokenTree, node: TreeToken) -> Candidates:
        """Return the candidates after `node`, which is the tip or one of its descendants, best first."""
        chances = self._memory.chances(tree[node.parent].token, node.token)
        copied, place = None, self._place(tree, node)
        if place is not None and (copied := place.next) is not None:
            self._copy(node.id, place, copied, chances)
        return _candidates(chances, self._rule, node.position + 1, copied)

    def _place(self, tree: TokenTree, node: TreeToken) -> NgramMatch | None:
        """Return the match to copy from after `node`: the one that it was itself copied from, or else the longest."""
        above = self._pending.get(node.parent)
        if above is not None and above.place.next == node.token:
            return above.place.beyond()
        end = tree.last_tokens(node.id, MAX_MATCH_TOKENS)
        places = (self._text.find(end), self._memory.earlier.find(end))
        return max(filter(None, places), key=lambda place: place.matched, default=None)

    def _copy(self, node: TreeTokenId, place: NgramMatch, copied: TokenId, chances: dict[TokenId, float]) -> None:
        """Set the copied token's probability to the hit rate of its class, and rescale the other candidates."""
        best = max(chances, key=chances.__getitem__, default=None)
        expected = "unknown" if best is None else "best" if best == copied else "other" if copied in chances else "new"
        bucket = min(length for length in _PRIORS if length >= place.matched)
        lookup = self._pending[node] = _PendingLookup(place, (bucket, expected))
        if len(self._pending) > MAX_PENDING_LOOKUPS:
            del self._pending[next(iter(self._pending))]
        chance = self._rate(lookup.kind).value
        before = min(chances.pop(copied, 0.0), 0.999)
        for token in chances:
            chances[token] *= (1 - chance) / (1 - before)
        chances[copied] = chance

    def _rate(self, kind: Kind) -> HitRate:
        return self._memory.rates.setdefault(kind, HitRate(_PRIORS[kind[0]]))


def likely_after(memory: DraftCache, rule: ChoiceRule, before: TokenId, last: TokenId, *, position: int) -> Candidates:
    """Return the draft cache's candidates for `position`, which follows the tokens `before` and `last`, best first."""
    return _candidates(memory.chances(before, last), rule, position)


def _candidates(chances: dict[TokenId, float], rule: ChoiceRule, position: int, copied: TokenId | None = None) -> Candidates:
    if rule.params.temperature:
        chances = _with_noise(chances, rule, position)
    best = sorted(chances.items(), key=lambda chance: -chance[1])[:MAX_CANDIDATES]
    return tuple(
        DraftedToken(token, min(chance, 1.0), DraftKind.COPY if token == copied else DraftKind.MEMORY)
        for token, chance in best
        if chance >= MIN_CANDIDATE_PROBABILITY
    )


def _with_noise(chances: dict[TokenId, float], rule: ChoiceRule, position: int) -> dict[TokenId, float]:
    """Reweight candidate probabilities by the position's known Gumbel noise. All other tokens are assumed to have zero
    noise."""
    assert rule.params.seed is not None, "whoever opens a session draws its seed"
    noise_of = noise(rule.params.seed, rule.choice_index, position)
    weights = {token: chance * exp(rule.params.temperature * noise_of(token)) for token, chance in chances.items()}
    total = sum(weights.values()) + max(0.0, 1 - sum(chances.values()))
    return {token: weight / total for token, weight in weights.items()}


class DraftCacheMerger:
    """Adds the draft cache's best missing candidate to a drafter's proposals, ranked by the hit rate of such additions.

    Where the drafter proposes nothing, the cache's candidates are used as they are.
    """

    def __init__(self, memory: DraftCache, rule: ChoiceRule) -> None:
        self._memory = memory
        self._rule = rule
        self._rates = HitRates(prior=0.05)

    def added(self, contexts: Contexts, proposals: tuple[Proposal, ...], candidates: int) -> tuple[Proposal, ...]:
        """Return up to `candidates` merged branches per context. The drafter's first branch, the only long one, stays first."""
        self._rates.follow(contexts.trunk)
        pairs = zip(contexts.tails, proposals, strict=True)
        return tuple(self._added(contexts, tail, proposal, candidates) for tail, proposal in pairs)

    def _added(self, contexts: Contexts, tail: tuple[TokenId, ...], proposal: Proposal, candidates: int) -> Proposal:
        before, last = (TokenId(0), *contexts.trunk[-2:], *tail)[-2:]
        cached = likely_after(self._memory, self._rule, before, last, position=len(contexts.trunk) + len(tail))
        if not proposal:
            return tuple((draft,) for draft in cached[:candidates])
        known = {run[0].token for run in proposal}
        new = next((draft for draft in cached if draft.token not in known), None)
        if new is None:
            return proposal
        self._rates.guessed("new", tail, new.token)
        second = DraftedToken(new.token, self._rates.of("new"), DraftKind.MEMORY)
        others = sorted((*proposal[1:], (second,)), key=lambda run: -run[0].confidence)
        return (proposal[0], *others)[:candidates]
