"""Benchmarks speculation modes on the same swarm and prompts, interleaved so that all run under the same conditions."""

import secrets
import statistics
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from dsd_client.chat.history import ChatHistory
from dsd_client.chat.output_structure import OutputStructure
from dsd_client.client import Client
from dsd_client.conversation_options import AcceptanceMode, ConversationOptions
from dsd_client.results import Stats
from dsd_client.target_model import TargetModel
from dsd_core.errors import PromptTooLong
from dsd_core.speculation.sampling.sampling import SamplingParams

LOOKAHEADS = (1, 2, 3, 4, 5, 6, 8, 10, 12, 16, 20, 24)
"""The draft lengths k, in tokens per round, that the sweep for blocking speculation tries."""
WORSE = 1.02
"""The multiple of the best TPOT above which a draft length counts as worse. Two worse ones in a row end the sweep."""


@dataclass(frozen=True, slots=True)
class Mode:
    """A decoding configuration, with the name that it has in reports."""

    name: str
    options: ConversationOptions
    exact: str = ""
    """The name of the exact mode that this mode relaxes, or "" if it is exact itself."""

    def relaxed(self, nats: float, factor: float | None = None, acceptance: AcceptanceMode = "adaptive") -> "Mode":
        """Return this mode with relaxed acceptance and a tolerance of `nats`, scaled by `factor` or else by measured
        latency."""
        lax: ConversationOptions = {"acceptance": acceptance, "tolerance": nats, "latency_factor": factor}
        rule = "" if acceptance == "adaptive" else f"{acceptance} "
        return Mode(f"{self.name}, {rule}{nats:g} nats", {**self.options, **lax}, exact=self.name)

    def of_caller(self, caller: str) -> "Mode":
        """Return this mode under its own caller id, so that it cannot draft from the cached completions of other runs."""
        return replace(self, options={**self.options, "caller": caller})

    @property
    def is_blocking(self) -> bool:
        return self.options.get("speculation") == "blocking"


OFF = Mode("off", {"speculation": "off"})
BLOCKING = Mode("blocking", {"speculation": "blocking"})
LINEAR = Mode("linear", {"speculation": "streaming", "candidates": 1})
"""Streaming speculation without branches, as in the DSI paper."""
STREAMING = Mode("streaming", {"speculation": "streaming"})
MODES: tuple[Mode, ...] = (OFF, BLOCKING, LINEAR, STREAMING)
HEAD_ALONE = Mode("head alone", {"speculation": "streaming", "head_drafts": "only"})
NO_HEAD = Mode("no head", {"speculation": "streaming", "head_drafts": "off"})
HEAD_MODES = (HEAD_ALONE, NO_HEAD)
"""The two sources of drafts between which `streaming` chooses if the last stage has a draft head."""


class ChatPrompt(list[int]):
    """The tokens of one user message in the chat template, with what reads its answer as a chat would."""

    def __init__(self, target: TargetModel, message: str) -> None:
        history = ChatHistory(target)
        super().__init__(history.prompt(message))
        self.structure = OutputStructure(history.output_format)
        self.marks = history.output_format.marks(target.tokenizer)


@dataclass(frozen=True, slots=True)
class Plan:
    """The workload of a comparison: prompts, modes, output lengths and repeats."""

    prompts: Sequence[str | Sequence[int]]
    modes: Sequence[Mode] = MODES
    max_new_tokens: int = 128
    plain_tokens: int | None = None
    """The output length with speculation off, which is slowest and varies least. None means `max_new_tokens`."""
    repeats: int = 3
    lookahead: int | None = None
    """The draft length of blocking speculation. None tunes it on half of the prompts and compares on the other half."""
    stop: Sequence[str] = ()
    sampling: SamplingParams | None = None
    """The sampling parameters, by default the model's. All requests share one seed, so that their outputs are comparable."""

    def tokens(self, mode: Mode) -> int:
        return (self.plain_tokens or self.max_new_tokens) if mode.name == OFF.name else self.max_new_tokens


@dataclass(frozen=True, slots=True)
class Answer:
    """One timed completion. `seconds` and `tokens` are counted from the first commit, so they exclude prefill."""

    seconds: float
    tokens: int
    token_ids: tuple[int, ...]
    stats: Stats
    text: str = ""


Answers = dict[str, list[list[Answer]]]
"""Timed completions, indexed by mode name, repeat and prompt."""


