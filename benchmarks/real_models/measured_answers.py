"""Sampled answers that measure their own KL divergence and replayed time, and the figures that are printed for them."""

from collections.abc import Sequence
from functools import cache
from statistics import fmean

import numpy as np

from benchmarks.real_models.divergence import relaxed_divergence
from benchmarks.real_models.intervals import ratio_of_means, ratio_of_rates
from benchmarks.real_models.model_files import Pair
from benchmarks.real_models.prompts import Prompt
from benchmarks.real_models.quality_answers import SAMPLED_TEMPERATURE, Answer
from benchmarks.real_models.quality_batch import Prefix
from benchmarks.real_models.recorded_drafters import Drafter, TranslatedDrafter
from benchmarks.real_models.recording import Position
from benchmarks.real_models.replay import replayed_seconds
from dsd_client.processing.target_model import TargetModel
from dsd_core.speculation.acceptance.acceptance import Adaptive
from dsd_core.speculation.acceptance.zones import Zones
from dsd_core.speculation.drafting.contexts import Candidates
from dsd_core.speculation.drafting.shortlist import Shortlist
from dsd_core.speculation.frames import Verdict
from dsd_core.speculation.ids import TokenId

DIVERGENCE_STRIDE = 8
"""The KL divergence is estimated at one position in so many."""
RARE_LOG_PROB = float(np.log(0.01))
INTERVAL = "{:.3f} ({:.3f} to {:.3f})"

Pairs = Sequence[tuple["MeasuredAnswer", "MeasuredAnswer"]]
"""Each prompt's exact answer, and its answer at one tolerance."""


class MeasuredAnswer(Answer):
    """An answer that also measures how far its rule moves the target's distribution. Tolerance 0 is exact."""

    def __init__(
        self,
        prompt: Prompt,
        rule: Adaptive,
        pair: Pair,
        zones: Zones,
        target: TargetModel,
        max_tokens: int,
        drafter: Drafter | TranslatedDrafter,
    ) -> None:
        super().__init__(prompt, rule, SAMPLED_TEMPERATURE, pair, zones, target, max_tokens, drafter)
        self.tolerance = rule.most
        self.estimates_divergence = rule.most > 0
        self.kl_bound = 0.0
        self.choices: Prefix = ()
        """The target's own choice at each position of this text."""
        self.rare_substitutes = 0
        """The number of relaxed tokens that the target samples less than once in a hundred times."""
        self.sampled: dict[Prefix, Position] = {}
        """The target's output after each prefix at which the KL divergence was estimated."""
        self.divergences: list[float] = []

    def _append(self, target: Position, candidates: Candidates) -> None:
        if self.estimates_divergence and (len(self.tokens) + self.prompt.index) % DIVERGENCE_STRIDE == 0:
            drafter, chance = self._drafter.log_probs, np.random.default_rng([self.prompt.index, len(self.tokens)])
            self.divergences.append(relaxed_divergence(target, drafter, self.temperature, self.tolerance, self._commit, chance))
            self.sampled[self.tokens] = target
        super()._append(target, candidates)
        said, token = target.verdict, self.tokens[-1]
        self.choices += (said.choice,)
        self.kl_bound += self._rule.kl_bound(said, token)
        self.rare_substitutes += any(each.token == token and each.log_prob < RARE_LOG_PROB for each in said.top[1:])

    def _commit(self, said: Verdict, shortlist: Shortlist) -> TokenId:
        belief = self._drafter.sharpness.believe(shortlist, self.temperature)
        return self._accepted(said, belief.candidates(self._drafter.candidates))

    def seconds(self, mode: str) -> float:
        """Return the replayed time of this answer."""
        return _replayed_once(self.completion, tuple(self.drafts), mode)

    def seconds_if_exact(self, mode: str) -> float:
        """Return the replayed time of the same positions, had each relaxed draft been rejected for the target's choice."""
        return _replayed_once(self.choices, tuple(self.drafts), mode)


_replayed_once = cache(replayed_seconds)


def print_text(title: str, pairs: Pairs) -> None:
    answers = [each for _, each in pairs]
    lengths, exact_lengths = ([len(each.completion) for each in side] for side in (answers, [exact for exact, _ in pairs]))
    firsts = [(drafts[:1], token) for each in answers for drafts, token in zip(each.drafts, each.completion, strict=True)]
    relaxed = sum(each.relaxed for each in answers)
    print(
        f"{title}: {len(answers)} answers of {fmean(lengths):.0f} tokens,",
        f"{INTERVAL.format(*ratio_of_means(lengths, exact_lengths))} times the exact length;",
        f"{relaxed / sum(lengths):.1%} relaxed;",
        f"{sum(draft.token == token for first, token in firsts for draft in first) / sum(lengths):.1%} of first drafts kept;",
        f"{sum(not each.has_ended for each in answers)} cut off",
    )
    if any(each.divergences for each in answers):
        print(
            f"  {divergence_text([each.divergences for each in answers])};",
            f"the reported bound is {sum(each.kl_bound for each in answers) / sum(lengths):.3f};",
            f"{sum(each.rare_substitutes for each in answers)} of {relaxed} relaxed tokens have a probability below 1 %",
        )


def divergence_text(per_answer: Sequence[Sequence[float]]) -> str:
    """Return the mean of the positions' KL divergences with its interval. There must be at least one position."""
    measured = [each for each in per_answer if each]
    interval = ratio_of_means(list(map(sum, measured)), list(map(len, measured)))
    return "KL per token {:.4f} ({:.4f} to {:.4f}) nats".format(*interval)


def print_speeds(pairs: Pairs, mode: str) -> None:
    exact_lengths, lengths = ([len(each.completion) for each in side] for side in zip(*pairs, strict=True))
    exact, seconds = ([each.seconds(mode) for each in side] for side in zip(*pairs, strict=True))
    same_text = ratio_of_means([each.seconds_if_exact(mode) for _, each in pairs], seconds)
    per_token = ratio_of_rates([*zip(lengths, seconds, strict=True)], [*zip(exact_lengths, exact, strict=True)])
    print(
        f"  {mode}: {fmean(seconds):.2f} s an answer, {1000 * sum(seconds) / sum(lengths):.1f} ms a token;",
        f"{INTERVAL.format(*same_text)} times the exact speed on the same text;",
        f"against the exact answers {INTERVAL.format(*per_token)} per token,",
        f"{INTERVAL.format(*ratio_of_means(exact, seconds))} per answer",
        flush=True,
    )
