"""Calibrates draft confidences against the target's choices, since a drafter may estimate them badly or lie."""

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from math import log

from dsd_core.speculation.drafting.belief import HitRate
from dsd_core.speculation.events import DraftKind
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.tree import TreeToken

MIN_CONFIDENCE, MAX_CONFIDENCE = 1e-12, 0.99
"""The bounds of a draft's probability. It needs a logarithm, and certainty would leave nothing for its siblings."""
PRIOR_ACCEPTANCE, PRIOR_WEIGHT = 0.7, 3.0
"""A typical acceptance rate, and the drafts that a prior counts as: so few that a short request exposes a useless source."""
WINDOW = 256
"""The effective number of recent drafts in a rate, about one completion."""
STALE_WEIGHT = 3.0
"""The drafts that the acceptance rate counts as after a change of subject."""
HARDER_TEXT, CHANGE_NATS = 0.6, 8.0
"""The subject has changed once this share of the rate explains the latest drafts better by so much (a CUSUM test). After code,
that takes three or four rejections."""


class Reliability:
    """The ratio of accepted candidates to the number that their confidences predicted, for each source and rank."""

    def __init__(self) -> None:
        self._ratios = defaultdict[tuple[DraftKind, int], HitRate](partial(HitRate, 1.0, PRIOR_WEIGHT, WINDOW))
        self.first_candidates = HitRate(PRIOR_ACCEPTANCE, PRIOR_WEIGHT, WINDOW)
        """The acceptance rate, without the drafts that spared the drafter a step."""
        self._doubt = 0.0

    def change_subject(self) -> None:
        """Let the next few drafts decide how often first candidates are right. Code says little about chat."""
        for rate in (self.first_candidates, *(ratio for (_, rank), ratio in self._ratios.items() if rank == 0)):
            rate.forget(STALE_WEIGHT)
        self._doubt = 0.0

    def doubt(self) -> None:
        """Forget the rates that are below their priors."""
        for rate in (self.first_candidates, *self._ratios.values()):
            if rate.value < rate.prior:
                rate.forget(0.0)

    def trust(self, kind: DraftKind, rank: int) -> float:
        return self._ratios[kind, rank].value

    def belief(self, draft: TreeToken) -> float:
        """Return the probability that the target chooses this candidate, given that it chose its ancestors."""
        return min(max(draft.confidence * self.trust(draft.kind, draft.rank), MIN_CONFIDENCE), MAX_CONFIDENCE)

    def judge(self, candidates: Sequence[TreeToken], choice: TokenId) -> None:
        """Record the target's choice at a position for which `candidates` were drafted."""
        for draft in candidates:
            self._ratios[draft.kind, draft.rank].judge(draft.token == choice, draft.confidence)
            if draft.rank == 0 and not draft.is_sure:
                self._judge_first(is_right=draft.token == choice)

    def _judge_first(self, *, is_right: bool) -> None:
        rate = min(self.first_candidates.value, MAX_CONFIDENCE)
        self._doubt = max(0.0, self._doubt + log(HARDER_TEXT if is_right else (1 - HARDER_TEXT * rate) / (1 - rate)))
        if self._doubt > CHANGE_NATS:
            self.change_subject()
        self.first_candidates.judge(is_right)
