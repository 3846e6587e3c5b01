"""A run: the turns that all agents take at the same time on one server, and what they cost its machines."""

import asyncio
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field

import psutil

from benchmarks.devices.agent_servers import Server
from benchmarks.devices.coding_agent import Agent, Turn
from benchmarks.devices.requests import require_emulation
from testbed.emulation.device_time import Piece

MAX_STEAL = 0.03
"""The share of a core that the hypervisor may take during a run. At 15 %, times rose by half."""
MAX_ATTEMPTS = 3


@dataclass(frozen=True, slots=True)
class Work:
    """What each agent does in a run."""

    turns: int
    result_tokens: int
    """The code that it reads before each turn. The call and the template's tags add about 40 tokens."""
    answer_tokens: int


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

    async def fill(self, *, is_free: bool = True) -> None:
        """Prefill the conversations. If that `is_free`, it takes none of the GPUs' time, which may be minutes."""
        with self.server.machines.free_prefill() if is_free else nullcontext():
            for agent in self.agents:
                await asyncio.to_thread(agent.prefill, self.server.machine)

    async def run(self, work: Work) -> Run:
        async def take_turns(agent: Agent) -> list[Turn]:
            turns = []
            for _ in range(work.turns):
                agent.read_code(work.result_tokens)
                turns.append(await asyncio.to_thread(agent.turn, self.server.machine, work.answer_tokens))
            return turns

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


async def alternate(contenders: Sequence[Contender], work: Work, runs: int, attempts: int = MAX_ATTEMPTS) -> None:
    """Give each contender `runs` timed runs in the order A B B A, so that a drift in this host's speed affects them alike.

    A run that the hypervisor disturbed is repeated. If all `attempts` were, the least disturbed one counts.
    """
    for number in range(runs):
        for contender in reversed(contenders) if number % 2 else contenders:
            tried = []
            for _ in range(attempts):
                tried.append(run := await contender.run(work))
                times = ", ".join(f"{turn.ttft_ms:.0f} and {turn.tpot_ms:.1f}" for turn in run.turns)
                print(f"{contender.name}: TTFT and TPOT {times} ms; steal {run.steal_share:.1%}", file=sys.stderr)
                if run.steal_share <= MAX_STEAL:
                    break
            contender.runs.append(min(tried, key=lambda each: each.steal_share))