@dataclass(frozen=True, slots=True)
class Figure:
    """The statistics of one mode. TPOT (`ms_per_token`) is the median over repeats, each of which covers all prompts."""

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
    predicted_ms_per_token: float = 0.0
    """The TPOT that the policy predicted for all completions together; 0 if it made no prediction."""

    @property
    def name(self) -> str:
        return self.mode if self.lookahead is None else f"{self.mode}, k = {self.lookahead}"


@dataclass(slots=True)
class Comparison:
    """The benchmark results of one swarm, by mode."""

    figures: dict[str, Figure] = field(default_factory=dict)
    sweep: dict[int, float] = field(default_factory=dict)
    """The TPOT of blocking speculation in ms for each draft length k, measured on the tuning prompts."""
    prompts: Sequence[str | Sequence[int]] = ()
    """The prompts on which the modes were compared."""
    texts: dict[str, list[str]] = field(default_factory=dict)
    """Each mode's completions of `prompts` in the first repeat."""

    def fill(self, modes: Sequence[Mode], prompts: Sequence[str | Sequence[int]], answers: Answers) -> None:
        """Compute the figures from completions that all `modes` have finished."""
        texts = [answer.token_ids for answer in answers[modes[0].name][0]]
        self.prompts = prompts[: len(texts)]
        for mode in modes:
            self.figures[mode.name] = _figure(mode, answers[mode.name], texts)
            self.texts[mode.name] = [answer.text for answer in answers[mode.name][0]]

    def speedup(self, mode: str, than: str) -> float | None:
        """Return the speedup of `mode` over `than`.

        Return None if either was not run, or has no TPOT because each of its completions came in a single commit.
        """
        took = [self.figures[name].ms_per_token if name in self.figures else 0.0 for name in (than, mode)]
        return took[0] / took[1] if all(took) else None

    @property
    def empty_answers(self) -> int:
        """The number of prompts to which some mode has given no text."""
        return sum(not all(text.strip() for text in texts) for texts in zip(*self.texts.values(), strict=True))

    def as_json(self) -> dict[str, Any]:
        return {"figures": {name: asdict(figure) for name, figure in self.figures.items()}, "sweep": self.sweep}


async def compare(
    client: Client, plan: Plan, say: Callable[[str], None] = lambda _: None, into: Comparison | None = None
) -> Comparison:
    """Run the plan and return the comparison, reporting progress to `say`.

    The client's DsdError propagates. If `into` is given, it is filled and returned, and after an error it holds the results
    that were complete by then.
    """
    comparison = into or Comparison()
    plan = replace(plan, sampling=_seeded(plan.sampling or client.target.sampling))
    prompts, lookahead = plan.prompts, plan.lookahead
    blocking = next((mode for mode in plan.modes if mode.is_blocking), None)
    if blocking and lookahead is None and len(prompts) > 1:
        comparison.sweep = await _sweep(client, blocking, replace(plan, prompts=prompts[0::2]), say)
        lookahead = min(comparison.sweep, key=comparison.sweep.__getitem__)
        prompts = prompts[1::2]
    modes = [_with_lookahead(mode, lookahead) for mode in plan.modes]
    answers: Answers = {mode.name: [] for mode in modes}
    try:
        await _run_interleaved(client, modes, replace(plan, prompts=prompts), say, answers)
    finally:
        if _keep_complete(answers):
            comparison.fill(modes, prompts, answers)
    return comparison


def fitting(
    target: TargetModel, prompts: Sequence[str | Sequence[int]], max_new_tokens: int, context_length: int | None = None
) -> list[str | Sequence[int]]:
    """Return the prompts that fit the context together with `max_new_tokens`. Raises PromptTooLong if none does."""
    limit = (context_length or target.shape.max_positions) - max_new_tokens
    short = [prompt for prompt in prompts if len(target.tokens(prompt)) <= limit]
    if not short:
        raise PromptTooLong(f"each prompt has more than {limit} tokens", "shorten them", "set a lower --max-new-tokens")
    return short


