"""Decode a real pair on emulated machines, for the speed that real acceptance allows.

    python -m benchmarks devices acceptance --data DIR [--rpc DIR]

The times of GPUs and links are multiplied by --slowdown, so that the real computation hides in the sleep, and the results are
divided by it. That shrinks DSD's own overhead too. Each mode has one client for all prompts, which starts cold. Several modes
run at once, each on machines of its own, since they mostly sleep; `CPU overrun` shows whether this machine kept up. Times are
geometric means. With the mode `off`, a further table gives each dataset's speed-up, as the DSD paper does.
Its intervals treat plain decoding's TPOT as exact.
"""

import argparse
import asyncio
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean, geometric_mean

from rich.console import Console
from rich.table import Table

from benchmarks.baselines.llama_rpc import RpcDrafts
from benchmarks.devices import settings
from benchmarks.devices.machines import emulated_machines
from benchmarks.devices.requests import Request, first_choices_right, overrun, total
from benchmarks.devices.rpc import rpc_machines
from benchmarks.devices.settings import Setting
from benchmarks.devices.swarm import swarm
from benchmarks.drafts.record import chat_prompt
from benchmarks.option_types import list_of, names_from, positive
from benchmarks.real_models.intervals import mean_interval, mean_ratio
from benchmarks.real_models.model_files import Pair
from benchmarks.real_models.options import add_options, pair_files, pair_names
from benchmarks.real_models.prompts import DATASETS, Prompt, load_prompts
from dsd_client.conversation_options import Speculation
from dsd_client.target_model import TargetModel
from dsd_engine.loader.find import find_model
from testbed.emulation.device_time import Gpus
from testbed.emulation.gpu_profiles import LINKS, PROFILES
from testbed.emulation.internet import Uplink

SPECULATION: Mapping[str, Speculation] = {"blocking": "blocking", "default": "streaming", "off": "off", "recall": "streaming"}
WITHOUT_MODEL = {"off": "none", "recall": "recall"}
"""The drafter of each mode that has no draft model."""
PLAIN_TOKENS = 8
"""Without speculation the TPOT depends on no prompt, so one short completion measures it."""


@dataclass(frozen=True, slots=True)
class Mode:
    """A key of SPECULATION, or RPC with its drafts."""

    name: str
    is_adaptive: bool = False
    drafts: RpcDrafts | None = None

    def __str__(self) -> str:
        return self.name + ", adaptive" * self.is_adaptive + (f", {self.drafts}" if self.drafts else "")


@dataclass(frozen=True, slots=True)
class Answer:
    dataset: str
    tpot_ms: float
    """On the devices, without the slowdown."""
    request: Request | None = None
    """None for RPC."""


async def main(arguments: Sequence[str]) -> None:
    parser = settings.step_parser("acceptance", __doc__)
    add_options(parser, pair="small", datasets=DATASETS, prompts=2, tokens=48)
    settings.add_rpc_option(parser)
    add = parser.add_argument
    add("--rpc-drafts", type=list_of(RpcDrafts.parse), default="8", metavar="K[@P],...", help=RpcDrafts.__doc__)
    add("--profile", choices=PROFILES, default="dense", help="(%(default)s)")
    add("--machines", type=positive, default=3, metavar="N", help="(%(default)s)")
    add("--link", choices=LINKS, default="unlimited", help="(%(default)s)")
    add("--modes", type=names_from(SPECULATION), default=list(SPECULATION), metavar=",".join(SPECULATION))
    add("--exact", action="store_true", help="leave out the modes with adaptive acceptance")
    add("--temperature", type=float, default=0.0, metavar="T", help="of DSD's modes (%(default)s)")
    add("--ask", action="append", metavar="TEXT", help="a question of your own, instead of the datasets; may be repeated")
    add("--slowdown", type=positive, default=12, metavar="N", help="the factor on all times (%(default)s)")
    add("--parallel", type=positive, default=4, metavar="N", help="modes that run at once (%(default)s)")
    given = parser.parse_args(arguments)
    pair = pair_files(given)
    target = TargetModel.load(pair.target)
    prompts = load_prompts(given.data, given.datasets, range(given.prompts), target)
    if given.ask:
        prompts = [Prompt("question", index, chat_prompt(target, text)) for index, text in enumerate(given.ask)]
    modes = [Mode("RPC", drafts=drafts) for drafts in given.rpc_drafts] if given.rpc else []
    for name in given.modes:
        modes += [Mode(name)] if name in WITHOUT_MODEL or given.exact else [Mode(name), Mode(name, is_adaptive=True)]
    setting, layers = Setting(given.profile, given.machines, given.link), find_model(pair.drafter).shape.num_layers
    gpus = Gpus(PROFILES[given.profile], target.shape.num_layers, layers, slowdown=given.slowdown)
    uplink = settings.slowed(setting.uplink, given.slowdown)
    answers: dict[Mode, list[Answer]] = {mode: [] for mode in modes}
    free_workers = asyncio.Semaphore(given.parallel)

    async def measure(job: Sequence[Mode]) -> None:
        async with free_workers:
            for mode in job:
                if mode.drafts:
                    answers[mode] = await _ask_rpc(gpus, uplink, pair, target, mode, prompts, given)
                else:
                    answers[mode] = await _ask_dsd(gpus, uplink, pair, mode, prompts, given)

    async with asyncio.TaskGroup() as tasks:
        # Streaming keeps a core busy with drafts, so its modes take turns.
        for job in [mode for mode in modes if mode.name == "default"], *([mode] for mode in modes if mode.name != "default"):
            tasks.create_task(measure(job))
    title = f"{pair_names(given)}: {setting}, times x {given.slowdown}"
    decoding = [piece for each in answers.values() for answer in each if answer.request for piece in answer.request.decode]
    of_stages, of_drafters = ([piece for piece in decoding if piece.is_stage == is_stage] for is_stage in (True, False))
    caption = f"CPU overrun: {overrun(of_stages):.2f} of the stages' time, {overrun(of_drafters):.2f} of the drafters'"
    tables = [_speed_table(title, answers)]
    if "off" in given.modes:
        tables.append(_dataset_table(answers))
    if not given.exact:
        tables.append(_adaptive_table(answers))
    Console(width=settings.TABLE_WIDTH).print(*tables, caption)


