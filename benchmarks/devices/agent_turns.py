"""Time a coding agent's turns over HTTP at several depths of context, on emulated machines.

    python -m benchmarks devices agent_turns --tokenizer VOCABULARY --template TEMPLATE --rpc DIR
    python -m benchmarks devices agent_turns --tokenizer VOCABULARY --template TEMPLATE --agents 4 --depths 500,30000

The published files are llama.cpp's models/ggml-vocab-qwen2.gguf and models/templates/Qwen3-Coder.jinja. The models have random
weights, attention costs nothing, and prefill almost nothing. Whatever grows with the depth is therefore work on the host.
Times are medians over the turns. Discard a row whose steal, the time that the hypervisor took, exceeds 3 % of a core.
"""

import argparse
import asyncio
import shlex
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import astuple, dataclass, replace
from pathlib import Path
from statistics import fmean, median

import psutil
from rich.console import Console
from rich.table import Table

from benchmarks.baselines.llama_rpc import rpc_server
from benchmarks.devices import rpc, settings
from benchmarks.devices.agent_models import DRAFTER_LAYERS, TARGET_CONTEXT, TARGET_LAYERS, cached_pair
from benchmarks.devices.coding_agent import HTTP_PORT, MODEL_NAME, Agent, Turn, request
from benchmarks.devices.device_time import Gpus, Piece
from benchmarks.devices.machines import THIS_CHECKOUT, Machine, Machines, Program, emulated_machines
from benchmarks.devices.profiles import LINKS, PROFILES
from benchmarks.devices.requests import passes, require_emulation
from benchmarks.devices.swarm import START_SECONDS, swarm
from benchmarks.emulation.thin_model import ThinPair
from benchmarks.option_types import list_of, positive
from benchmarks.serving.served_swarm import add_against_option
from dsd_core.address import Address
from dsd_core.errors import DsdError

FREE_ATTENTION = Path(__file__).with_name("free_attention.c")
RESULT_TOKENS = 100
"""The code that a timed turn reads. With its call and the template's tags, that makes about 140 new tokens."""
MAX_DECODE_ROWS = 64
POLL_SECONDS = 0.25


@dataclass(frozen=True, slots=True)
class Depth:
    """The timed turns of all agents at one depth."""

    turns: Sequence[Turn]
    fill: Turn
    """The first agent's turn that brought it to this depth."""
    pieces: Sequence[Piece]
    cpu_seconds: Mapping[str, float]
    steal_share: float

    @property
    def medians(self) -> Turn:
        return Turn(*map(median, zip(*map(astuple, self.turns), strict=True)))


def _parser() -> argparse.ArgumentParser:
    parser = settings.step_parser("agent_turns", __doc__)
    add = parser.add_argument
    add("--tokenizer", type=Path, required=True, metavar="FILE", help="a GGUF file with a tokenizer")
    add("--template", type=Path, required=True, metavar="FILE", help="a chat template")
    add("--profile", choices=PROFILES, default="dense", help="(%(default)s)")
    add("--link", choices=LINKS, default="lan", help="(%(default)s)")
    add("--machines", type=positive, default=2, metavar="N", help="(%(default)s)")
    add("--agents", type=positive, default=1, metavar="N", help="(%(default)s)")
    add("--depths", type=list_of(positive), default="500,30000,90000", metavar="N,...", help="about, in tokens (%(default)s)")
    add("--turns", type=positive, default=5, metavar="N", help="of each agent at each depth (%(default)s)")
    add("--tokens", type=positive, default=128, metavar="N", help="of each answer (%(default)s)")
    add("--flags", type=shlex.split, default=[], help="of DSD's gateway, such as --flags='--speculation off'")
    settings.add_rpc_option(parser)
    add("--rpc-drafts", type=int, default=6, metavar="K", help="RPC's draft length, or 0 for none (%(default)s)")
    add_against_option(parser)
    add("--models", type=Path, default=Path("build/models"), metavar="DIR", help="reused or made (%(default)s)")
    return parser


