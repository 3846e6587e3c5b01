"""Decode the thin pair (random weights) on emulated devices. Clients are warm, greedy, and never see a prompt twice.

    python -m benchmarks devices decode --rpc DIR                                            the published settings
    python -m benchmarks devices decode --profiles moe --machines 2 --delays 0 --modes default     one row, quickly

RPC tries all its drafts on the first prompt, and the best two on the others. Times are medians over the prompts.
"""

import argparse
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean, median

from rich.console import Console
from rich.table import Table

from benchmarks.baselines.llama_rpc import RpcDrafts
from benchmarks.devices import settings
from benchmarks.devices.device_time import PROFILES, PassLog, emulated_devices
from benchmarks.devices.requests import Request, overrun, passes, random_prompt, require_emulation, timed_request
from benchmarks.devices.settings import Setting
from benchmarks.emulation.home import Home, home
from benchmarks.emulation.thin_model import LLAMA_VOCAB_SIZE, ThinPair, cached_pair
from benchmarks.option_types import list_of, names_from, not_negative, positive
from dsd_client.client import Client
from dsd_client.conversation_options import ConversationOptions

PUBLISHED = (Setting("dense", 2), Setting("moe", 2), Setting("dense", 3, 10), Setting("dense", 3, 50))
MODES: dict[str, ConversationOptions] = {
    "off": {"speculation": "off"},
    "blocking": {"speculation": "blocking"},
    "steady": {"lookahead": 4},
    "default": {},
}
"""`steady` limits the default's frames to four rows, so that more passes have equal shapes and reuse their graph."""
LAYERS, DRAFTER_LAYERS = 12, 1
"""The client estimates a draft step from the sizes of the two models, so their ratio must be realistic."""
PROMPT_TOKENS = 16
PLAIN_TOKENS = 12
"""The length of a completion without speculation, whose TPOT hardly varies."""
WARM_UP_TOKENS = 64
FINALISTS = 2
TABLE_WIDTH = 150
PLAIN_RPC = "no drafts"


@dataclass(slots=True)
class Measured:
    """The requests of one setting: DSD's by mode, and RPC's TPOTs in ms by its drafts."""

    dsd: dict[str, list[Request]] = field(default_factory=lambda: defaultdict(list))
    rpc: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))


def _parser() -> argparse.ArgumentParser:
    parser = settings.step_parser("decode", __doc__)
    settings.add_grid_options(parser)
    settings.add_rpc_option(parser)
    add = parser.add_argument
    add("--modes", type=names_from(MODES), default="off,blocking,default", metavar=",".join(MODES), help="(%(default)s)")
    add("--repeats", type=positive, default=3, metavar="N", help="prompts per mode (%(default)s)")
    add("--tokens", type=positive, default=96, metavar="N", help="of each completion (%(default)s)")
    add("--rpc-drafts", type=list_of(RpcDrafts.parse), default="3,6,9", metavar="K[@P],...", help=RpcDrafts.__doc__)
    add("--rebuild-share", type=not_negative, default=0.0, metavar="X", help="the cost of a new graph, in one-row passes (0)")
    add("--vocabulary", type=positive, default=LLAMA_VOCAB_SIZE, metavar="N", help="(%(default)s)")
    add("--models", type=Path, default=Path("build/models"), metavar="DIR", help="reused or made (%(default)s)")
    return parser


async def main(arguments: Sequence[str]) -> None:
    given = _parser().parse_args(arguments)
    pair = cached_pair(given.models, given.vocabulary, layers=LAYERS, drafter_layers=DRAFTER_LAYERS)
    results = {}
    for group in settings.selected(given, PUBLISHED):
        first = group[0]
        with emulated_devices(PROFILES[first.profile], LAYERS, DRAFTER_LAYERS, rebuild_share=given.rebuild_share) as log:
            async with home(str(pair.target), first.machines, has_links=first.delay_ms > 0, rpc_programs=given.rpc) as machines:
                for setting in group:
                    results[setting] = await _measure(machines, log, pair, setting, given)
    Console(width=TABLE_WIDTH).print(_speed_table(results, given.modes), _work_table(results))


