"""Run two `dsd up` on emulated machines, and compare their gateways with a client that is given the drafter by hand.

    python -m benchmarks devices up

Nothing tells `dsd up` about a drafter. The wide target has the marker token of SmolLM2's family, and the first machine's model
cache holds the wide drafter under the name of that family's sibling. The second machine starts with an empty cache, and neither
reaches the hub. The wide model would fit one machine, so each is told its layers. Times are medians over the prompts.
"""

import asyncio
import math
import shutil
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from rich.console import Console
from rich.table import Table

from benchmarks.devices import settings
from benchmarks.devices.decode import PROMPT_TOKENS
from benchmarks.devices.machines import Machine, Machines, emulated_machines
from benchmarks.devices.requests import passes, random_prompt
from benchmarks.devices.swarm import PORT, Swarm
from benchmarks.option_types import positive
from benchmarks.overhead.gateway import Requester, Timing, of_http
from dsd_client.emulation.local_swarm import spans
from dsd_core.errors import TimedOut
from dsd_engine.loader.siblings import MIN_SIZE_RATIO, SIBLINGS
from testbed.emulation.device_time import Gpus, PassLog
from testbed.emulation.gpu_profiles import LINKS, PROFILES
from testbed.emulation.thin_model import ThinPair
from testbed.emulation.wide_model import write_pair
from testbed.machines.homes import on_half_the_cores, printed, url_once_serving

SIBLING = SIBLINGS[0]
NAMES = ("first machine", "second machine")
START_SECONDS = 120.0
BY_HAND = "a client with the drafter"


async def main(arguments: Sequence[str]) -> None:
    parser = settings.step_parser("up", __doc__)
    parser.add_argument("--profile", choices=PROFILES, default="dense", help="(%(default)s)")
    settings.add_repeats_option(parser)
    parser.add_argument("--tokens", type=positive, default=96, metavar="N", help="of each completion (%(default)s)")
    given = parser.parse_args(arguments)
    profile = PROFILES[given.profile]
    # The target must look large enough to gain from its sibling.
    least_layers = MIN_SIZE_RATIO * SIBLING.num_layers * (SIBLING.hidden_size / profile.width) ** 2
    gpus = Gpus(profile, len(NAMES) * math.ceil(least_layers / len(NAMES)))
    with TemporaryDirectory() as folder, emulated_machines(gpus, len(NAMES), LINKS["lan"]) as machines:
        pair = write_pair(Path(folder), profile.width, gpus.target_layers, marker=SIBLING.marker)
        async with _dsd_up(machines, pair, gpus) as (nodes, gateways), nodes.user(pair.drafter) as user:
            for name, ask in gateways.items():
                await _wait_for_drafts(name, ask, machines.log)
            tpots: dict[str, list[float]] = {name: [] for name in (BY_HAND, *gateways)}
            for number in range(1 + given.repeats):  # The first prompt warms all three up.
                prompt = random_prompt(number, PROMPT_TOKENS)
                tpots[BY_HAND].append((await user.ask(prompt, given.tokens)).tpot_ms)
                for name, ask in gateways.items():
                    tpots[name].append(1000 * (await ask(prompt, given.tokens)).tpot_seconds)
                print(", ".join(f"{name} {times[-1]:.1f} ms" for name, times in tpots.items()), file=sys.stderr)
    table = Table("", "TPOT, ms", "relative speed", title=f"Two emulated machines on a LAN, {given.profile}")
    for name, times in tpots.items():
        table.add_row(name, f"{median(times[1:]):.1f}", f"{median(tpots[BY_HAND][1:]) / median(times[1:]):.2f}")
    Console(width=settings.TABLE_WIDTH).print(table)


@asynccontextmanager
async def _dsd_up(machines: Machines, pair: ThinPair, gpus: Gpus) -> AsyncIterator[tuple[Swarm, dict[str, Requester]]]:
    """Start `dsd up` on each machine, and yield their swarm and their gateways."""
    _put_into_cache(pair.drafter, machines.all[0].folder / "cache")
    async with AsyncExitStack() as stack:
        join = ""
        async with asyncio.timeout(START_SECONDS):
            for machine, layers in zip(machines.all, spans(gpus.target_layers, len(NAMES)), strict=True):
                cache = machine.folder / "cache"
                variables = f"HF_HOME={cache}", f"HF_HUB_CACHE={cache / 'hub'}", f"DSD_LAYERS={layers}"
                command = sys.executable, "-m", "dsd_launcher", "up", f"--data-dir={machine.folder / 'home'}", "--no-browser"
                arguments = ("--join", join) if join else (str(pair.target),)
                output = await stack.enter_async_context(on_half_the_cores(*machine.launcher, *variables, *command, *arguments))
                join = join or await printed(output, r" +dsd up --join ([\w-]+)\S*") + f"@{machine.host.ip}:{PORT}"
            gateways = {name: await _gateway(machine) for name, machine in zip(NAMES, machines.all, strict=True)}
        yield Swarm(machines, str(pair.target), join), gateways


async def _gateway(machine: Machine) -> Requester:
    ask = of_http(await url_once_serving(machine.folder / "home"), temperature=0)

    async def ask_there(prompt: str, tokens: int) -> Timing:
        with machine.host.entered():  # No other task opens a socket meanwhile.
            return await ask(prompt, tokens)

    return ask_there


def _put_into_cache(drafter: Path, cache: Path) -> None:
    """Store the drafter as the hub's client would have stored the sibling."""
    repository, _, quantisation = SIBLING.gguf.partition(":")
    directory, commit = cache / "hub" / f"models--{repository.replace('/', '--')}", "0" * 40
    for part in ("refs", f"snapshots/{commit}"):
        (directory / part).mkdir(parents=True)
    (directory / "refs/main").write_text(commit)
    shutil.copy(drafter, directory / f"snapshots/{commit}/drafter-{quantisation}.gguf")


async def _wait_for_drafts(name: str, ask: Requester, log: PassLog) -> None:
    """Send requests until a draft model computes for one. Raises TimedOut."""
    started = time.monotonic()
    try:
        async with asyncio.timeout(START_SECONDS):
            number = 0
            while not passes(log.since(started), of_stages=False):
                await ask(random_prompt(number := number - 1, 2 * PROMPT_TOKENS), PROMPT_TOKENS)
    except TimeoutError:
        raise TimedOut(f"the {name} used no draft model within {START_SECONDS:.0f} s; see its log above") from None