async def _run_interleaved(
    client: Client, modes: Sequence[Mode], plan: Plan, say: Callable[[str], None], answers: Answers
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


def _seeded(sampling: SamplingParams) -> SamplingParams:
    return sampling if sampling.seed is not None else replace(sampling, seed=secrets.randbits(64))


async def _sweep(client: Client, blocking: Mode, plan: Plan, say: Callable[[str], None]) -> dict[int, float]:
    """Measure the TPOT of blocking speculation in ms for increasing draft lengths, until two in a row are worse."""
    times: dict[int, float] = {}
    worse = 0
    for k in LOOKAHEADS:
        say(f"blocking's best lookahead: {k}")
        mode = _with_lookahead(blocking, k).of_caller(f"k = {k}")
        times[k] = _ms_per_token([await _answer(client, prompt, mode, plan) for prompt in plan.prompts])
        worse = worse + 1 if times[k] > WORSE * min(times.values()) else 0
        if worse == 2:
            break
    return times


def _with_lookahead(mode: Mode, lookahead: int | None) -> Mode:
    return replace(mode, options={**mode.options, "lookahead": lookahead}) if mode.is_blocking else mode


async def _answer(client: Client, prompt: str | Sequence[int], mode: Mode, plan: Plan) -> Answer:
    count = plan.tokens(mode)
    commits: list[tuple[float, int]] = []
    options = ConversationOptions(sampling=plan.sampling, **mode.options)
    structure, marks = (prompt.structure, prompt.marks) if isinstance(prompt, ChatPrompt) else (None, frozenset[int]())
    request = client.question(
        prompt, max_new_tokens=count, stop=plan.stop, marks=marks, structure=structure, at_once=False, **options
    )
    async with request as (chunks, answers):
        async for chunk in chunks:
            commits.append((time.perf_counter(), len(chunk.tokens)))
        result = answers.result
    seconds, count = commits[-1][0] - commits[0][0], len(result.tokens) - commits[0][1]
    return Answer(seconds, count, tuple(result.token_ids), result.stats, result.text)


def _figure(mode: Mode, repeats: Sequence[Sequence[Answer]], texts: Sequence[tuple[int, ...]]) -> Figure:
    times = [_ms_per_token(answers) for answers in repeats]
    stats = [answer.stats for answers in repeats for answer in answers]
    tokens = sum(s.new_tokens for s in stats)
    after_the_first = max(1, tokens - len(stats))
    accepted, rejections = sum(s.accepted for s in stats), sum(s.rejections for s in stats)
    verified = sum(s.verified for s in stats)
    schedule, schedule_reason = _main_schedule(stats)
    return Figure(
        mode=mode.name,
        ms_per_token=statistics.median(times),
        slowest_ms_per_token=max(times),
        fastest_ms_per_token=min(times),
        first_token_ms=1e3 * statistics.median(s.seconds_to_first_token for s in stats),
        acceptance=accepted / verified if verified else 0.0,
        accepted_per_token=accepted / tokens,
        rejections_per_token=rejections / tokens,
        wasted_per_token=sum(s.wasted for s in stats) / tokens,
        tokens=tokens,
        same_text=all(_agree(answers, texts) for answers in repeats),
        lookahead=mode.options.get("lookahead"),
        exact=mode.exact,
        latency_factor=statistics.median(s.latency_factor for s in stats),
        relaxed_per_token=sum(s.relaxed for s in stats) / tokens,
        nats_per_token=sum(s.drift_nats for s in stats) / tokens,
        relaxed_note="" if any(s.relaxed for s in stats) else statistics.mode(s.relaxed_note for s in stats),
        largest_nats=max(s.drift_max_nats for s in stats),
        traversals_per_token=sum(s.frames for s in stats) / after_the_first,
        network_ms_per_token=1e3 * sum(s.network_seconds for s in stats) / after_the_first,
        drafts=_by_kind(stats),
        schedule=schedule,
        schedule_reason=schedule_reason,
        predicted_ms_per_token=_predicted_ms_per_token([answer for answers in repeats for answer in answers]),
    )


def _main_schedule(stats: Sequence[Stats]) -> tuple[str, str]:
    """Return the schedule of the most tokens with its reason, or two empty strings."""
    tokens = Counter[tuple[str, str]]()
    for one in stats:
        if one.schedule:
            tokens[one.schedule, one.schedule_reason] += one.new_tokens
    return max(tokens, key=tokens.__getitem__, default=("", ""))


def _predicted_ms_per_token(answers: Sequence[Answer]) -> float:
    """Return the predicted TPOT in ms, with the weights of `_ms_per_token`."""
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


def _ms_per_token(answers: Sequence[Answer]) -> float:
    """Return the TPOT of all completions together in ms, so that long ones weigh more than short ones."""
    return 1e3 * sum(answer.seconds for answer in answers) / max(1, sum(answer.tokens for answer in answers))


def _agree(answers: Sequence[Answer], texts: Sequence[tuple[int, ...]]) -> bool:
    pairs = [(answer.token_ids, text) for answer, text in zip(answers, texts, strict=True)]
    return all(one[: len(other)] == other[: len(one)] for one, other in pairs)
