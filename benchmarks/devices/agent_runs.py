"""A run: the turns that all agents take at the same time on one server, and what they cost its machines."""

import asyncio
import math
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from itertools import count

import psutil

from benchmarks.devices.agent_servers import Server
from benchmarks.devices.coding_agent import Agent, Titles, Turn
from benchmarks.devices.requests import require_emulation
from testbed.emulation.device_time import Piece

MAX_STEAL = 0.03
"""The share of a core that the hypervisor may take during a run. At 15 %, times rose by half."""
MAX_ATTEMPTS = 3
MAX_PAID_DEPTH = 4096
"""Deeper conversations are prefilled for free. DSD's stages then miss a pass's fixed cost, and make chunks too small."""
MIN_GROWTH_TOKENS, GROWTH_SHARE = 1500, 0.1
"""A conversation starts again once it has grown by both, so that a long race stays near its depth."""
DEPTH_EXCESS, PREAMBLE_TOKENS = 1.03, 1000
"""The factor by which the published files' tags lengthen a conversation, and the tokens of the tools and untimed turns."""


@dataclass(frozen=True, slots=True)
class Work:
    """The work of each agent in a run."""

    turns: int
    result_tokens: int
    """The code that it reads before each turn. The call and the template's tags add about 40 tokens."""
    answer_tokens: int


def longest_conversation(depth: int, work: Work) -> int:
    """Return about how many tokens an agent's conversation of `depth` has at most, before it starts again."""
    first = int(DEPTH_EXCESS * depth) + PREAMBLE_TOKENS
    growth = max(MIN_GROWTH_TOKENS, int(GROWTH_SHARE * first))
    return first + growth + work.turns * 2 * work.result_tokens + work.answer_tokens


@dataclass(frozen=True, slots=True)
class Run:
    turns: Sequence[Turn]
    pieces: Sequence[Piece]
    cpu_seconds: Mapping[str, float]
    steal_share: float
    sent_rows: int | None = None
    """The rows of frames that the stages computed, if the server counts them."""


@dataclass(slots=True)
class Contender:
    """A server with the agents whose conversations it has cached, and its timed runs."""

    name: str
    server: Server
    agents: Sequence[Agent]
    runs: list[Run] = field(default_factory=list)
    titles: Titles | None = None
    """Another conversation, if any, which makes an untimed request before each run."""

    async def fill(self, *, is_free: bool = True) -> None:
        """Prefill the conversations. If that `is_free`, it takes none of the GPUs' time, which may be minutes."""
        with self.server.machines.free_prefill() if is_free else nullcontext():
            for agent in self.agents:
                await asyncio.to_thread(agent.prefill, self.server.machine)

    async def keep_depth(self, work: Work) -> None:
        """Start the conversations again if they have grown too much since the first timed run.

        One untimed turn follows. It branches off the old conversation, for which a hybrid replays from a checkpoint.
        """
        first, last = self.runs[0].turns[0].prompt_tokens, self.runs[-1].turns[0].prompt_tokens
        if last - first > max(MIN_GROWTH_TOKENS, GROWTH_SHARE * first):
            for agent in self.agents:
                agent.rewind()
            await self.fill(is_free=first > MAX_PAID_DEPTH)
            await self.run(replace(work, turns=1))

    async def run(self, work: Work) -> Run:
        async def take_turns(agent: Agent) -> list[Turn]:
            turns = []
            for _ in range(work.turns):
                agent.read_code(work.result_tokens)
                turns.append(await asyncio.to_thread(agent.turn, self.server.machine, work.answer_tokens))
            return turns

        if self.titles:
            await asyncio.to_thread(self.titles.ask, self.server.machine)
        rows_before = await asyncio.to_thread(self.server.sent_rows)
        cpu_before, started, stolen_before = self.server.cpu_seconds(), time.monotonic(), psutil.cpu_times().steal
        by_agent = await asyncio.gather(*map(take_turns, self.agents))
        steal_share = (psutil.cpu_times().steal - stolen_before) / (time.monotonic() - started)
        cpu_seconds = {name: seconds - cpu_before[name] for name, seconds in self.server.cpu_seconds().items()}
        pieces = self.server.machines.log.since(started)
        require_emulation(pieces)
        rows = await asyncio.to_thread(self.server.sent_rows)
        sent_rows = None if rows is None or rows_before is None else rows - rows_before
        return Run([turn for turns in by_agent for turn in turns], pieces, cpu_seconds, steal_share, sent_rows)


@dataclass(frozen=True, slots=True)
class Length:
    """How long a race lasts: `runs` runs of each contender, and then until it `is_sure` or has taken `seconds`."""

    runs: int
    is_sure: Callable[[], bool] = lambda: True
    seconds: float = math.inf

    def is_over(self, runs: int, seconds: float) -> bool:
        return runs >= self.runs and (seconds >= self.seconds or self.is_sure())


async def alternate(contenders: Sequence[Contender], work: Work, length: Length, attempts: int = MAX_ATTEMPTS) -> None:
    """Give the contenders timed runs in the order A B B A, so that a drift in this host's speed affects them alike.

    A run that the hypervisor disturbed is repeated. If all `attempts` were, the least disturbed one counts.
    """
    started = time.monotonic()
    for number in count():
        if length.is_over(number, time.monotonic() - started):
            return
        for contender in reversed(contenders) if number % 2 else contenders:
            if contender.runs:
                await contender.keep_depth(work)
            tried = []
            for _ in range(attempts):
                tried.append(run := await contender.run(work))
                times = ", ".join(f"{turn.ttft_ms:.0f} and {turn.tpot_ms:.1f}" for turn in run.turns)
                print(f"{contender.name}: TTFT and TPOT {times} ms; steal {run.steal_share:.1%}", file=sys.stderr)
                if run.steal_share <= MAX_STEAL:
                    break
            contender.runs.append(min(tried, key=lambda each: each.steal_share))
