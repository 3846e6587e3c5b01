"""Calibrates draft confidences against the target's choices, since a drafter may estimate them badly or lie."""

from bisect import bisect
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

from dsd_core.decoding.drafting.belief import HitRate
from dsd_core.decoding.ids import TokenId
from dsd_core.decoding.tree import TreeToken

EDGES = (0.01, 0.03, 0.1, 0.2, 0.35, 0.5, 0.65, 0.8, 0.9, 0.97)
"""The edges of the calibration bins: closer where a small difference changes a branch's value."""
MAX_CONFIDENCE = 0.99
"""The maximum probability of a draft. Certainty would leave nothing for its siblings."""
MIN_TRUST = 1 / 3
"""The minimum of `of_frames`. With less, no draft might be sent that could raise it again."""

_Record = partial(HitRate, 1.0, weight=2.0, memory=256)


@dataclass(slots=True)
class Reliability:
    """For each rank and confidence bin, the ratio of accepted candidates to the number that the drafter predicted."""

    _candidates: dict[tuple[int, int], HitRate] = field(default_factory=lambda: defaultdict(_Record))
    _first_candidates: HitRate = field(default_factory=_Record)
    _frames: HitRate = field(default_factory=lambda: HitRate(0.5, weight=4.0, memory=256))
    """The ratio of accepted to predicted drafts per frame. It starts at 1/2: the likeliest lookups tend to be overrated."""
    _acceptance: HitRate = field(default_factory=lambda: HitRate(0.7, weight=3.0, memory=256))
    """The acceptance rate of first candidates. Its prior is weak, so that even a short request exposes a useless drafter."""

    @property
    def acceptance(self) -> float:
        """p: the share of positions at which the drafter's first candidate is right, below 1."""
        return min(self._acceptance.value, MAX_CONFIDENCE)

    @property
    def acceptance_deviation(self) -> float:
        """The standard deviation of the estimate of p."""
        return self._acceptance.deviation

    def belief(self, rank: int, confidence: float) -> float:
        """Return the probability that the target chooses this candidate, given that it chose its ancestors."""
        record = self._candidates.get((rank, bisect(EDGES, confidence)))
        return min(confidence * (record.value if record is not None else 1.0), MAX_CONFIDENCE)

    def of_first_candidates(self) -> float:
        """Return the ratio of accepted to predicted first candidates, at most 1."""
        return min(self._first_candidates.value, 1.0)

    def of_frames(self) -> float:
        """Return the ratio of accepted to predicted drafts per frame, at most 1."""
        return min(max(self._frames.value, MIN_TRUST), 1.0)

    def judge_frame(self, expected: float, came_true: int) -> None:
        self._frames.judge(came_true, expected)

    def judge(self, rank: int, confidence: float, *, right: bool) -> None:
        self._candidates[rank, bisect(EDGES, confidence)].judge(right, confidence)
        if rank == 0:
            self._first_candidates.judge(right, confidence)
            self._acceptance.judge(right)

    def on_judged(self, candidates: Sequence[TreeToken], choice: TokenId) -> None:
        """Record the target's choice at a position for which `candidates` were drafted."""
        for draft in candidates:
            self.judge(draft.rank, draft.confidence, right=draft.token == choice)
