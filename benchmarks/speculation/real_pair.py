"""Compare all modes with computing nodes over emulated links, greedy. The default is the embedded toy pair.

    python -m benchmarks real_pair --file GSM8K.jsonl [--stages 1,2,4] [--delays 0,2,10,50] [--out DIR]

All processes share this machine, so the stages and the drafter compete for its cores.
"""

import argparse
import asyncio
from collections.abc import Sequence
from pathlib import Path

from benchmarks.emulation.linked_swarm import linked_swarm
from benchmarks.workload import Workload, first_prompts, numbers
from dsd_client.bench.comparison import compare
from dsd_client.bench.report import ComparisonReport
from dsd_client.client import Client
from dsd_core import embedded


async def main(arguments: Sequence[str] | None = None) -> None:
    given = _parser().parse_args(arguments)
    workload = Workload.parsed(given)
    prompts = first_prompts(given.file, workload.prompts)
    name = given.file.stem if given.file else "examples"
    report = ComparisonReport(f"real_pair_{name}", f"{Path(given.model).name} on {name}, {len(prompts)} prompts, greedy")
    for stages in map(int, given.stages):
        async with linked_swarm(stages, model=given.model) as linked:
            for delay in given.delays:
                await linked.links.set_delay(delay / 1e3)
                # A fresh client has no latency estimates from the previous delay.
                async with Client(linked.swarm.joins, given.model, given.drafter) as client:
                    workload.note(report, f"N={stages} {delay:g} ms", await compare(client, workload.plan(prompts)))
    workload.publish(report)


def _parser() -> argparse.ArgumentParser:
    parser = Workload.parser(__doc__)
    parser.add_argument("--file", type=Path, help="JSON lines of prompts [default: three examples]")
    parser.add_argument("--stages", type=numbers, default=[1, 2, 4], metavar="N,...", help="pipeline stages")
    parser.add_argument("--delays", type=numbers, default=[0, 2, 10, 50], metavar="MS,...", help="one-way link delay")
    parser.add_argument("--model", default=str(embedded.TARGET), help="target model")
    parser.add_argument("--drafter", help="draft model [default: the embedded drafter]")
    return parser


if __name__ == "__main__":
    asyncio.run(main())
