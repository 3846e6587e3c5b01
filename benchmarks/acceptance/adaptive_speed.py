"""Measure the speed and accuracy of adaptive acceptance over emulated links, with the embedded toy pair, greedy.

    python -m benchmarks adaptive_speed [--files GSM8K.jsonl HUMANEVAL.jsonl] [--stages 4] [--delays 10,0] [--out DIR]

Plain decoding is compared with blocking, linear and tree streaming, each exact and adaptive, on synthetic problems and on the
files. λ follows the latency: without delay it is 0 and adaptive output equals exact output. The last cell uses an always
wrong drafter, which should remove the speedup but not the accuracy. The second table checks the DSD paper's communication law
(see `communication`).
"""

import asyncio
from collections.abc import Sequence
from contextlib import closing
from dataclasses import asdict
from pathlib import Path

from benchmarks.emulation.linked_swarm import LinkedSwarm, linked_swarm
from benchmarks.emulation.wrong_drafter import WrongDrafts
from benchmarks.papers.communication import Traffic, traffic_table
from benchmarks.workload import Workload, numbers
from dsd_client.bench.acceptance_report import AcceptanceReport
from dsd_client.bench.comparison import BLOCKING, LINEAR, OFF, STREAMING, Mode, compare
from dsd_client.bench.questions import EvalSet, read_eval_set, synthetic_problems
from dsd_client.client import Client
from dsd_client.drafters.local import DrafterSource, load_drafter
from dsd_client.target_model import TargetModel
from dsd_core import embedded
from dsd_core.decoding.choice.acceptance import TOLERANCE_NATS
from dsd_core.model.compute_thread import ComputeThread


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = Workload.parser(__doc__)
    parser.add_argument("--files", type=Path, nargs="*", default=[], help="JSON lines of prompts")
    parser.add_argument("--stages", type=int, default=4, metavar="N", help="pipeline stages")
    parser.add_argument("--delays", type=numbers, default=[10, 0], metavar="MS,...", help="one-way link delay")
    parser.add_argument("--tolerances", type=numbers, default=[TOLERANCE_NATS], metavar="NATS,...", help="tolerances to test")
    parser.add_argument("--latency-factor", type=float, metavar="F", help="fixed λ [default: derived from latency]")
    parser.add_argument("--rivals", nargs="*", default=[], choices=("late", "fixed"), help="other acceptance rules to compare")
    given = parser.parse_args(arguments)
    workload = Workload.parsed(given)
    sets = [synthetic_problems(workload.prompts), *(read_eval_set(path, workload.prompts) for path in given.files)]
    modes = _modes(given.tolerances, given.latency_factor, given.rivals)
    report = AcceptanceReport("adaptive_speed", f"The embedded pair, N = {given.stages}, {workload.prompts} prompts, greedy")
    traffic: dict[str, Traffic] = {}
    async with linked_swarm(given.stages) as linked:
        for delay in given.delays:
            await linked.links.set_delay(delay / 1e3)
            for questions in sets:
                cell = f"{delay:g} ms, {questions.name}"
                await _note(cell, report, workload, linked, questions, modes)
                if delay:
                    traffic[cell] = Traffic.of(report.cells[cell], given.stages, delay)
        await linked.links.set_delay(given.delays[0] / 1e3)
        with closing(ComputeThread("drafter")) as thread:
            wrong = f"{given.delays[0]:g} ms, wrong drafter"
            await _note(wrong, report, workload, linked, sets[0], modes, _wrong_drafter(thread))
    report.details["traffic"] = {cell: asdict(found) for cell, found in traffic.items()}
    workload.publish(report, traffic_table(traffic))


def _modes(tolerances: Sequence[float], factor: float | None, rivals: Sequence[str]) -> list[Mode]:
    exact = (BLOCKING, LINEAR, STREAMING)
    adaptive = [mode.relaxed(nats, factor) for mode in exact for nats in tolerances]
    return [OFF, *exact, *adaptive, *(LINEAR.relaxed(nats, factor, rival) for rival in rivals for nats in tolerances)]


async def _note(
    cell: str,
    report: AcceptanceReport,
    workload: Workload,
    linked: LinkedSwarm,
    questions: EvalSet,
    modes: Sequence[Mode],
    drafter: DrafterSource | None = None,
) -> None:
    async with Client(linked.swarm.joins, drafter=drafter) as client:
        compared = await compare(client, workload.plan(questions.prompts, modes))
    report.questions[cell] = questions
    workload.note(report, cell, compared)


def _wrong_drafter(thread: ComputeThread) -> WrongDrafts:
    target = TargetModel.load(str(embedded.TARGET))
    right = load_drafter(str(embedded.DRAFTER), target.tokenizer, target.shape.vocab_size, thread)
    return WrongDrafts(right, target.shape.vocab_size)


if __name__ == "__main__":
    asyncio.run(main())
