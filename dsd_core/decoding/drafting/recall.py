"""Drafts for any model, without a drafter: what its target thought could follow, and what was read before.

    verdicts  --their best tokens-->  successors  --+
                                                    +--> candidates after a node, at once
    texts of the caller, this one too  --copied-----+

All of it is at hand: a session has such drafts without asking anybody, so they leave with the token that they follow.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import exp, log

from dsd_core.decoding.choice.coupling import noise
from dsd_core.decoding.choice.target import ChoiceRule
from dsd_core.decoding.drafting.belief import HitRate, HitRates
from dsd_core.decoding.drafting.contexts import MAX_CANDIDATES, Candidates, Contexts, Proposal
from dsd_core.decoding.drafting.earlier_texts import EarlierTexts
from dsd_core.decoding.drafting.read_text import LONGEST, Place, ReadText
from dsd_core.decoding.drafting.successors import WIDTH, Successor, Successors
from dsd_core.decoding.events import DraftedToken, DraftKind
from dsd_core.decoding.frames import Verdict
from dsd_core.decoding.ids import NodeId, TokenId
from dsd_core.decoding.tree import TokenTree, TreeNode

RAREST = 0.005
"""The least chance of a candidate that is worth its place in a tree."""
MOST_BETS = 4096
"""The most copied tokens of a session that wait to be judged."""
_PRIORS = {2: 0.3, 3: 0.4, 4: 0.5, 6: 0.6, 9: 0.8, 15: 0.9, LONGEST: 0.95}
"""The chance of a copied token before any was judged, by how many before it are alike at most."""

Kind = tuple[int, str]
"""Of a copied token: how many before it are alike at most, and what the successors say of it."""


@dataclass(slots=True)
class Memory:
    """One caller's, of one model: what it was answered tells nobody else anything."""

    successors: Successors = field(default_factory=Successors)
    earlier: EarlierTexts = field(default_factory=EarlierTexts)
    rates: dict[Kind, HitRate] = field(default_factory=dict)
    """How often copied tokens were right, by their kind."""

    def chances(self, before: TokenId, last: TokenId) -> dict[TokenId, float]:
        """Of what may follow these two, at temperature 1."""
        return {token: exp(log_prob) for token, log_prob in self.successors.after(before, last)}


@dataclass(frozen=True, slots=True)
class _Bet:
    """That a text goes on after a node as it does at `place`."""

    place: Place
    kind: Kind


class Recall:
    """One session's drafts. It learns from what the session hears, and what it learns is the caller's."""

    def __init__(self, memory: Memory, rule: ChoiceRule, positions: int) -> None:
        """The session may have so many."""
        self._memory = memory
        self._rule = rule
        self._text = ReadText(max(6, positions.bit_length()))
        self._bets: dict[NodeId, _Bet] = {}

    # -- what happened -------------------------------------------------------------------------------------------------

    def read(self, tokens: Sequence[TokenId], known: int) -> None:
        """The text is this now; of what was read only the first `known` tokens are part of it."""
        self._text.rewind(known)
        self._text.read(tokens[known:])
        self._bets.clear()

    def learn(self, tree: TokenTree, node: TreeNode, verdict: Verdict) -> None:
        """What the target thinks after a node. A stage that says nothing of its best tokens teaches nothing, and
        where few may be chosen nothing is heard of the rest."""
        params = self._rule.params
        tells_of_others = params.temperature == 0 or not 0 < params.top_k < WIDTH
        if verdict.top and tells_of_others:
            self._memory.successors.learn(tree[node.parent].token, node.token, self._as_at_temperature_one(verdict))

    def decide(self, tip: TreeNode, token: TokenId) -> None:
        """`token` was committed after `tip`."""
        bet = self._bets.pop(tip.id, None)
        if bet is not None:
            self._rate(bet.kind).judge(bet.place.next == token)
        self._text.read((token,))

    def end(self, tokens: Sequence[TokenId]) -> None:
        """The answer is complete: the next text may repeat it."""
        self._memory.earlier.add(tokens)

    def _as_at_temperature_one(self, verdict: Verdict) -> list[Successor]:
        """Best first, without the noise. Together they keep the share that they had."""
        temperature = self._rule.params.temperature
        if not temperature:
            return [(best.token, best.log_prob) for best in verdict.top]
        weights = [exp(temperature * best.log_prob) for best in verdict.top]
        share = sum(exp(best.log_prob) for best in verdict.top) / sum(weights)
        shares = [(best.token, log(max(share * weight, 1e-9))) for best, weight in zip(verdict.top, weights, strict=True)]
        return sorted(shares, key=lambda successor: -successor[1])

    # -- drafts --------------------------------------------------------------------------------------------------------

    def after(self, tree: TokenTree, node: TreeNode) -> Candidates:
        """What may follow a node, which is the tip or hangs below it, best first."""
        chances = self._memory.chances(tree[node.parent].token, node.token)
        copied, place = None, self._place(tree, node)
        if place is not None and (copied := place.next) is not None:
            self._copy(node.id, place, copied, chances)
        return _candidates(chances, self._rule, node.position + 1, copied)

    def _place(self, tree: TokenTree, node: TreeNode) -> Place | None:
        """Where a text stands that goes on like this one: where the node was copied from, else the latest that is alike."""
        above = self._bets.get(node.parent)
        if above is not None and above.place.next == node.token:
            return above.place.beyond()
        end = tree.last_tokens(node.id, LONGEST)
        places = (self._text.find(end), self._memory.earlier.find(end))
        return max(filter(None, places), key=lambda place: place.matched, default=None)

    def _copy(self, node: NodeId, place: Place, copied: TokenId, chances: dict[TokenId, float]) -> None:
        """Let the copied token have the chance that its kind has earned, and the others what is left."""
        best = max(chances, key=chances.__getitem__, default=None)
        expected = "unknown" if best is None else "best" if best == copied else "other" if copied in chances else "new"
        bet = self._bets[node] = _Bet(place, (min(length for length in _PRIORS if length >= place.matched), expected))
        if len(self._bets) > MOST_BETS:
            del self._bets[next(iter(self._bets))]
        chance = self._rate(bet.kind).value
        before = min(chances.pop(copied, 0.0), 0.999)
        for token in chances:
            chances[token] *= (1 - chance) / (1 - before)
        chances[copied] = chance

    def _rate(self, kind: Kind) -> HitRate:
        return self._memory.rates.setdefault(kind, HitRate(_PRIORS[kind[0]]))


