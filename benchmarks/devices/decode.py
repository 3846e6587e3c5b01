"""Decode the wide pair (random weights) on emulated machines. Clients are warm, greedy, and never see a prompt twice.

    python -m benchmarks devices decode --rpc DIR                                  every profile
    python -m benchmarks devices decode --profiles moe-cuda --modes default        one row, quickly
    python -m benchmarks devices decode --against CHECKOUT                         beside another commit

RPC tries all its drafts on the first prompt, and the best two on the others. Times are medians over the prompts.
"""

import argparse
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field, replace
from statistics import fmean, median

from rich.console import Console
from rich.table import Table

from benchmarks.baselines.llama_rpc import RpcDrafts
from benchmarks.devices import settings
from benchmarks.devices.machines import emulated_machines
from benchmarks.devices.requests import Request, acceptance, first_choices_right, overrun, passes, random_prompt, total
from benchmarks.devices.rpc import DraftContest, rpc_machines
from benchmarks.devices.settings import Setting
from benchmarks.devices.swarm import swarm
from benchmarks.option_types import list_of, names_from, not_negative, positive
from benchmarks.serving.served_swarm import add_against_option
from dsd_client.conversation_options import ConversationOptions
from testbed.emulation.gpu_profiles import PROFILES

PUBLISHED = tuple(Setting(profile, 2) for profile in PROFILES if not profile.endswith("-x3"))
MODES: dict[str, ConversationOptions] = {
    "off": {"speculation": "off"},
    "blocking": {"speculation": "blocking"},
    "steady": {"lookahead": 4},
    "default": {},
}
"""`steady` limits the default's frames to four rows, so that more passes have equal shapes and reuse their graph."""
PROMPT_TOKENS = 16
PLAIN_TOKENS = 12
"""The length of a completion without speculation, whose TPOT hardly varies."""
WARM_UP_TOKENS = 64
FINALISTS = 2


@dataclass(slots=True)
class Measured:
    """The requests of one setting: DSD's by mode and checkout, and RPC's TPOTs in ms without drafts and with its best."""

    dsd: dict[str, list[Request]] = field(default_factory=lambda: defaultdict(list))
    plain_rpc: list[float] = field(default_factory=list)
    best_rpc: tuple[RpcDrafts, list[float]] | None = None


def _parser() -> argparse.ArgumentParser:
    parser = settings.step_parser("decode", __doc__)
    settings.add_grid_options(parser)
    settings.add_rpc_option(parser)
    settings.add_repeats_option(parser)
    add_against_option(parser)
    add = parser.add_argument
    add("--modes", type=names_from(MODES), default="off,default", metavar=",".join(MODES), help="(%(default)s)")
    add("--tokens", type=positive, default=96, metavar="N", help="of each completion (%(default)s)")
    add("--rpc-drafts", type=list_of(RpcDrafts.parse), default="1,2,3,6", metavar="K[@P],...", help=RpcDrafts.__doc__)
    add("--rebuild-share", type=not_negative, default=0.0, metavar="X", help="the cost of a new graph, in one-row passes (0)")
    settings.add_model_options(parser)
    return parser


async def main(arguments: Sequence[str]) -> None:
    given = _parser().parse_args(arguments)
    results = {setting: await _measure(setting, given) for setting in settings.selected(given, PUBLISHED)}
    Console(width=settings.TABLE_WIDTH).print(_speed_table(results, given.modes[-1]), _work_table(results))


