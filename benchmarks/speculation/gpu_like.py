"""Compare all modes over emulated links, on sleeping stages with GPU-like costs (tau1 = tau0 / 20).

    python -m benchmarks gpu_like [--stages 1,4,8] [--delays 0,2,10,50] [--rate 0.7] [--out DIR]

Node processes, sockets, codec and sessions are real. At the second delay, two useless drafters are also measured: one
calibrated and one overconfident.
"""

import asyncio
from collections.abc import Sequence

from benchmarks.emulation.linked_swarm import compare_at, sleeping_drafts, sleeping_swarm
from benchmarks.emulation.sleeping_model import Agreement
from benchmarks.emulation.sleeping_span import StageTime
from benchmarks.workload import Workload, numbers
from dsd_client.bench.report import ComparisonReport

FRAME_MS = 5.0
STEP_MS = 2.0
NEVER_RIGHT = Agreement(0.0)
WRONG_AND_SURE = Agreement(0.0, shares=(0.0, 0.0, 0.0), claimed=0.9)


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = Workload.parser(__doc__)
    parser.add_argument("--stages", type=numbers, default=[1, 4, 8], metavar="N,...", help="pipeline stages")
    parser.add_argument("--delays", type=numbers, default=[0, 2, 10, 50], metavar="MS,...", help="one-way link delay")
    parser.add_argument("--rate", type=float, default=0.7, metavar="P", help="acceptance rate of the first candidate")
    given = parser.parse_args(arguments)
    workload = Workload.parsed(given)
    report = ComparisonReport("gpu_like", f"GPU-like stages: {FRAME_MS:g} + {FRAME_MS / 20:g} n ms, drafts {STEP_MS:g} ms")
    for stages in map(int, given.stages):
        async with sleeping_swarm(stages, StageTime(FRAME_MS / 1e3, FRAME_MS / 20e3)) as linked:
            for delay in given.delays:
                compared = await compare_at(linked, delay, sleeping_drafts(Agreement(given.rate), STEP_MS / 1e3), workload)
                workload.note(report, f"N={stages} {delay:g} ms", compared)
            useless_at = given.delays[min(1, len(given.delays) - 1)]
            for name, agreement in (("p = 0", NEVER_RIGHT), ("wrong", WRONG_AND_SURE)):
                compared = await compare_at(linked, useless_at, sleeping_drafts(agreement, STEP_MS / 1e3), workload)
                workload.note(report, f"N={stages} {useless_at:g} ms, {name}", compared)
    workload.publish(report)


if __name__ == "__main__":
    asyncio.run(main())
