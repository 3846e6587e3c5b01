"""Run two `dsd up` on emulated devices, and compare their gateways with a client that is given the drafter by hand.

    python -m benchmarks devices up

Nothing tells `dsd up` about a drafter. The thin target has the marker token of SmolLM2's family, and the first machine's model
cache holds the thin drafter under the name of that family's sibling. The second machine starts with an empty cache, and neither
reaches the hub. The thin model would fit one machine, so each is told its layers. Times are medians over the prompts.
"""

import asyncio
import os
import shutil
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from unittest.mock import patch

from rich.console import Console
from rich.table import Table

from benchmarks.devices import settings
from benchmarks.devices.decode import DRAFTER_LAYERS, LAYERS, PROMPT_TOKENS
from benchmarks.devices.device_time import PROFILES, PassLog, emulated_devices
from benchmarks.devices.requests import passes, random_prompt, timed_request
from benchmarks.emulation.thin_model import ThinPair, write_pair
from benchmarks.option_types import positive
from benchmarks.overhead.gateway import Requester, of_http
from benchmarks.overhead.home_start import printed
from benchmarks.serving.switch import up, url_once_serving
from benchmarks.workload import WIDTH
from dsd_client.client import Client
from dsd_client.emulation.local_swarm import spans
from dsd_core.backends.siblings import SIBLINGS
from dsd_core.errors import TimedOut

SIBLING = SIBLINGS[0]
MODEL_WIDTH, VOCAB_SIZE = 2048, 2048
"""The target must look large enough to gain from its sibling. A small vocabulary keeps the wide LM head cheap."""
START_SECONDS = 120.0
BY_HAND = "a client with the drafter"


async def main(arguments: Sequence[str]) -> None:
    parser = settings.step_parser("up", __doc__)
    parser.add_argument("--profile", choices=PROFILES, default="dense", help="(%(default)s)")
    parser.add_argument("--repeats", type=positive, default=3, metavar="N", help="prompts (%(default)s)")
    parser.add_argument("--tokens", type=positive, default=96, metavar="N", help="of each completion (%(default)s)")
    given = parser.parse_args(arguments)
    with TemporaryDirectory() as folder, emulated_devices(PROFILES[given.profile], LAYERS, DRAFTER_LAYERS) as log:
        pair = write_pair(Path(folder), VOCAB_SIZE, MODEL_WIDTH, LAYERS, DRAFTER_LAYERS, marker=SIBLING.marker)
        async with _two_machines(Path(folder), pair) as (code, urls), Client([code], pair.target, pair.drafter) as client:
            gateways = {name: of_http(url, temperature=0) for name, url in urls.items()}
            for name, ask in gateways.items():
                await _wait_for_drafts(name, ask, log)
            tpots: dict[str, list[float]] = {name: [] for name in (BY_HAND, *gateways)}
            for number in range(1 + given.repeats):  # The first prompt warms all three up.
                prompt = random_prompt(number, PROMPT_TOKENS)
                tpots[BY_HAND].append((await timed_request(client, log, prompt, given.tokens)).tpot_ms)
                for name, ask in gateways.items():
                    tpots[name].append(1000 * (await ask(prompt, given.tokens)).tpot_seconds)
                print(", ".join(f"{name} {times[-1]:.1f} ms" for name, times in tpots.items()), file=sys.stderr)
    table = Table("", "TPOT, ms", "relative speed", title=f"Two machines with emulated devices, {given.profile}")
    for name, times in tpots.items():
        table.add_row(name, f"{median(times[1:]):.1f}", f"{median(tpots[BY_HAND][1:]) / median(times[1:]):.2f}")
    Console(width=WIDTH).print(table)


@asynccontextmanager
async def _two_machines(folder: Path, pair: ThinPair) -> AsyncIterator[tuple[str, dict[str, str]]]:
    """Yield the swarm's join code, and the URL of each machine's gateway."""
    homes = {name: folder / name for name in ("first machine", "second machine")}
    _put_into_cache(pair.drafter, folder / "cache of the first machine")
    async with AsyncExitStack() as stack:
        code = ""
        async with asyncio.timeout(START_SECONDS):
            for (name, directory), layers in zip(homes.items(), spans(LAYERS, len(homes)), strict=True):
                cache = folder / f"cache of the {name}"
                machine = {
                    "HF_HOME": str(cache),
                    "HF_HUB_CACHE": str(cache / "hub"),
                    "HF_HUB_OFFLINE": "1",
                    "DSD_LAYERS": layers,
                }
                with patch.dict(os.environ, machine):
                    output = await stack.enter_async_context(
                        up(directory, *(("--join", code) if code else (str(pair.target),)))
                    )
                code = code or await printed(output, r" +dsd up --join (\S+@\S+)")
            urls = {name: await url_once_serving(directory) for name, directory in homes.items()}
        yield code, urls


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
    log.take()
    try:
        async with asyncio.timeout(START_SECONDS):
            number = 0
            while not passes(log.take(), of_stages=False):
                await ask(random_prompt(number := number - 1, 2 * PROMPT_TOKENS), PROMPT_TOKENS)
    except TimeoutError:
        raise TimedOut(f"the {name} used no draft model within {START_SECONDS:.0f} s; see its log above") from None
