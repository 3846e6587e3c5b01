"""Times the speculation modes against a deadline. They take turns on each prompt, so a run that is cut short stays paired."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from itertools import cycle, islice

from dsd_client.chat.messages import Message
from dsd_client.chat.request import ChatRequest, prepare_chat
from dsd_client.cli.bench.comparison import Comparison
from dsd_client.cli.bench.deep_turns import DeepTurns
from dsd_client.cli.bench.figures import TimedAnswer, is_empty
from dsd_client.cli.bench.modes import OFF, STREAMING, Mode
from dsd_client.processing.results import Result
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.conversation_options import ConversationOptions
from dsd_core.errors import DsdError
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.wire.profile import ExpertCacheStats, GraphCounts

PROMPTS = {
    "explain": "Explain why the days are longer in summer than in winter, for a curious twelve-year-old.",
    "code": "Write a Python function that merges overlapping time intervals, with a docstring and two examples.",
    "arithmetic": "A cinema has 14 rows of 22 seats. Three quarters are sold at 9 euros. Work out the takings step by step.",
    "edit": (
        "Correct the mistakes in this note, and repeat it in full: Dear neighbours, on saturday the water will be turn off "
        "from nine until noon, because the pipes in the cellar is being replaced. Please fill a few bottle the evening before, "
        "and dont use the washing machines. The workers needs to enter every flat on the ground floor."
    ),
    "story": "Write the opening of a story about a ferry pilot who finds a locked suitcase on the last crossing of the night.",
    "JSON": "List five vegetables for a small garden as a JSON array. Give each a name, a sowing month and a growing tip.",
}
"""Chat messages by topic. They range from free prose, where few drafts are accepted, to copying, where most are."""
WARM_UP_PROMPT = "Name three rivers."
WARM_UP_TOKENS, WARM_UP_SECONDS = 16, 20.0
"""The limits of the untimed request that opens the connections and pages the drafter in."""
MAX_DECODE_SECONDS = 20.0
"""The longest that one completion may decode, so that a slow swarm still gets to several prompts."""
PREFILL_TOKENS = 2000
PREFILL, DEPTH = "prefill", "depth"
"""The names of the long prompt and of the turns at depth among the modes that failed."""


class RunEnding(Enum):
    """Why a run ended."""

    COMPLETE = auto()
    TIME_LIMIT = auto()
    FAILURE = auto()
    INTERRUPTED = auto()


@dataclass(frozen=True, slots=True)
class Timing:
    """A completion with the time of each commit."""

    commits: Sequence[tuple[float, int]]
    """Each commit's time in seconds, and the number of tokens up to and including it."""
    result: Result
    is_cut: bool = False
    """Whether it ran out of time."""
    graphs: GraphCounts = field(default_factory=GraphCounts)
    """The last stage's passes meanwhile."""

    @property
    def tokens(self) -> int:
        return self.commits[-1][1]

    def up_to(self, tokens: int) -> TimedAnswer:
        """Return the measurement from the first commit to the one that reached `tokens` tokens."""
        started, first = self.commits[0]
        ended, count = next(commit for commit in self.commits if commit[1] >= tokens)
        return TimedAnswer(ended - started, count - first, tuple(self.result.token_ids[:count]), self.result.stats)


@dataclass(frozen=True, slots=True)
class Prefill:
    """The TTFT of a long prompt."""

    tokens: int
    seconds: float
    is_finished: bool
    """Whether the run has finished. If not, `seconds` is how long the run has waited."""


