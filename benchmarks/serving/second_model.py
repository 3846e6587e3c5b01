"""Measure what two models cost each other under `dsd up --also`, while requests alternate between them.

    python -m benchmarks second_model [--models LARGE SMALL] [--repeats N]

Three `dsd up` run on loopback: one for each model alone, and one for both. They take turns, with one request at a time.
Each request adds a line to a text that its model has cached, as an agent's turn or a keystroke does.
Requests that overlap would share the device.
"""

import argparse
import asyncio
import json
import statistics
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path

import httpx
from rich.console import Console
from rich.table import Table

from testbed.machines.homes import STEP_SECONDS, up, url_once_serving

MODELS = ("HuggingFaceTB/SmolLM2-360M-Instruct:Q8_0", "smollm2")
ROWS = ("large", "small")
FIRST_LINES = 30
OPTIONS = "--drafter=recall", "--prefix-cache-disk=0"


@dataclass(slots=True)
class Editor:
    """A text that grows by a line with each request for one model."""

    http: httpx.AsyncClient
    model: str
    seconds: list[float] = field(default_factory=list)
    """The TTFT of each request."""

    async def ask(self) -> None:
        lines = range(FIRST_LINES + len(self.seconds))
        prompt = "".join(f"total_{line} = price_{line} * count_{line} + tax\n" for line in lines)
        body = {"model": self.model, "prompt": prompt, "max_tokens": 4, "temperature": 0, "stream": True}
        began, arrivals = time.perf_counter(), []
        async with self.http.stream("POST", "/v1/completions", json=body) as response:
            async for line in response.raise_for_status().aiter_lines():
                if line.startswith("data: {") and json.loads(line[5:])["choices"]:
                    arrivals.append(time.perf_counter())
        self.seconds.append(arrivals[0] - began)

    @property
    def median_ms(self) -> float:
        """The median TTFT without the first request, which prefills the whole text."""
        return 1000 * statistics.median(self.seconds[1:])


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs=2, default=MODELS, metavar=("LARGE", "SMALL"), help="the two models")
    parser.add_argument("--repeats", type=int, default=15, help="requests to measure for each figure")
    given = parser.parse_args(arguments)
    large, small = given.models
    async with AsyncExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        setups = {"large": (large,), "small": (small,), "both": (large, f"--also={small}")}
        for name, words in setups.items():
            await cleanup.enter_async_context(up(directory / name, *words, *OPTIONS))
        alone = [*await _editors(directory / "large", 1, cleanup), *await _editors(directory / "small", 1, cleanup)]
        together = await _editors(directory / "both", 2, cleanup)
        for _ in range(given.repeats + 1):
            for editor in (*alone, *together):
                await editor.ask()
    table = Table("model", "alone, ms", "alternating, ms", "ratio", title="Median TTFT")
    for row, one, other in zip(ROWS, alone, together, strict=True):
        table.add_row(row, f"{one.median_ms:.0f}", f"{other.median_ms:.0f}", f"{other.median_ms / one.median_ms:.2f}")
    Console().print(table)


async def _editors(home: Path, count: int, cleanup: AsyncExitStack) -> list[Editor]:
    """Wait until a machine's gateway has `count` models ready, and return an editor for each. The default is first."""
    client = httpx.AsyncClient(base_url=await url_once_serving(home), timeout=STEP_SECONDS, trust_env=False)
    http = await cleanup.enter_async_context(client)
    async with asyncio.timeout(STEP_SECONDS):
        while True:
            swarm = (await http.get("/v1/dsd/swarm")).json()
            names = [swarm["model"], *(model["name"] for model in swarm["also"] if not model["problem"])]
            if len(names) == count:
                return [Editor(http, name) for name in names]
            await asyncio.sleep(0.5)


if __name__ == "__main__":
    asyncio.run(main())
