"""Compare the communication that block verification saves with the DSD paper's law, on sleeping stages.

    python -m benchmarks communication [--stages 3,5,8] [--ratios 1,3,10,20] [--rate 0.8] [--out DIR]

The law (arXiv 2511.11733): with N nodes and one-way delay t1, a block that commits k tokens needs one traversal instead of k,
saving (N - 1) t1 (k - 1) / k per token. It omits the hops to and from the client; with them a traversal has N + 1 hops.
Ratios are t1 / t0, where t0 is the compute time of a traversal; the paper uses 3 to 10. The benchmark measures k and the
frames' round trips minus compute time.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import asdict

from dsd_client.cli.bench.modes import BLOCKING, OFF
from dsd_client.cli.bench.papers_report import TrafficPerToken, traffic_table
from dsd_client.cli.bench.report import ComparisonReport
from testbed.emulation.linked_swarm import compare_at, sleeping_drafts, sleeping_swarm
from testbed.emulation.sleeping_model import Agreement
from testbed.emulation.sleeping_span import StageTime
from testbed.workload import Workload, numbers

TRAVERSAL_MS = 2.0
STEP_MS = 0.5
PAPERS_LOOKAHEAD = 8


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = Workload.parser(__doc__)
    parser.add_argument("--stages", type=numbers, default=[3, 5, 8], metavar="N,...", help="pipeline stages")
    parser.add_argument("--ratios", type=numbers, default=[1, 3, 10, 20], metavar="R,...", help="link delay over compute time")
    parser.add_argument("--rate", type=float, default=0.8, metavar="P", help="acceptance rate of the first candidate")
    parser.set_defaults(lookahead=PAPERS_LOOKAHEAD)
    given = parser.parse_args(arguments)
    workload, drafts = Workload.parsed(given), sleeping_drafts(Agreement(given.rate), STEP_MS / 1e3)
    report = ComparisonReport("communication", f"Blocks of {workload.lookahead}, t0 = {TRAVERSAL_MS:g} ms")
    traffic: dict[str, TrafficPerToken] = {}
    for stages in map(int, given.stages):
        async with sleeping_swarm(stages, StageTime(TRAVERSAL_MS / stages / 1e3, 0.0)) as linked:
            for ratio in given.ratios:
                cell, delay = f"N={stages}, t1 = {ratio:g} t0", ratio * TRAVERSAL_MS
                compared = await compare_at(linked, delay, drafts, workload, (OFF, BLOCKING))
                traffic[cell] = TrafficPerToken.of(compared, stages, delay)
                report.details["traffic"] = {name: asdict(found) for name, found in traffic.items()}
                workload.note(report, cell, compared)
    workload.publish(report, traffic_table(traffic))


if __name__ == "__main__":
    asyncio.run(main())
