"""Benchmarks speculation modes on the same swarm and prompts, interleaved so that all run under the same conditions."""

import secrets
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from dsd_client.cli.bench.figures import AnswerTotals, Figure, TimedAnswer, figure_of, is_empty, ms_per_token
from dsd_client.cli.bench.intervals import MIN_RUNS, Ratio, ratio_of_sums
from dsd_client.cli.bench.modes import BLOCKING, MODES, OFF, Mode
from dsd_client.cli.bench.questions import Prompt
from dsd_client.processing.output.output_parser import text_in
from dsd_client.processing.results import Result
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.conversation_options import FORCED_LOOKAHEAD, ConversationOptions
from dsd_client.swarm.plugins.checks import plugin_name
from dsd_core.errors import PromptTooLong
from dsd_core.speculation.sampling.sampling import SamplingParams

WARM_UP_TOKENS = 8
"""The length of the untimed completion that opens the connections and loads the drafter."""
LOOKAHEADS = (1, 2, 3, 4, 5, 6, 8, 10, 12, 16, 20, 24)
"""The draft lengths k, in tokens per round, that the sweep for blocking speculation tries."""
WORSE = 1.02
"""The multiple of the best TPOT above which a draft length counts as worse. Two worse ones in a row end the sweep."""
MAX_TUNING_PROMPTS = 8
"""The most prompts that the sweep takes. Each runs up to a dozen times, and is not graded."""
SAVED_STATS = (
    *("seed", "schedule", "schedule_reason", "drafter", "acceptance_mode", "latency_factor", "seconds_to_first_token"),
    *("prompt_tokens", "new_tokens", "accepted", "rejections", "frames", "relaxed", "drift_nats"),
)
"""The fields of `Stats` that are saved with each run. None of them names a peer."""

Prompts = Sequence[str | Sequence[int]]


@dataclass(frozen=True, slots=True)
class BenchPlan:
    """The workload of a comparison: prompts, modes, output lengths and repeats."""

    prompts: Prompts
    modes: Sequence[Mode] = MODES
    max_new_tokens: int = 128
    plain_tokens: int | None = None
    """The output length with speculation off, which is slowest and varies least. None means `max_new_tokens`."""
    repeats: int = 3
    lookahead: int | None = None
    """The draft length of blocking speculation. None tunes it on up to half of the prompts, and compares on the others."""
    stop: Sequence[str] = ()
    sampling: SamplingParams | None = None
    """The sampling parameters, by default the model's. All requests share one seed, so that their outputs are comparable."""

    def tokens(self, mode: Mode) -> int:
        return (self.plain_tokens or self.max_new_tokens) if mode.name == OFF.name else self.max_new_tokens


Answers = dict[str, list[list[TimedAnswer]]]
"""Timed completions, indexed by mode name, repeat and prompt."""