async def _measure(setting: Setting, given: argparse.Namespace) -> Measured:
    """Let the modes take turns on each prompt, so that a drift in this host's speed affects them alike."""
    pair, gpus = settings.wide_pair(given, setting)
    gpus, measured = replace(gpus, rebuild_share=given.rebuild_share), Measured()
    async with AsyncExitStack() as stack:
        users = {}
        for suffix, checkout in settings.checkouts(given.against).items():
            machines = stack.enter_context(emulated_machines(gpus, setting.machines, setting.uplink, checkout=checkout))
            nodes = await stack.enter_async_context(swarm(machines, str(pair.target)))
            for mode in given.modes:
                drafter, tokens = ("none", 2) if mode == "off" else (pair.drafter, min(WARM_UP_TOKENS, given.tokens))
                user = users[mode, suffix] = await stack.enter_async_context(nodes.user(drafter))
                await user.ask(random_prompt(0, PROMPT_TOKENS), tokens, **MODES[mode])
        rpc = None
        if given.rpc:
            servers = rpc_machines(given.rpc, str(pair.target), gpus, setting.machines, setting.uplink)
            rpc = await stack.enter_async_context(servers)
            contest = DraftContest(rpc, pair.drafter, given.rpc_drafts, FINALISTS)
        for number in range(1, given.repeats + 1):
            prompt = random_prompt(number, PROMPT_TOKENS)
            for (mode, suffix), user in users.items():
                request = await user.ask(prompt, PLAIN_TOKENS if mode == "off" else given.tokens, **MODES[mode])
                measured.dsd[mode + suffix].append(request)
                print(f"{setting}, prompt {number}: {mode}{suffix} {request.tpot_ms:.1f} ms", file=sys.stderr)
            if rpc is not None:
                measured.plain_rpc.append(1000 * (await rpc.ask(prompt, PLAIN_TOKENS)).tpot_seconds)
                await contest.run(prompt, given.tokens)
                measured.best_rpc = contest.best
    return measured


def _speed_table(results: Mapping[Setting, Measured], main_mode: str) -> Table:
    first = next(iter(results.values()))
    rpc_columns = ["RPC", "RPC with drafts", "its best", f"{main_mode} over the better RPC"] if first.best_rpc else []
    table = Table("setting", *first.dsd, *rpc_columns, title="TPOT on emulated machines, ms")
    for setting, measured in results.items():
        tpots = {label: median(request.tpot_ms for request in requests) for label, requests in measured.dsd.items()}
        cells = [f"{tpot:.1f}" for tpot in tpots.values()]
        if measured.best_rpc:
            drafts, plain, drafted = measured.best_rpc[0], median(measured.plain_rpc), median(measured.best_rpc[1])
            cells += [f"{plain:.1f}", f"{drafted:.1f}", str(drafts), f"{min(plain, drafted) / tpots[main_mode]:.2f}"]
        table.add_row(str(setting), *cells)
    return table


def _work_table(results: Mapping[Setting, Measured]) -> Table:
    drafting = "accepted", "first choice right", "draft step, ms", "drafts per token", "draft passes per token"
    computing = "rows per token", "rows per pass", "graph reused", "the drafter's", "CPU overrun"
    table = Table("setting", *drafting, *computing, title="Work after the first token")
    table.columns[0].no_wrap = True
    for setting, measured in results.items():
        for label, requests in measured.dsd.items():
            tokens = total(requests, "new_tokens")
            pieces = [piece for request in requests for piece in request.decode]
            verified, drafted = passes(pieces), passes(pieces, of_stages=False)
            if label.startswith("off") or not verified:  # All tokens may have come with the first.
                continue
            # Only `streaming` reports its draft step, and only once it has measured the pipeline.
            draft_steps = [step for request in requests if (step := request.stats["policy"].get("draft_seconds"))]
            table.add_row(
                f"{setting}, {label}",
                f"{acceptance(requests):.2f}",
                f"{first_choices_right(requests):.2f}",
                f"{1000 * fmean(draft_steps):.1f}" if draft_steps else "-",
                f"{total(requests, 'drafted') / tokens:.1f}",
                f"{len(drafted) / tokens:.1f}",
                f"{sum(piece.rows for piece in verified) / setting.machines / tokens:.1f}",
                f"{fmean(piece.rows for piece in verified):.1f}",
                f"{fmean(piece.reuses_graph for piece in verified):.2f}",
                f"{fmean([piece.reuses_graph for piece in drafted] or [0]):.2f}",
                f"{overrun(pieces):.2f}",
            )
    return table
