"""Time `dsd use` between two cached models, while users keep sending requests.

    python -m benchmarks switch [--models A B] [--memory GIB] [--repeats N]

Two `dsd up` on loopback stand for two machines, each with half of this machine's cores. One user streams answers back to back
from each machine's gateway, without naming a model. A first switch to B fills the cache, and is not counted. The target is a
switch in under 15 s, with no failed request.
"""

import argparse
import asyncio
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from rich.console import Console
from rich.table import Table

from dsd_core.system.tasks import in_background
from testbed.machines.homes import (
    STEP_SECONDS,
    Users,
    printed,
    up,
    url_once_serving,
    use,
)

MODELS = ("smollm2", "HuggingFaceTB/SmolLM2-360M-Instruct:Q8_0")
ROWS = ("dsd use, s", "first new answer, s", "requests", "failed requests")


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs=2, default=MODELS, metavar=("A", "B"), help="the two models")
    parser.add_argument("--memory", default="0.7", help="GiB of each machine: by default, B needs both")
    parser.add_argument("--repeats", type=int, default=4, help="switches to measure")
    given = parser.parse_args(arguments)
    users, switches, answers = Users(), list[float](), list[float]()
    with tempfile.TemporaryDirectory() as directory:
        home = Path(directory, "founder")
        async with two_machines(Path(directory), given.models[0], given.memory) as (first, second):
            await use(home, given.models[1])
            async with in_background(users.keep_asking(first)), in_background(users.keep_asking(second)):
                await users.answer_after(0.0)
                for number in range(given.repeats):
                    began_at = time.perf_counter()
                    await use(home, given.models[number % 2])
                    done_at = time.perf_counter()
                    switches.append(done_at - began_at)
                    answers.append(await users.answer_after(done_at) - began_at)
    table = Table("", "median", "most", title="Switching between two cached models")
    counts: tuple[list[float], ...] = [len(users.answers) + len(users.failures)], [len(users.failures)]
    for row, values in zip(ROWS, (switches, answers, *counts), strict=True):
        table.add_row(row, f"{round(statistics.median(values), 1):g}", f"{round(max(values), 1):g}")
    Console().print(table)
    for failure in dict.fromkeys(users.failures):
        print(failure, file=sys.stderr)


@asynccontextmanager
async def two_machines(directory: Path, model: str, memory: str) -> AsyncIterator[tuple[str, str]]:
    """Run the homes `founder` and `other` in `directory`, and yield their gateways' addresses once both are ready."""
    homes = directory / "founder", directory / "other"
    async with up(homes[0], f"--memory={memory}", model) as first:
        code = await asyncio.wait_for(printed(first, r" +dsd up --join (\S+@\S+)"), STEP_SECONDS)
        async with up(homes[1], f"--memory={memory}", "--join", code):
            yield await url_once_serving(homes[0]), await url_once_serving(homes[1])


if __name__ == "__main__":
    asyncio.run(main())
