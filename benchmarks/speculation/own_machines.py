"""Compare all modes with the embedded drafter, on sleeping stages that replay the embedded target's completions.

    python -m benchmarks own_machines --file GSM8K.jsonl [--stages 1,4] [--delays 10,50] [--out DIR]
    python -m benchmarks own_machines --recording ANSWERS.jsonl [--model smollm2] [--drafters recall,ngram] --stages 3

With a recording (`python -m benchmarks record`) the stages replay its verdicts instead, and plain decoding is compared with
streaming for each drafter.

This approximates stages on separate machines: only their sockets, codec and sessions compete with the client for the CPU.
"""

import argparse
import asyncio
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.emulation.linked_swarm import sleeping_swarm
from benchmarks.emulation.recorded import read_recording, recorded, spread, write_recording
from benchmarks.emulation.sleeping_model import RecordedModel
from benchmarks.emulation.sleeping_span import StageTime
from benchmarks.workload import Workload, first_prompts, numbers
from dsd_client.bench.comparison import OFF, STREAMING, compare
from dsd_client.bench.report import ComparisonReport
from dsd_client.client import Client
from dsd_client.target_model import TargetModel


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = Workload.parser(__doc__)
    parser.add_argument("--file", type=Path, help="JSON lines of prompts [default: three examples]")
    parser.add_argument("--stages", type=numbers, default=[1, 4], metavar="N,...", help="pipeline stages")
    parser.add_argument("--delays", type=numbers, default=[10, 50], metavar="MS,...", help="one-way link delay")
    parser.add_argument("--frame-ms", type=float, default=3.0, metavar="MS", help="stage time per frame (tau0)")
    parser.add_argument("--node-ms", type=float, default=0.05, metavar="MS", help="stage time per row (tau1)")
    parser.add_argument("--recording", type=Path, metavar="FILE", help="recording to replay instead of the embedded target")
    parser.add_argument("--model", default="smollm2", help="model that was recorded")
    parser.add_argument("--drafters", default="recall,ngram", metavar="NAME,...", help="drafters to compare on a recording")
    given = parser.parse_args(arguments)
    workload = Workload.parsed(given)
    if given.recording:
        return await _replay(given, workload)
    prompts = first_prompts(given.file, workload.prompts)
    texts = recorded(prompts, workload.tokens)
    name = given.file.stem if given.file else "examples"
    report = ComparisonReport(f"own_machines_{name}", f"Sleeping stages: {given.frame_ms:g} + {given.node_ms:g} n ms, {name}")
    with TemporaryDirectory() as directory:
        RecordedModel.write([text.tokens for text in texts], path := Path(directory, "texts.json"))
        for stages in map(int, given.stages):
            time = StageTime(given.frame_ms / 1e3, given.node_ms / 1e3)
            async with sleeping_swarm(stages, time, texts=path) as linked:
                for delay in given.delays:
                    await linked.links.set_delay(delay / 1e3)
                    async with Client(linked.swarm.joins) as client:
                        compared = await compare(client, workload.plan([text.prompt for text in texts]))
                    workload.note(report, f"N={stages} {delay:g} ms", compared)
    workload.publish(report)


async def _replay(given: argparse.Namespace, workload: Workload) -> None:
    """Replay evenly spaced completions of a recording. The remaining ones supply verdicts off the recorded paths."""
    end = min(TargetModel.load(given.model).end_tokens)
    recording = [answer.ended_by(end) for answer in read_recording(given.recording)]
    answers = spread(recording, workload.prompts)
    asked = [answer.prompt for answer in answers]
    answers += [answer for answer in recording if answer not in answers]
    title = f"Sleeping stages: {given.frame_ms:g} + {given.node_ms:g} n ms, recorded completions of {given.model}"
    report = ComparisonReport(f"own_machines_{given.recording.stem}", title)
    time = StageTime(given.frame_ms / 1e3, given.node_ms / 1e3)
    with TemporaryDirectory() as directory:
        write_recording(answers, path := Path(directory, "answers.jsonl"))
        recorded_model = ["--recording", str(path), "--asked", str(len(asked))]
        for stages in map(int, given.stages):
            async with sleeping_swarm(stages, time, model=given.model, more=recorded_model) as linked:
                for delay in given.delays:
                    await linked.links.set_delay(delay / 1e3)
                    for drafter in given.drafters.split(","):
                        async with Client(linked.swarm.joins, given.model, drafter) as client:
                            compared = await compare(client, workload.plan(asked, (OFF, STREAMING)))
                        workload.note(report, f"N={stages} {delay:g} ms, {drafter}", compared)
    workload.publish(report)


if __name__ == "__main__":
    asyncio.run(main())
