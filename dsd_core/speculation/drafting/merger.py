"""Merges a lookup's candidates into a draft model's (several drafters, m > 2 in Algorithm 1 of arXiv 2405.14105)."""

from dataclasses import replace

from dsd_core.speculation.drafting.belief import HitRates
from dsd_core.speculation.drafting.contexts import MAX_CANDIDATES, Candidates, Contexts, Guesser, Proposal
from dsd_core.speculation.ids import TokenId

ADDITION_PRIOR = 0.05
"""The assumed hit rate of a lookup's token that the draft model did not propose."""
CONFIDENCE_BINS = 4
"""The number of ranges of the lookup's own confidence for which hit rates are kept apart."""


class LookupMerger:
    """Adds the best candidate of `lookup` that a drafter lacks, ranked by the hit rate of such additions.

    The addition drops out where the lookup always misses, and ranks first where text is being copied.
    """

    def __init__(self, lookup: Guesser) -> None:
        self._lookup = lookup
        self._rates = HitRates(prior=ADDITION_PRIOR)

    def added(self, contexts: Contexts, proposals: tuple[Proposal, ...], candidates: int) -> tuple[Proposal, ...]:
        """Return up to `candidates` merged branches per context. A first branch of several tokens stays first.

        Where the drafter proposes nothing, the lookup's candidates are used as they are.
        """
        self._rates.follow(contexts.trunk)
        per_context = zip(contexts.tails, proposals, self._lookup.guess(contexts, MAX_CANDIDATES), strict=True)
        return tuple(self._merge(tail, proposal, found)[:candidates] for tail, proposal, found in per_context)

    def _merge(self, tail: tuple[TokenId, ...], proposal: Proposal, found: Candidates) -> Proposal:
        if not proposal:
            return tuple((draft,) for draft in found)
        proposed = {branch[0].token for branch in proposal}
        missing = next((draft for draft in found if draft.token not in proposed), None)
        if missing is None:
            return proposal
        confidence_bin = min(int(missing.confidence * CONFIDENCE_BINS), CONFIDENCE_BINS - 1)
        self._rates.guessed(confidence_bin, tail, missing.token)
        addition = replace(missing, confidence=self._rates.of(confidence_bin))
        fixed = 1 if len(proposal[0]) > 1 else 0
        ranked = sorted((*proposal[fixed:], (addition,)), key=lambda branch: -branch[0].confidence)
        return (*proposal[:fixed], *ranked)
