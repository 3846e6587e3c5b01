"""Measure a short request beside three long prompts, and what its priority costs them.

    python -m benchmarks fairness [--against CHECKOUT] [--tokens N] [--repeats N]

Two nodes with one thread each serve SmolLM2-135M through the gateway, without speculation. The short request is timed alone,
and again and again while the long prompts are prefilled. The long prompts are timed in that run, and one of them alone.
"""

import argparse
import asyncio
import statistics
from collections import defaultdict
from collections.abc import Sequence

from rich.console import Console
from rich.table import Table

from benchmarks.overhead.gateway import Requester, Timing, of_http
from benchmarks.serving.served_swarm import add_against_option, served_swarms

NODES, LONG_PROMPTS = 2, 3
SENTENCE = "The fisherman rowed out before dawn, past the last buoy, and let the nets down where the water was dark. "
SENTENCE_TOKENS = 25
SHORT_PROMPT = "Here is a long story about a fisherman, his boat and the sea, told by his daughter. Once upon a time"
SHORT_TOKENS = 24
PAUSE_SECONDS = 3.0
"""Before each short request. It outlasts the time for which a stage expects a session to go on decoding."""
SHORT_REQUESTS = 3


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_against_option(parser)
    parser.add_argument("--model", default="smollm2", help="the target model")
    parser.add_argument("--tokens", type=int, default=2000, help="of each long prompt, roughly")
    parser.add_argument("--repeats", type=int, default=2, help="runs of each measurement")
    parser.add_argument("--pause", type=float, default=PAUSE_SECONDS, metavar="SECONDS", help="before each short request")
    given = parser.parse_args(arguments)
    long_prompt = SENTENCE * (given.tokens // SENTENCE_TOKENS)
    samples: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    async with served_swarms(given.against, given.model, NODES, "--speculation", "off", "--drafter", "none") as urls:
        for _ in range(given.repeats):
            for label, url in urls.items():
                for figure, seconds in (await _measure(of_http(url), long_prompt, given.pause)).items():
                    samples[figure][label] += seconds
    table = Table("median, ms", *(f"DSD{label}" for label in urls))
    for figure, columns in samples.items():
        table.add_row(figure, *(f"{1e3 * statistics.median(column):.0f}" for column in columns.values()))
    Console(width=128).print(table)


async def _measure(ask: Requester, long_prompt: str, pause: float) -> dict[str, list[float]]:
    await ask(SHORT_PROMPT, SHORT_TOKENS)
    alone = [await ask(SHORT_PROMPT, SHORT_TOKENS) for _ in range(SHORT_REQUESTS)]
    await asyncio.sleep(pause)
    lone_prefill = await ask(long_prompt, 1)
    beside: list[Timing] = []
    async with asyncio.TaskGroup() as tasks:
        prefills = [tasks.create_task(ask(f"{number}. {long_prompt}", 1)) for number in range(LONG_PROMPTS)]
        # Passes slow down as a prompt grows, so the short requests must sample all of it.
        while (await asyncio.wait(prefills, timeout=pause))[1] or not beside:
            beside.append(await ask(SHORT_PROMPT, SHORT_TOKENS))
    ttfts = [prefill.result().first_seconds for prefill in prefills]
    return {
        "short TTFT, alone": [timing.first_seconds for timing in alone],
        "short TTFT, beside": [timing.first_seconds for timing in beside],
        "short TPOT, alone": [timing.tpot_seconds for timing in alone],
        "short TPOT, beside": [timing.tpot_seconds for timing in beside],
        "long TTFT, alone": [lone_prefill.first_seconds],
        "long TTFT, mean of three": [statistics.mean(ttfts)],
        "long TTFT, last of three": [max(ttfts)],
    }


if __name__ == "__main__":
    asyncio.run(main())