async def _ask_dsd(
    gpus: Gpus, uplink: Uplink, pair: Pair, mode: Mode, prompts: Sequence[Prompt], given: argparse.Namespace
) -> list[Answer]:
    is_plain, answers = mode.name == "off", []
    with emulated_machines(gpus, given.machines, uplink) as machines:
        async with swarm(machines, pair.target) as nodes, nodes.user(WITHOUT_MODEL.get(mode.name, pair.drafter)) as user:
            for prompt in prompts[:1] if is_plain else prompts:
                request = await user.ask(
                    prompt.tokens,
                    PLAIN_TOKENS if is_plain else given.tokens,
                    temperature=given.temperature,
                    speculation=SPECULATION[mode.name],
                    acceptance="adaptive" if mode.is_adaptive else "exact",
                    logprobs=1,
                    caller="",  # A real model's draft cache may learn from answer to answer.
                )
                answers.append(Answer(prompt.dataset, request.tpot_ms / given.slowdown, request))
                note = request.stats["acceptance_note"]
                print(f"{prompt.dataset} {prompt.index}: {mode} {answers[-1].tpot_ms:.1f} ms {note}", file=sys.stderr)
    return answers


async def _ask_rpc(
    gpus: Gpus,
    uplink: Uplink,
    pair: Pair,
    target: TargetModel,
    mode: Mode,
    prompts: Sequence[Prompt],
    given: argparse.Namespace,
) -> list[Answer]:
    answers = []
    async with rpc_machines(given.rpc, pair.target, gpus, given.machines, uplink) as rpc:
        for prompt in prompts:
            text = target.tokenizer.decode(prompt.tokens, skip_special_tokens=False)
            answer = await rpc.ask(text, given.tokens, drafter=pair.drafter, drafts=mode.drafts)
            answers.append(Answer(prompt.dataset, 1000 * answer.tpot_seconds / given.slowdown))
            print(f"{prompt.dataset} {prompt.index}: {mode} {answers[-1].tpot_ms:.1f} ms", file=sys.stderr)
    return answers


def _speed_table(title: str, answers: Mapping[Mode, Sequence[Answer]]) -> Table:
    tpots = {mode: geometric_mean(answer.tpot_ms for answer in each) for mode, each in answers.items()}
    baselines = {
        "over off": tpots.get(Mode("off")),
        "over recall": tpots.get(Mode("recall")),
        "over the best RPC": min((tpot for mode, tpot in tpots.items() if mode.drafts), default=None),
    }
    known = {name: tpot for name, tpot in baselines.items() if tpot}
    table = Table("mode", "TPOT, ms", *known, title=title)
    for mode, tpot in tpots.items():
        table.add_row(str(mode), f"{tpot:.1f}", *(f"{baseline / tpot:.2f}" for baseline in known.values()))
    return table


def _dataset_table(answers: Mapping[Mode, Sequence[Answer]]) -> Table:
    [plain] = answers[Mode("off")]
    title = "Against plain decoding, with 95 % intervals"
    table = Table("mode", "dataset", "speed-up", "first candidate right", title=title)
    for mode in [mode for mode in answers if mode.name != "off"]:
        for dataset in dict.fromkeys(answer.dataset for answer in answers[mode]):
            own = [answer for answer in answers[mode] if answer.dataset == dataset]
            speedup = "{:.2f} ({:.2f} to {:.2f})".format(*mean_ratio([plain.tpot_ms / answer.tpot_ms for answer in own]))
            right = first_choices_right([answer.request for answer in own if answer.request])
            table.add_row(str(mode), dataset, speedup, f"{right:.2f}" if right else "")
    return table


def _adaptive_table(answers: Mapping[Mode, Sequence[Answer]]) -> Table:
    columns = ("speed-up", "tokens that are not greedy, %", "log-probability per token, nats", "its change")
    table = Table("mode", *columns, title="Adaptive against exact acceptance, with 95 % intervals")
    for mode, relaxed in answers.items():
        if not mode.is_adaptive:
            continue
        pairs = list(zip(answers[replace(mode, is_adaptive=False)], relaxed, strict=True))
        requests = [answer.request for answer in relaxed if answer.request]
        table.add_row(
            mode.name,
            "{:.2f} ({:.2f} to {:.2f})".format(*mean_ratio([exact.tpot_ms / other.tpot_ms for exact, other in pairs])),
            f"{100 * total(requests, 'relaxed') / total(requests, 'new_tokens'):.1f}",
            f"{fmean(map(_log_prob, relaxed)):.2f}",
            "{:+.2f} ({:+.2f} to {:+.2f})".format(
                *mean_interval([_log_prob(other) - _log_prob(exact) for exact, other in pairs])
            ),
        )
    return table


def _log_prob(answer: Answer) -> float:
    """Return the target's mean log-probability of an answer's tokens, in nats."""
    assert answer.request is not None
    log_probs = [log_prob for log_prob in answer.request.log_probs if log_prob is not None]
    assert len(log_probs) == answer.request.stats["new_tokens"], "a mean without the relaxed tokens would hide the loss"
    return fmean(log_probs)