async def main(arguments: Sequence[str]) -> None:
    given = _parser().parse_args(arguments)
    pair = cached_pair(given.models, given.tokenizer, given.template)
    systems = {f"DSD{suffix}": (_gateway, checkout) for suffix, checkout in settings.checkouts(given.against).items()}
    if given.rpc:
        systems["RPC"] = _llama_server, THIS_CHECKOUT
    results = defaultdict[str, list[Depth]](list)
    for name, (serve, checkout) in systems.items():
        with _machines(given, checkout) as machines:
            async with serve(machines, pair, given) as server:
                await asyncio.to_thread(_wait_until_serving, machines.all[0], server)
                agents = [Agent(machines.all[0], number, given.tokens) for number in range(given.agents)]
                for depth in given.depths:
                    results[name].append(await asyncio.to_thread(_measure, agents, depth, given.turns, machines, server))
                    ttfts = ", ".join(f"{turn.ttft_ms:.0f}" for turn in results[name][-1].turns)
                    print(f"{name} at {agents[0].depth:,} tokens: TTFT {ttfts} ms", file=sys.stderr)
    Console(width=settings.TABLE_WIDTH).print(_times(results), _work(results, given.tokens))


@contextmanager
def _machines(given: argparse.Namespace, checkout: Path) -> Iterator[Machines]:
    """Create machines that decode like the profile's, but attend for free and prefill 20,000 tokens per second."""
    profile = PROFILES[given.profile]
    decode = {rows: ms for rows, ms in profile.target.items() if rows <= 32}
    profile = replace(profile, target=decode | {64: 1.5 * decode[32], 4096: 1.5 * decode[32] + 200})
    gpus = Gpus(profile, TARGET_LAYERS, DRAFTER_LAYERS)
    with emulated_machines(gpus, given.machines, LINKS[given.link], checkout=checkout) as machines:
        library = machines.all[0].folder / "free_attention.so"
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", FREE_ATTENTION, "-o", library, "-ldl"], check=True)
        changed = []
        for machine in machines.all:
            added = {"LD_PRELOAD": f"{library}:{machine.environment['LD_PRELOAD']}", "HOME": str(machine.folder)}
            changed.append(replace(machine, environment={**machine.environment, **added}))
        yield replace(machines, all=changed)


@asynccontextmanager
async def _gateway(machines: Machines, pair: ThinPair, given: argparse.Namespace) -> AsyncIterator[Program]:
    async with swarm(machines, str(pair.target)) as nodes:
        # A lasting draft cache would learn these models by heart, which real ones do not allow.
        command = [
            sys.executable, "-m", "dsd_client", "serve", "--model", pair.target, "--alias", MODEL_NAME, "--join", nodes.join,
            "--port", HTTP_PORT, "--drafter", pair.drafter, "--memory-of-answers", "off", *given.flags,
        ]  # fmt: skip
        async with machines.all[0].run("gateway", *map(str, command)) as gateway:
            yield gateway


@asynccontextmanager
async def _llama_server(machines: Machines, pair: ThinPair, given: argparse.Namespace) -> AsyncIterator[Program]:
    addresses = [Address(machine.host.ip, rpc.PORT) for machine in machines.all]
    context = given.agents * min(TARGET_CONTEXT, int(1.2 * max(given.depths)) + 4096)
    command = [
        given.rpc / "llama-server", "-m", pair.target, "--rpc", ",".join(map(str, reversed(addresses))), "-ngl", 99,
        "-fit", "off", "-fa", "on", "-t", 1, "-c", context, "-np", given.agents, "--port", HTTP_PORT,
    ]  # fmt: skip
    if given.rpc_drafts:
        command += [
            "--spec-type", "draft-simple", "-md", pair.drafter, "-ngld", 0, "-devd", "none", "--no-spec-draft-backend-sampling",
            "--spec-draft-sampling", "probabilistic", "--spec-draft-n-max", given.rpc_drafts,
        ]  # fmt: skip
    async with AsyncExitStack() as stack:
        for machine, address in zip(machines.all, addresses, strict=True):
            await stack.enter_async_context(rpc_server(given.rpc, address, 1, machine.launcher, machine.new_socket))
        # It does not end with its stdin.
        server = machines.all[0].run("llama-server", "setpriv", "--pdeathsig", "KILL", *map(str, command))
        yield await stack.enter_async_context(server)