@dataclass(slots=True)
class Comparison:
    """The benchmark results of one swarm, by mode."""

    figures: dict[str, Figure] = field(default_factory=dict)
    sweep: dict[int, float] = field(default_factory=dict)
    """The TPOT of blocking speculation in ms for each draft length k, measured on the tuning prompts."""
    prompts: Prompts = ()
    """The prompts on which the modes were compared."""
    modes: Sequence[Mode] = ()
    answers: Answers = field(default_factory=dict)

    def fill(self, modes: Sequence[Mode], prompts: Prompts, answers: Answers) -> None:
        """Compute the figures from completions that all `modes` have finished."""
        texts = [answer.token_ids for answer in answers[modes[0].name][0]]
        self.prompts = prompts[: len(texts)]
        self.modes = modes
        self.answers = answers
        self.figures = {mode.name: figure_of(mode, answers[mode.name], texts) for mode in modes}

    def ratio(self, statistic: Callable[..., float], *modes: str) -> Ratio | None:
        """Return `statistic` of the `AnswerTotals` of each of `modes`, with its interval over the prompts.

        The repeats of a prompt count as one sample: they have the same text, on which a speedup depends most.
        Return None if a mode was not run, or has no TPOT because each of its completions came in a single commit.
        """
        if not self.answers.keys() >= set(modes):
            return None
        by_prompt = [map(AnswerTotals.of, zip(*self.answers[mode], strict=True)) for mode in modes]
        timed = [paired for paired in zip(*by_prompt, strict=True) if any(totals.timed_tokens for totals in paired)]
        rows = [[value for totals in paired for value in totals] for paired in timed]
        width = len(AnswerTotals._fields)

        def of_sums(*sums: float) -> float:
            return statistic(*(AnswerTotals(*sums[start : start + width]) for start in range(0, len(sums), width)))

        return ratio_of_sums(rows, of_sums)

    def speedup(self, mode: str, than: str) -> Ratio | None:
        """Return the TPOT of `than` over that of `mode`, or None if they are the same mode; see `ratio`."""
        return None if mode == than else self.ratio(lambda own, other: other.tpot / own.tpot, mode, than)

    def as_json(self) -> dict[str, Any]:
        return {
            "figures": {name: asdict(figure) for name, figure in self.figures.items()},
            "speedups": {name: self._speedups(figure) for name, figure in self.figures.items()},
            "sweep": self.sweep,
            "modes": {mode.name: _options_as_json(mode.options) for mode in self.modes},
            "prompts": [prompt.question.record if isinstance(prompt, Prompt) else prompt for prompt in self.prompts],
            "runs": [
                {"mode": mode, "repeat": repeat, "prompt": prompt, **_run_as_json(answer)}
                for mode, repeats in self.answers.items()
                for repeat, answers in enumerate(repeats)
                for prompt, answer in enumerate(answers)
            ],
        }

    def _speedups(self, figure: Figure) -> dict[str, Any]:
        ratios = {than: self.speedup(figure.mode, than) for than in (OFF.name, BLOCKING.name, figure.exact)}
        return {than: ratio.as_json() for than, ratio in ratios.items() if ratio is not None}


def _options_as_json(options: ConversationOptions) -> dict[str, Any]:
    """Return a mode's options, with a plug-in's name in its place."""
    return {name: plugin_name(value) if callable(value) else value for name, value in options.items()}


def _run_as_json(answer: TimedAnswer) -> dict[str, Any]:
    own = {name: getattr(answer, name) for name in ("text", "token_ids", "is_correct", "is_empty", "seconds", "tokens")}
    return own | {name: getattr(answer.stats, name) for name in SAVED_STATS}


async def warm_up(client: SwarmClient, plan: BenchPlan) -> None:
    """Make an untimed request, so that no mode pays for what happens only once."""
    short = replace(plan, max_new_tokens=min(WARM_UP_TOKENS, plan.max_new_tokens), plain_tokens=None)
    drafting = [mode for mode in plan.modes if mode.name != OFF.name] or plan.modes
    await _answer(client, plan.prompts[0], drafting[-1].of_caller("warm-up"), short)


async def compare(
    client: SwarmClient, plan: BenchPlan, say: Callable[[str], None] = lambda _: None, into: Comparison | None = None
) -> Comparison:
    """Run the plan and return the comparison, reporting progress to `say`.

    The client's DsdError propagates. If `into` is given, it is filled and returned, and after an error it holds the results
    that were complete by then.
    """
    comparison = into or Comparison()
    plan = replace(plan, sampling=seeded(plan.sampling or client.target.sampling))
    prompts, lookahead = plan.prompts, plan.lookahead
    blocking = next((mode for mode in plan.modes if mode.is_blocking), None)
    if blocking and lookahead is None and len(prompts) > 1:
        tuning, prompts = _split_for_tuning(prompts)
        comparison.sweep = await _sweep(client, blocking, replace(plan, prompts=tuning), say)
        lookahead = min(comparison.sweep, key=comparison.sweep.__getitem__)
    modes = [_with_lookahead(mode, lookahead or FORCED_LOOKAHEAD) for mode in plan.modes]
    answers: Answers = {mode.name: [] for mode in modes}
    try:
        await _run_interleaved(client, modes, replace(plan, prompts=prompts), say, answers)
    finally:
        if _keep_complete(answers):
            comparison.fill(modes, prompts, answers)
    return comparison


def fitting(prompts: Sequence[Prompt], max_new_tokens: int, context_length: int) -> list[Prompt]:
    """Return the prompts that fit the context together with `max_new_tokens`. Raises PromptTooLong if none does."""
    limit = context_length - max_new_tokens
    short = [prompt for prompt in prompts if len(prompt) <= limit]
    if not short:
        raise PromptTooLong(f"each prompt has more than {limit} tokens", "shorten them", "set a lower --max-new-tokens")
    return short


