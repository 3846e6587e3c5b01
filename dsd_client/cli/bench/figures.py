"""Sums up the timed completions of one mode."""

import statistics
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from dsd_client.cli.bench.modes import Mode
from dsd_client.processing.results import Result, Stats
from dsd_core.speculation.events import FinishReason


class AnswerTotals(NamedTuple):
    """The quantities of one or more completions that add up. `seconds` and `timed_tokens` exclude the first commit."""

    seconds: float
    timed_tokens: float
    new_tokens: float
    accepted: float
    rejections: float

    @classmethod
    def of(cls, answers: Sequence["TimedAnswer"]) -> "AnswerTotals":
        rows = [(one.seconds, one.tokens, one.stats.new_tokens, one.stats.accepted, one.stats.rejections) for one in answers]
        return cls(*map(sum, zip(*rows, strict=True)))

    @property
    def tpot(self) -> float:
        """The time per output token, in seconds."""
        return self.seconds / self.timed_tokens


@dataclass(frozen=True, slots=True)
class TimedAnswer:
    """One timed completion. `seconds` and `tokens` are counted from the first commit, so they exclude prefill."""

    seconds: float
    tokens: int
    token_ids: tuple[int, ...]
    stats: Stats
    text: str = ""
    is_empty: bool = False
    is_correct: bool | None = None
    """Whether the answer is correct, or None if the question has no grader."""


def is_empty(result: Result) -> bool:
    """Return whether a completion ended before it had any text."""
    return not result.text.strip() and result.finish_reason is not FinishReason.LENGTH


@dataclass(frozen=True, slots=True)
class Figure:
    """The statistics of one mode. TPOT (`ms_per_token`) is that of all runs together; the extremes are repeats."""

    mode: str
    ms_per_token: float
    slowest_ms_per_token: float
    fastest_ms_per_token: float
    first_token_ms: float
    acceptance: float
    """The acceptance rate of all completions together, as in `Stats.acceptance`."""
    accepted_per_token: float
    rejections_per_token: float
    wasted_per_token: float
    """The number of tree tokens sent to the target but not committed, per committed token."""
    tokens: int
    same_text: bool
    """Whether the output tokens equal those of the first mode, up to the shorter length."""
    lookahead: int | None = None
    """The draft length k that blocking speculation ran with."""
    exact: str = ""
    """The name of the exact mode that this mode relaxes, or ""."""
    latency_factor: float = 0.0
    relaxed_per_token: float = 0.0
    nats_per_token: float = 0.0
    """The drift from accepting drafts that the target did not choose, in nats per output token."""
    relaxed_note: str = ""
    """Why no token was relaxed in a mode that asks for it, or ""."""
    largest_nats: float = 0.0
    """The largest drift of a single relaxed token, in nats."""
    traversals_per_token: float = 0.0
    """The number of frames sent per output token, excluding each completion's first token."""
    network_ms_per_token: float = 0.0
    """Frame round-trip time minus stage compute time, in ms per token. Overlapping frames are each counted in full."""

    drafts: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    """The tokens per frame and the first-choice hit rate of each draft source."""

    schedule: str = ""
    """The `Stats.schedule` of the most tokens, which was chosen for `schedule_reason`."""
    schedule_reason: str = ""
    schedules: tuple[str, ...] = ()
    """The `Stats.schedule` of all runs, each once, that of the most tokens first."""
    draft_step_ms: float = 0.0
    """The time of a draft model's step; 0 unless a streaming mode has measured it."""
    empty_answers: int = 0
    predicted_ms_per_token: float = 0.0
    """The TPOT that the policy predicted for all completions together; 0 if it made no prediction."""

    @property
    def name(self) -> str:
        return self.mode if self.lookahead is None else f"{self.mode}, k = {self.lookahead}"

    @property
    def schedule_names(self) -> str:
        return ", ".join(self.schedules) or "-"


