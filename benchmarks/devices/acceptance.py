"""Compare a real draft model with the draft cache on emulated machines, at the speed that real acceptance allows.

    python -m benchmarks devices acceptance --target TARGET --drafter DRAFTER --data DIR

The times of GPUs and links are multiplied by --slowdown, so that the real computation hides in the sleep, and the results are
divided by it. That shrinks DSD's own overhead too. Each drafter has one client for all prompts, which starts cold. Both run at
once, each on machines of its own, since they mostly sleep; `CPU overrun` shows whether this machine kept up. Times are
geometric means.
"""

import argparse
import asyncio
import sys
from collections.abc import Sequence
from statistics import geometric_mean

from rich.console import Console
from rich.table import Table

from benchmarks.devices import settings
from benchmarks.devices.machines import emulated_machines
from benchmarks.devices.requests import Request, overrun
from benchmarks.devices.settings import Setting
from benchmarks.devices.swarm import swarm
from benchmarks.drafts.record import chat_prompt
from benchmarks.option_types import positive
from benchmarks.real_models.options import add_options, pair_files, pair_names
from benchmarks.real_models.prompts import DATASETS, Prompt, load_prompts
from dsd_client.processing.target_model import TargetModel
from dsd_engine.loader.find import find_model
from testbed.emulation.device_time import Gpus
from testbed.emulation.gpu_profiles import LINKS, PROFILES

DRAFT_CACHE = "recall"


def _parser() -> argparse.ArgumentParser:
    parser = settings.step_parser("acceptance", __doc__)
    add_options(parser, pair="small", datasets=DATASETS, prompts=2, tokens=48)
    add = parser.add_argument
    add("--profile", choices=PROFILES, default="dense", help="(%(default)s)")
    add("--machines", type=positive, default=3, metavar="N", help="(%(default)s)")
    add("--link", choices=LINKS, default="unlimited", help="(%(default)s)")
    add("--temperature", type=float, default=0.0, metavar="T", help="(%(default)s)")
    add("--ask", action="append", metavar="TEXT", help="a question of your own, instead of the datasets; may be repeated")
    add("--slowdown", type=positive, default=12, metavar="N", help="the factor on all times (%(default)s)")
    return parser


async def main(arguments: Sequence[str]) -> None:
    given = _parser().parse_args(arguments)
    pair = pair_files(given)
    target = TargetModel.load(pair.target)
    prompts = load_prompts(given.data, given.datasets, range(given.prompts), target)
    if given.ask:
        prompts = [Prompt("question", index, chat_prompt(target, text)) for index, text in enumerate(given.ask)]
    setting = Setting(given.profile, given.machines, given.link)
    drafter_layers = find_model(pair.drafter).shape.num_layers
    gpus = Gpus(PROFILES[given.profile], target.shape.num_layers, drafter_layers, slowdown=given.slowdown)

    async def answer_all(drafter: str) -> list[Request]:
        requests = []
        with emulated_machines(gpus, given.machines, settings.slowed(setting.uplink, given.slowdown)) as machines:
            async with swarm(machines, pair.target) as nodes, nodes.user(drafter) as user:
                for prompt in prompts:
                    # With one caller, the draft cache may learn from answer to answer.
                    request = await user.ask(
                        prompt.tokens, given.tokens, temperature=given.temperature, speculation="streaming", caller=""
                    )
                    requests.append(request)
                    tpot_ms = request.tpot_ms / given.slowdown
                    print(f"{prompt.dataset} {prompt.index}: {drafter} {tpot_ms:.1f} ms", file=sys.stderr)
        return requests

    async with asyncio.TaskGroup() as tasks:
        with_model = tasks.create_task(answer_all(pair.drafter))
        with_cache = tasks.create_task(answer_all(DRAFT_CACHE))
    title = f"{pair_names(given)}: {setting}, times x {given.slowdown}"
    _print_report(title, with_model.result(), with_cache.result(), given.slowdown)


def _print_report(title: str, with_model: Sequence[Request], with_cache: Sequence[Request], slowdown: int) -> None:
    model_ms = geometric_mean(request.tpot_ms for request in with_model) / slowdown
    cache_ms = geometric_mean(request.tpot_ms for request in with_cache) / slowdown
    table = Table("drafter", "TPOT, ms", "speed over the draft cache", title=title)
    for name, tpot_ms in (("draft model", model_ms), ("draft cache", cache_ms)):
        table.add_row(name, f"{tpot_ms:.1f}", f"{cache_ms / tpot_ms:.2f}")
    decoding = [piece for request in (*with_model, *with_cache) for piece in request.decode]
    of_stages = overrun([piece for piece in decoding if piece.is_stage])
    of_drafters = overrun([piece for piece in decoding if not piece.is_stage])
    caption = f"CPU overrun: {of_stages:.2f} of the stages' time, {of_drafters:.2f} of the drafters'"
    Console(width=settings.TABLE_WIDTH).print(table, caption)