def _wait_until_serving(machine: Machine, server: Program) -> None:
    deadline = time.monotonic() + START_SECONDS
    while server.process.returncode is None and time.monotonic() < deadline:
        with suppress(OSError), request(machine, "GET", "/v1/models") as response:
            if response.status == 200:
                return
        time.sleep(POLL_SECONDS)
    last_lines = server.log.read_text(errors="replace").strip().splitlines()[-3:]
    raise DsdError(f"the {server.log.stem} did not start; its last lines are {last_lines}")


def _measure(agents: Sequence[Agent], depth: int, turns: int, machines: Machines, server: Program) -> Depth:
    """Bring one agent after the other to `depth`, and then let all take `turns` turns at the same time."""
    fills = [agent.turn(0, max(0, depth - agent.depth)) for agent in agents]
    started, cpu_before, stolen_before = time.monotonic(), _cpu_seconds(server), psutil.cpu_times().steal
    with ThreadPoolExecutor(len(agents)) as threads:
        by_agent = list(threads.map(lambda agent: [agent.turn(seed + 1, RESULT_TOKENS) for seed in range(turns)], agents))
    steal_share = (psutil.cpu_times().steal - stolen_before) / (time.monotonic() - started)
    cpu_seconds = {name: seconds - cpu_before[name] for name, seconds in _cpu_seconds(server).items()}
    pieces = machines.log.since(started)
    require_emulation(pieces)
    return Depth([turn for own in by_agent for turn in own], fills[0], pieces, cpu_seconds, steal_share)


def _cpu_seconds(server: Program) -> dict[str, float]:
    """Return the CPU time so far of the HTTP server, of the stages, and of the children of each."""
    gateway, programs = psutil.Process(server.process.pid), psutil.Process().children()
    stages = [each for each in programs if each.name() == "ggml-rpc-server" or "dsd_node" in each.cmdline()]
    groups = {
        "gateway": [gateway],
        "its workers": gateway.children(recursive=True),
        "nodes": stages,
        "their workers": [child for stage in stages for child in stage.children(recursive=True)],
    }
    return {name: sum(sum(each.cpu_times()[:2]) for each in group) for name, group in groups.items()}


def _times(results: Mapping[str, Sequence[Depth]]) -> Table:
    title = "An agent's turns on emulated machines; in brackets, over the first depth"
    table = Table("", "depth", "uncached", "TTFT, ms", "TPOT, ms", "longest stall, ms", "filling, s", "steal, %", title=title)
    for name, depths in results.items():
        for depth in depths:
            own, first = depth.medians, depths[0].medians
            times = (own.ttft_ms, first.ttft_ms), (own.tpot_ms, first.tpot_ms), (own.stall_ms, first.stall_ms)
            cells = [f"{own.prompt_tokens:.0f}", f"{own.uncached_tokens:.0f}"]
            cells += [f"{ms:.1f} ({ms / first_ms:.2f})" for ms, first_ms in times]
            table.add_row(name, *cells, f"{depth.fill.ttft_ms / 1000:.1f}", f"{100 * depth.steal_share:.1f}")
    return table


def _work(results: Mapping[str, Sequence[Depth]], tokens: int) -> Table:
    columns = "depth", "rows per pass", "graphs reused", "drafter's rows per turn", *results["DSD"][0].cpu_seconds
    table = Table("", *columns, title="Passes, and CPU time in ms per token")
    for name, depths in results.items():
        for depth in depths:
            decode = [piece for piece in passes(depth.pieces) if piece.rows <= MAX_DECODE_ROWS]
            table.add_row(
                name,
                f"{depth.medians.prompt_tokens:.0f}",
                f"{fmean(piece.rows for piece in decode):.1f}",
                f"{fmean(piece.reuses_graph for piece in decode):.2f}",
                f"{sum(piece.rows for piece in passes(depth.pieces, of_stages=False)) / len(depth.turns):.0f}",
                *(f"{1000 * seconds / len(depth.turns) / tokens:.1f}" for seconds in depth.cpu_seconds.values()),
            )
    return table