def figure_of(mode: Mode, repeats: Sequence[Sequence[TimedAnswer]], texts: Sequence[tuple[int, ...]]) -> Figure:
    """Sum up a mode's completions, shape [repeats, prompts]. `texts` are the first mode's token ids for each prompt."""
    runs = [answer for answers in repeats for answer in answers]
    times = [ms_per_token(answers) for answers in repeats]
    stats = [answer.stats for answer in runs]
    tokens = sum(s.new_tokens for s in stats)
    per_token = max(1, tokens)
    after_the_first = max(1, tokens - len(stats))
    accepted, rejections = sum(s.accepted for s in stats), sum(s.rejections for s in stats)
    verified = sum(s.verified for s in stats)
    schedules = _schedules(stats)
    schedule, schedule_reason = schedules[0] if schedules else ("", "")
    return Figure(
        mode=mode.name,
        ms_per_token=ms_per_token(runs),
        slowest_ms_per_token=max(times),
        fastest_ms_per_token=min(times),
        first_token_ms=1e3 * statistics.median(s.seconds_to_first_token for s in stats),
        acceptance=accepted / verified if verified else 0.0,
        accepted_per_token=accepted / per_token,
        rejections_per_token=rejections / per_token,
        wasted_per_token=sum(s.wasted for s in stats) / per_token,
        tokens=tokens,
        same_text=all(_agree(answers, texts) for answers in repeats),
        lookahead=mode.options.get("lookahead"),
        exact=mode.exact,
        latency_factor=statistics.median(s.latency_factor for s in stats),
        relaxed_per_token=sum(s.relaxed for s in stats) / per_token,
        nats_per_token=sum(s.drift_nats for s in stats) / per_token,
        relaxed_note="" if any(s.relaxed for s in stats) else statistics.mode(s.relaxed_note for s in stats),
        largest_nats=max(s.drift_max_nats for s in stats),
        traversals_per_token=sum(s.frames for s in stats) / after_the_first,
        network_ms_per_token=1e3 * sum(s.network_seconds for s in stats) / after_the_first,
        drafts=_by_kind(stats),
        schedule=schedule,
        schedule_reason=schedule_reason,
        schedules=tuple(dict.fromkeys(name for name, _ in schedules)),
        draft_step_ms=1e3 * statistics.median(s.policy.get("draft_seconds", 0.0) for s in stats),
        empty_answers=sum(answer.is_empty for answer in runs),
        predicted_ms_per_token=_predicted_ms_per_token(runs),
    )


def _schedules(stats: Sequence[Stats]) -> list[tuple[str, str]]:
    """Return the schedules that ran, each with its reason, that of the most tokens first."""
    tokens = Counter[tuple[str, str]]()
    for one in stats:
        if one.schedule:
            tokens[one.schedule, one.schedule_reason] += one.new_tokens
    return [choice for choice, _ in tokens.most_common()]


def _predicted_ms_per_token(answers: Sequence[TimedAnswer]) -> float:
    """Return the predicted TPOT in ms, with the weights of `ms_per_token`."""
    predicted = [answer for answer in answers if answer.stats.predicted_tokens_per_second]
    seconds = sum(answer.tokens / answer.stats.predicted_tokens_per_second for answer in predicted)
    return 1e3 * seconds / max(1, sum(answer.tokens for answer in predicted))


def _by_kind(stats: Sequence[Stats]) -> dict[str, dict[str, float]]:
    """Aggregate the tokens per frame and the first-choice hit rate of each draft source over all completions."""
    kinds = dict.fromkeys(kind for one in stats for kind in one.drafts)
    return {kind: _of_kind(kind, stats) for kind in kinds}


def _of_kind(kind: str, stats: Sequence[Stats]) -> dict[str, float]:
    known = [(one.frames, one.drafts[kind]) for one in stats if kind in one.drafts]
    tokens = sum(frames * source["tokens_per_frame"] for frames, source in known)
    judged = sum(source["judged"] for _, source in known)
    right = sum(source["judged"] * source["right"] for _, source in known)
    return {"tokens_per_frame": tokens / max(1, sum(one.frames for one in stats)), "right": right / max(1, judged)}


def ms_per_token(answers: Sequence[TimedAnswer]) -> float:
    """Return the TPOT of all completions together in ms, so that long ones weigh more than short ones."""
    return 1e3 * sum(answer.seconds for answer in answers) / max(1, sum(answer.tokens for answer in answers))


def _agree(answers: Sequence[TimedAnswer], texts: Sequence[tuple[int, ...]]) -> bool:
    pairs = [(answer.token_ids, text) for answer, text in zip(answers, texts, strict=True)]
    return all(one[: len(other)] == other[: len(one)] for one, other in pairs)