def likely_after(memory: Memory, rule: ChoiceRule, before: TokenId, last: TokenId, *, position: int) -> Candidates:
    """What the target may choose at `position`, behind these two tokens, best first."""
    return _candidates(memory.chances(before, last), rule, position)


def _candidates(chances: dict[TokenId, float], rule: ChoiceRule, position: int, copied: TokenId | None = None) -> Candidates:
    if rule.params.temperature:
        chances = _with_noise(chances, rule, position)
    best = sorted(chances.items(), key=lambda chance: -chance[1])[:MAX_CANDIDATES]
    return tuple(
        DraftedToken(token, min(chance, 1.0), DraftKind.COPY if token == copied else DraftKind.MEMORY)
        for token, chance in best
        if chance >= RAREST
    )


def _with_noise(chances: dict[TokenId, float], rule: ChoiceRule, position: int) -> dict[TokenId, float]:
    """The chances of a position whose noise is known (drafting/belief.py): what is left to others is taken to have met
    neither luck nor misfortune."""
    assert rule.params.seed is not None, "whoever opens a session draws its seed"
    lucky = noise(rule.params.seed, rule.choice_index, position)
    weights = {token: chance * exp(rule.params.temperature * lucky(token)) for token, chance in chances.items()}
    total = sum(weights.values()) + max(0.0, 1 - sum(chances.values()))
    return {token: weight / total for token, weight in weights.items()}


class Beside:
    """Adds to proposals the first thought that is not among them, where its record places it: how often such thoughts were
    right that the drafter did not have. Where it had none at all they stand for themselves."""

    def __init__(self, memory: Memory, rule: ChoiceRule) -> None:
        self._memory = memory
        self._rule = rule
        self._rates = HitRates(prior=0.05)

    def added(self, contexts: Contexts, proposals: tuple[Proposal, ...], candidates: int) -> tuple[Proposal, ...]:
        """For each context up to so many runs, best first. The first stays first: others of one token cannot replace a run."""
        self._rates.follow(contexts.trunk)
        pairs = zip(contexts.tails, proposals, strict=True)
        return tuple(self._added(contexts, tail, proposal, candidates) for tail, proposal in pairs)

    def _added(self, contexts: Contexts, tail: tuple[TokenId, ...], proposal: Proposal, candidates: int) -> Proposal:
        before, last = (TokenId(0), *contexts.trunk[-2:], *tail)[-2:]
        thoughts = likely_after(self._memory, self._rule, before, last, position=len(contexts.trunk) + len(tail))
        if not proposal:
            return tuple((thought,) for thought in thoughts[:candidates])
        known = {run[0].token for run in proposal}
        new = next((thought for thought in thoughts if thought.token not in known), None)
        if new is None:
            return proposal
        self._rates.guessed("new", tail, new.token)
        second = DraftedToken(new.token, self._rates.of("new"), DraftKind.MEMORY)
        others = sorted((*proposal[1:], (second,)), key=lambda run: -run[0].confidence)
        return (proposal[0], *others)[:candidates]
