"""Time coding agents' turns over HTTP at several depths of context, on DSD and on llama-server with RPC.

    python -m benchmarks devices agent_turns --tokenizer VOCABULARY --template TEMPLATE --rpc DIR
    python -m benchmarks devices agent_turns --tokenizer VOCABULARY --template TEMPLATE --agents 4 --depths 500,30000
    python -m benchmarks devices agent_turns --tokenizer VOCABULARY --template TEMPLATE --targets llama,hybrid,hybrid-head

The published files are llama.cpp's models/ggml-vocab-qwen2.gguf and models/templates/Qwen3-Coder.jinja. The machines are
emulated, and the weights random. TPOT and the whole turn are means over the turns; the other times are medians.
The host's time per round is that in which no GPU computes, so it includes the links.
"""

import argparse
import asyncio
import math
import shlex
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path
from statistics import fmean, median

from rich.console import Console
from rich.table import Table

from benchmarks.devices import settings
from benchmarks.devices.agent_models import BLOCK_VALUES, cached_models
from benchmarks.devices.agent_runs import MAX_ATTEMPTS, Contender, Work, alternate
from benchmarks.devices.agent_servers import Bed, Server, gateway
from benchmarks.devices.coding_agent import Agent
from benchmarks.devices.host_time import host_ms_per_round
from benchmarks.devices.llama_server import LlamaServer
from benchmarks.devices.requests import passes
from benchmarks.option_types import list_of, positive
from benchmarks.serving.served_swarm import add_against_option
from testbed.emulation.gpu_profiles import LINKS, PROFILES, Profile

MAX_DECODE_ROWS = 32
MAX_PAID_DEPTH = 4096
"""Deeper conversations are prefilled for free. DSD's stages then miss a pass's fixed cost, and make chunks too small."""


@dataclass(frozen=True, slots=True)
class Target:
    """A model, and where DSD gets its drafts."""

    is_hybrid: bool
    has_drafter: bool = True
    has_head: bool = False

    @property
    def flags(self) -> list[str]:
        """The gateway's flags. Without a source of drafts, it decodes plainly."""
        return [] if self.has_drafter or self.has_head else ["--speculation", "off"]


TARGETS = {
    "llama": Target(is_hybrid=False),
    "llama-plain": Target(is_hybrid=False, has_drafter=False),
    "hybrid-plain": Target(is_hybrid=True, has_drafter=False),
    "hybrid": Target(is_hybrid=True),
    "hybrid-head": Target(is_hybrid=True, has_drafter=False, has_head=True),
    "hybrid-both": Target(is_hybrid=True, has_head=True),
}


def _target(name: str) -> str:
    if name not in TARGETS:
        raise argparse.ArgumentTypeError(f"choose from {', '.join(TARGETS)}")
    return name


def _parser() -> argparse.ArgumentParser:
    parser = settings.step_parser("agent_turns", __doc__)
    add = parser.add_argument
    add("--tokenizer", type=Path, required=True, metavar="FILE", help="a GGUF file with a tokenizer")
    add("--template", type=Path, required=True, metavar="FILE", help="a chat template")
    targets = f"of {', '.join(TARGETS)}; RPC runs the last (%(default)s)"
    add("--targets", type=list_of(_target), default="llama", metavar="NAME,...", help=targets)
    add("--profile", choices=PROFILES, default="dense", help="(%(default)s)")
    add("--host-only", action="store_true", help="narrow rows, free attention and fast prefill: depth then costs only the host")
    add("--link", choices=LINKS, default="lan", help="(%(default)s)")
    add("--machines", type=positive, default=2, metavar="N", help="(%(default)s)")
    add("--agents", type=list_of(positive), default="1", metavar="N,...", help="at the same time (%(default)s)")
    add("--depths", type=list_of(positive), default="500,90000", metavar="N,...", help="about, in tokens (%(default)s)")
    add("--runs", type=positive, default=4, metavar="N", help="of each program at each depth (%(default)s)")
    add("--attempts", type=positive, default=MAX_ATTEMPTS, metavar="N", help="at a run without steal (%(default)s)")
    add("--turns", type=positive, default=1, metavar="N", help="of each agent in a run (%(default)s)")
    add("--result-tokens", type=positive, default=100, metavar="N", help="of each turn's tool result (%(default)s)")
    add("--tokens", type=positive, default=128, metavar="N", help="of each answer (%(default)s)")
    add("--flags", type=shlex.split, default=[], help="of DSD's gateway, such as --flags='--speculation off'")
    add("--without-tools", action="store_true", help="also time DSD on the same texts without offering tools")
    settings.add_rpc_option(parser)
    add("--rpc-drafts", type=list_of(int), default="0,1,2,3,4,6,8,12", metavar="K,...", help="draft lengths (%(default)s)")
    add_against_option(parser)
    add("--models", type=Path, default=Path("build/models"), metavar="DIR", help="reused or made (%(default)s)")
    return parser


async def main(arguments: Sequence[str]) -> None:
    given = _parser().parse_args(arguments)
    profile = _host_only(PROFILES[given.profile]) if given.host_only else PROFILES[given.profile]
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(max(given.agents) + 1))
    async with AsyncExitStack() as stack:
        gateways = {}
        for name, (suffix, checkout) in product(given.targets, settings.checkouts(given.against).items()):
            target = TARGETS[name]
            models = cached_models(given.models, given.tokenizer, given.template, profile.width, is_hybrid=target.is_hybrid)
            bed = Bed(models, profile, given.machines, LINKS[given.link])
            machines = stack.enter_context(bed.machines(checkout))
            flags = [*given.flags, *target.flags]
            server = gateway(machines, models, flags, has_drafter=target.has_drafter, has_head=target.has_head)
            gateways[f"DSD{suffix}" + f", {name}" * (given.targets != ["llama"])] = await stack.enter_async_context(server)
        for depth, agents in product(given.depths, given.agents):
            contenders = await _measure(bed, gateways, agents, depth, given)
            title = f"Emulated: {settings.Setting(given.profile, given.machines, given.link)}; agents: {agents}"
            Console(width=settings.TABLE_WIDTH).print(_times(contenders, title), _work(contenders), _counts(contenders))