async def _measure(machines: Home, log: PassLog, pair: ThinPair, setting: Setting, given: argparse.Namespace) -> Measured:
    """Let the modes take turns on each prompt, so that a drift in the machine's speed affects them alike."""
    measured, delay = Measured(), setting.delay_ms / 1000
    rpc_drafts: list[RpcDrafts] = given.rpc_drafts
    await machines.set_delay(delay)
    async with AsyncExitStack() as stack:
        clients = {}
        for mode in given.modes:
            drafter, tokens = ("none", 2) if mode == "off" else (pair.drafter, min(WARM_UP_TOKENS, given.tokens))
            clients[mode] = await stack.enter_async_context(Client(machines.swarm.joins, pair.target, drafter, keep=False))
            await timed_request(clients[mode], log, random_prompt(0, PROMPT_TOKENS), tokens, **MODES[mode])
        for number in range(1, given.repeats + 1):
            prompt = random_prompt(number, PROMPT_TOKENS)
            for mode, client in clients.items():
                tokens = PLAIN_TOKENS if mode == "off" else given.tokens
                request = await timed_request(client, log, prompt, tokens, **MODES[mode])
                measured.dsd[mode].append(request)
                print(f"{setting}, prompt {number}: {mode} {request.tpot_ms:.1f} ms", file=sys.stderr)
            if machines.rpc is None:
                continue
            for drafts in [None] * (number == 1) + rpc_drafts:
                answer = await machines.rpc.generate(
                    prompt, given.tokens if drafts else PLAIN_TOKENS, delay=delay or None, drafter=pair.drafter, drafts=drafts
                )
                require_emulation(log.take())
                name, tpot_ms = str(drafts or PLAIN_RPC), 1000 * answer.tpot_seconds
                measured.rpc[name].append(tpot_ms)
                print(f"{setting}, prompt {number}: RPC {tpot_ms:.1f} ms with {name}", file=sys.stderr)
            rpc_drafts = sorted(rpc_drafts, key=lambda drafts: fmean(measured.rpc[str(drafts)]))[:FINALISTS]
    return measured


def _speed_table(results: Mapping[Setting, Measured], modes: Sequence[str]) -> Table:
    has_rpc = any(measured.rpc for measured in results.values())
    rpc_columns = ["RPC", "best RPC", "its drafts", f"{modes[-1]} over the best RPC"] if has_rpc else []
    table = Table("setting", *modes, *rpc_columns, title="TPOT on emulated devices, ms")
    for setting, measured in results.items():
        tpots = [median(request.tpot_ms for request in measured.dsd[mode]) for mode in modes]
        cells = [f"{tpot:.1f}" for tpot in tpots]
        if has_rpc:
            repeats = len(measured.dsd[modes[0]])
            rpc = {name: median(times) for name, times in measured.rpc.items() if len(times) == repeats or name == PLAIN_RPC}
            best = min(rpc, key=rpc.__getitem__)
            cells += [f"{rpc[PLAIN_RPC]:.1f}", f"{rpc[best]:.1f}", best, f"{rpc[best] / tpots[-1]:.2f}"]
        table.add_row(str(setting), *cells)
    return table


def _work_table(results: Mapping[Setting, Measured]) -> Table:
    columns = ("accepted", "draft step, ms", "drafts per token", "draft passes per token", "rows per token", "rows per pass")
    table = Table("setting", *columns, "graph reused", "the drafter's", "CPU overrun", title="Work after the first token")
    table.columns[0].no_wrap = True
    for setting, measured in results.items():
        for mode, requests in measured.dsd.items():
            if mode == "off":
                continue
            stats = [request.result.stats for request in requests]
            tokens = sum(each.new_tokens for each in stats)
            pieces = [piece for request in requests for piece in request.decode]
            verified, drafted = passes(pieces), passes(pieces, of_stages=False)
            if not verified:  # All tokens came with the first.
                continue
            # Only `streaming` reports its draft step, and only once it has measured the pipeline.
            draft_steps = [each.policy["draft_seconds"] for each in stats if "draft_seconds" in each.policy]
            table.add_row(
                f"{setting}, {mode}",
                f"{fmean(each.acceptance for each in stats):.2f}",
                f"{1000 * fmean(draft_steps):.1f}" if draft_steps else "-",
                f"{sum(each.drafted for each in stats) / tokens:.1f}",
                f"{len(drafted) / tokens:.1f}",
                f"{sum(piece.rows for piece in verified) / setting.machines / tokens:.1f}",
                f"{fmean(piece.rows for piece in verified):.1f}",
                f"{fmean(piece.reuses_graph for piece in verified):.2f}",
                f"{fmean([piece.reuses_graph for piece in drafted] or [0]):.2f}",
                f"{overrun(pieces):.2f}",
            )
    return table