@dataclass(slots=True)
class TimedRun:
    """The plan of a run and its measurements so far, which stay usable however it ends."""

    topics: Sequence[str]
    """The keys of `PROMPTS` to run, in order."""
    modes: Sequence[Mode]
    max_new_tokens: int
    sampling: SamplingParams
    turns: dict[str, dict[str, Timing]] = field(default_factory=dict)
    """The completions by topic and mode name."""
    failures: dict[str, DsdError] = field(default_factory=dict)
    """The error of each mode that failed."""
    ending: RunEnding = RunEnding.INTERRUPTED
    route: tuple[str, ...] = ()
    """The `Chunk.route` of the pipeline that the report describes."""
    has_changed_route: bool = False
    count_graphs: Callable[[], Awaitable[GraphCounts]] | None = None
    """Reads the last stage's counts."""
    expert_caches: dict[int, ExpertCacheStats] = field(default_factory=dict)
    """The expert caches during the turns, by the number of their stage."""
    prefill: Prefill | None = None
    deep_turns: DeepTurns = field(default_factory=DeepTurns)

    @property
    def paired(self) -> dict[str, dict[str, Timing]]:
        """The turns that have a completion of every mode that the first turn has."""
        first = next(iter(self.turns.values()), {})
        return {topic: turn for topic, turn in self.turns.items() if turn and turn.keys() == first.keys()}

    @property
    def empty_topics(self) -> list[str]:
        """The topics to which some mode gave an empty answer."""
        finished = {topic: [each.result for each in turn.values() if not each.is_cut] for topic, turn in self.turns.items()}
        return [topic for topic, results in finished.items() if any(map(is_empty, results))]

    def compare(self, topics: Sequence[str]) -> Comparison:
        """Compare the modes on some of the `paired` topics. Each turn counts up to the length of its shortest completion."""
        answers: dict[str, list[TimedAnswer]] = {}
        for topic in topics:
            shortest = min(timing.tokens for timing in self.turns[topic].values())
            for name, timing in self.turns[topic].items():
                answers.setdefault(name, []).append(timing.up_to(shortest))
        comparison = Comparison()
        if answers:
            modes = [mode for mode in self.modes if mode.name in answers]
            comparison.fill(modes, topics, {name: [answered] for name, answered in answers.items()})
        return comparison

    def graph_reuse(self, mode: str) -> float | None:
        """Return the share of a mode's passes that reused their graph at the last stage, or None if it does not say."""
        counts = [turn[mode].graphs for turn in self.paired.values()]
        passes = sum(each.passes for each in counts)
        # llama.cpp computes a recurrent model's branches one by one, and counts each.
        return min(1.0, sum(each.reused for each in counts) / passes) if passes else None

    async def warm_up(self, client: SwarmClient) -> None:
        """Make an untimed request. If it fails, so will the timed ones, which report that."""
        with suppress(DsdError):
            deadline = asyncio.get_running_loop().time() + WARM_UP_SECONDS
            prompt = await _chat_prompt(client, WARM_UP_PROMPT)
            await self._time(client, prompt, Mode("warm-up", STREAMING.options), WARM_UP_TOKENS, deadline, waiting=0)

    async def measure(self, client: SwarmClient, deadline: float, say: Callable[[str], None]) -> None:
        """Run the turns until `deadline`, a time on the event loop's clock, and report progress to `say`.

        A mode that fails on the first prompt is left out. A later failure ends the run, since its turn cannot be paired.
        """
        clock = asyncio.get_running_loop().time
        modes, turn_seconds = list(self.modes), 0.0
        for number, topic in enumerate(self.topics, 1):
            started = clock()
            if started + turn_seconds > deadline:
                self.ending = RunEnding.TIME_LIMIT
                return
            prompt = await _chat_prompt(client, PROMPTS[topic])
            tokens = max(1, min(self.max_new_tokens, await client.context_length() - len(prompt)))
            turn = self.turns[topic] = {}
            for index, mode in enumerate(modes):
                say(f"prompt {number} of {len(self.topics)}, {mode.name}")
                before = await self._graph_counts()
                try:
                    timing = await self._time(client, prompt, mode, tokens, deadline, waiting=len(modes) - index - 1)
                except DsdError as error:
                    self.failures[mode.name] = error
                    if number == 1 and len(self.failures) < len(modes):
                        continue
                    self.ending = RunEnding.FAILURE
                    return
                if timing is None:
                    self.ending = RunEnding.TIME_LIMIT
                    return
                turn[mode.name] = replace(timing, graphs=_between(before, await self._graph_counts()))
                tokens = min(tokens, timing.tokens)  # Further tokens would have nothing to be compared with.
            modes, turn_seconds = [mode for mode in modes if mode.name in turn], clock() - started
        self.ending = RunEnding.COMPLETE

    async def measure_prefill(self, client: SwarmClient, deadline: float, say: Callable[[str], None]) -> None:
        """Time a prompt of `PREFILL_TOKENS`, or as many as the context holds, until `deadline` at the latest."""
        clock = asyncio.get_running_loop().time
        try:
            text = await _chat_prompt(client, " ".join(PROMPTS.values()))
            prompt = list(islice(cycle(text), min(PREFILL_TOKENS, await client.context_length() - 1)))
            started = clock()
            say(f"a long prompt of {len(prompt):,} tokens")
            options: ConversationOptions = {
                **OFF.options,
                "on_prefill": lambda done, total: say(f"a long prompt, {done:,} of {total:,} tokens"),
            }
            timing = await self._time(client, prompt, Mode(OFF.name, options), 1, deadline, waiting=0)
        except DsdError as error:
            self.failures[PREFILL] = error
            return
        seconds = timing.result.stats.seconds_to_first_token if timing else clock() - started
        self.prefill = Prefill(len(prompt), seconds, is_finished=timing is not None)

    async def _graph_counts(self) -> GraphCounts:
        return await self.count_graphs() if self.count_graphs else GraphCounts()

    async def _time(
        self, client: SwarmClient, prompt: Sequence[int], mode: Mode, tokens: int, deadline: float, waiting: int
    ) -> Timing | None:
        """Time one completion, and leave the `waiting` modes their share of the time. Return None if no token came in time."""
        clock = asyncio.get_running_loop().time
        options = ConversationOptions(sampling=self.sampling, **mode.of_caller(mode.name).options)
        commits: list[tuple[float, int]] = []
        started, count = clock(), 0
        with suppress(TimeoutError):
            async with (
                asyncio.timeout_at(deadline) as limit,
                client.open_request(prompt, max_new_tokens=tokens, **options) as request,
            ):
                async for chunk in request:
                    now, count = clock(), count + len(chunk.tokens)
                    if not commits:
                        limit.reschedule(now + decode_seconds(deadline - now, now - started, waiting))
                    commits.append((now, count))
                    self.has_changed_route |= bool(self.route) and client.peers_at(chunk.route) != client.peers_at(self.route)
        if not count:
            return None
        return Timing(commits, request.result, is_cut=limit.expired() and count < tokens)


def _between(before: GraphCounts, after: GraphCounts) -> GraphCounts:
    """Return the difference of two readings, or no passes if one is missing or the backend has restarted in between."""
    if not 0 < before.passes <= after.passes or after.reused < before.reused:
        return GraphCounts()
    return GraphCounts(after.passes - before.passes, after.reused - before.reused)


def decode_seconds(seconds_left: float, first_token_seconds: float, waiting: int) -> float:
    """Return how long a completion may decode, so that the `waiting` modes can each prefill and decode for as long."""
    share = (seconds_left - waiting * first_token_seconds) / (waiting + 1)
    return max(0.0, min(share, MAX_DECODE_SECONDS))


async def _chat_prompt(client: SwarmClient, text: str) -> Sequence[int]:
    message = Message.model_validate({"role": "user", "content": text})
    return (await prepare_chat(client, ChatRequest([message]))).prompt