def _host_only(profile: Profile) -> Profile:
    """Return hardware that decodes like the profile's, but attends for free and prefills 20,000 tokens per second."""
    decode = {rows: ms for rows, ms in profile.target.items() if rows <= MAX_DECODE_ROWS}
    fixed_ms = 1.5 * decode[MAX_DECODE_ROWS]
    return Profile(BLOCK_VALUES, decode | {64: fixed_ms, 4096: fixed_ms + 200}, profile.drafter, head_ms=profile.head_ms)


async def _measure(
    bed: Bed, gateways: Mapping[str, Server], agents: int, depth: int, given: argparse.Namespace
) -> list[Contender]:
    work, numbers = Work(given.turns, given.result_tokens, given.tokens), range(agents)
    contenders = [
        Contender(name, server, [Agent(number, depth, agents) for number in numbers]) for name, server in gateways.items()
    ]
    if given.without_tools:
        plain, first = [Agent(number, depth, agents, tools=[]) for number in numbers], contenders[0].server
        with first.machines.free_prefill():
            for agent, twin in zip(plain, contenders[0].agents, strict=True):
                await asyncio.to_thread(agent.pad_like, twin, first.machine)
        contenders.append(Contender("DSD without tools", first, plain))
    for contender in contenders:
        print(f"{contender.name}: prefilling about {depth:,} tokens for each agent", file=sys.stderr)
        await contender.fill(is_free=depth > MAX_PAID_DEPTH)
        await contender.run(replace(work, turns=1))  # DSD learns what passes cost at this depth.
    async with AsyncExitStack() as stack:
        if given.rpc:
            rival = LlamaServer(given.rpc, bed, stack.enter_context(bed.machines()), agents, depth)
            contenders.append(await stack.enter_async_context(rival.at_its_best(given.rpc_drafts)))
        await alternate(contenders, work, given.runs, given.attempts)
    return contenders


def _times(contenders: Sequence[Contender], title: str) -> Table:
    columns = "depth", "uncached", "TTFT", "TPOT", "longest stall", "whole turn", "host per round", "most steal, %"
    table = Table("", *columns, title=title, caption="Times are in ms; in brackets, over the first line's")
    dsd_times: Sequence[float] = ()
    for contender in contenders:
        turns = [turn for run in contender.runs for turn in run.turns]
        stages = len(contender.server.machines.all)
        times = (
            median(turn.ttft_ms for turn in turns),
            fmean(turn.tpot_ms for turn in turns),
            median(max(turn.gaps_ms) for turn in turns),
            fmean(turn.ttft_ms + sum(turn.gaps_ms) for turn in turns),
            median(host_ms_per_round(turn, run.pieces, stages) for run in contender.runs for turn in run.turns),
        )
        dsd_times = dsd_times or times
        table.add_row(
            contender.name,
            f"{median(turn.prompt_tokens for turn in turns):.0f}",
            f"{median(turn.uncached_tokens for turn in turns):.0f}",
            *(f"{ms:.1f} ({ms / (dsd_ms or math.nan):.2f})" for ms, dsd_ms in zip(times, dsd_times, strict=True)),
            f"{100 * max(run.steal_share for run in contender.runs):.1f}",
        )
    return table


def _work(contenders: Sequence[Contender]) -> Table:
    processes = contenders[0].runs[0].cpu_seconds
    columns = "rows per pass", "ms per pass", "graphs reused", "drafter's rows per turn", *processes, "all"
    table = Table("", *columns, title="A stage's decode passes, and CPU time in ms per token")
    for contender in contenders:
        turns = [turn for run in contender.runs for turn in run.turns]
        pieces = [piece for run in contender.runs for piece in run.pieces]
        decode = [piece for piece in passes(pieces) if piece.rows <= MAX_DECODE_ROWS] or passes(pieces)
        tokens = sum(turn.tokens for turn in turns)
        cpu_ms = [1000 * sum(run.cpu_seconds[name] for run in contender.runs) / tokens for name in processes]
        table.add_row(
            contender.name,
            f"{fmean(piece.rows for piece in decode):.1f}",
            f"{1000 * fmean(piece.device_seconds for piece in decode):.1f}",
            f"{fmean(piece.reuses_graph for piece in decode):.2f}",
            f"{sum(piece.rows for piece in passes(pieces, of_stages=False)) / len(turns):.0f}",
            *(f"{ms:.1f}" for ms in (*cpu_ms, sum(cpu_ms))),
        )
    return table


def _counts(contenders: Sequence[Contender]) -> Table:
    columns = "decode passes", "their rows", "replayed or padding rows, prompts included"
    table = Table("", *columns, title="A stage's work per token")
    for contender in contenders:
        stage_tokens = len(contender.server.machines.all) * sum(turn.tokens for run in contender.runs for turn in run.turns)
        rows = [piece.rows for run in contender.runs for piece in passes(run.pieces)]
        decode = [count for count in rows if count <= MAX_DECODE_ROWS]
        sent = [run.sent_rows for run in contender.runs if run.sent_rows is not None]
        replayed = f"{(sum(rows) - sum(sent)) / stage_tokens:.2f}" if sent else ""
        table.add_row(contender.name, f"{len(decode) / stage_tokens:.2f}", f"{sum(decode) / stage_tokens:.2f}", replayed)
    return table