async def _run_interleaved(
    client: SwarmClient, modes: Sequence[Mode], plan: BenchPlan, say: Callable[[str], None], answers: Answers
) -> None:
    """Run every prompt in every mode for each repeat, interleaving the modes, and append the results to `answers`."""
    for repeat in range(plan.repeats):
        for mode in modes:
            answers[mode.name].append([])
        for number, prompt in enumerate(plan.prompts):
            for mode in modes:
                say(f"repeat {repeat + 1} of {plan.repeats}, prompt {number + 1} of {len(plan.prompts)}, {mode.name}")
                answers[mode.name][repeat].append(await _answer(client, prompt, mode.of_caller(f"{mode.name} {repeat}"), plan))


def _keep_complete(answers: Answers) -> bool:
    """Trim `answers` to the repeats, or the prompts of the first repeat, that all modes finished. Return whether any remain."""
    prompts = min(len(repeats[0]) if repeats else 0 for repeats in answers.values())
    for repeats in answers.values():
        repeats[:1] = [answered[:prompts] for answered in repeats[:1]]
    whole = min(sum(len(answered) == prompts for answered in repeats) for repeats in answers.values())
    for repeats in answers.values():
        del repeats[whole:]
    return prompts > 0


def seeded(sampling: SamplingParams) -> SamplingParams:
    return sampling if sampling.seed is not None else replace(sampling, seed=secrets.randbits(64))


def _split_for_tuning(prompts: Prompts) -> tuple[Prompts, Prompts]:
    """Return up to half of the prompts to tune on, and the others, which are enough for an interval if possible."""
    count = max(1, min(MAX_TUNING_PROMPTS, len(prompts) // 2, len(prompts) - MIN_RUNS))
    return prompts[: 2 * count : 2], [*prompts[1 : 2 * count : 2], *prompts[2 * count :]]


async def _sweep(client: SwarmClient, blocking: Mode, plan: BenchPlan, say: Callable[[str], None]) -> dict[int, float]:
    """Measure the TPOT of blocking speculation in ms for increasing draft lengths, until two in a row are worse."""
    times: dict[int, float] = {}
    worse = 0
    for k in LOOKAHEADS:
        say(f"blocking's best lookahead: {k}")
        mode = _with_lookahead(blocking, k).of_caller(f"k = {k}")
        times[k] = ms_per_token([await _answer(client, prompt, mode, plan) for prompt in plan.prompts])
        worse = worse + 1 if times[k] > WORSE * min(times.values()) else 0
        if worse == 2:
            break
    return times


def _with_lookahead(mode: Mode, lookahead: int) -> Mode:
    return replace(mode, options={**mode.options, "lookahead": lookahead}) if mode.is_blocking else mode


async def _answer(client: SwarmClient, prompt: str | Sequence[int], mode: Mode, plan: BenchPlan) -> TimedAnswer:
    options = ConversationOptions(sampling=plan.sampling, **mode.options)
    chat = prompt.chat if isinstance(prompt, Prompt) else None
    request = client.open_request(
        prompt,
        max_new_tokens=plan.tokens(mode),
        stop=(*plan.stop, *chat.stop) if chat else plan.stop,
        marks=chat.marks if chat else (),
        structure=chat.structure if chat else None,
        at_once=False,
        **options,
    )
    commits: list[tuple[float, int]] = []
    async with request as running:
        async for chunk in running:
            commits.append((time.perf_counter(), len(chunk.tokens)))
        result = running.result
    started, first_tokens = commits[0]
    seconds = commits[-1][0] - started
    is_correct = _grade(prompt, result) if isinstance(prompt, Prompt) else None
    timed_tokens = len(result.tokens) - first_tokens
    return TimedAnswer(seconds, timed_tokens, tuple(result.token_ids), result.stats, result.text, is_empty(result), is_correct)


def _grade(prompt: Prompt, result: Result) -> bool | None:
    """Grade a completion without its reasoning, which may mention any answer."""
    if prompt.question.grader is None:
        return None
    if prompt.chat is None:
        return prompt.question.grader(result.text)
    reader = prompt.chat.parser()
    return prompt.question.grader(text_in([*reader.push(result.text), *reader.flush()]))
