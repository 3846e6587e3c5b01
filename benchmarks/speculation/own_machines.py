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

from benchmarks.effort import Effort, first_prompts, numbers
from benchmarks.emulation.linked_swarm import waiting_swarm
from benchmarks.emulation.recorded import read_recording, recorded, spread, write_recording
from benchmarks.emulation.waiting_model import RecordedModel
from benchmarks.emulation.waiting_span import StageTime
from dsd_client.bench.comparison import OFF, STREAMING, compare
from dsd_client.bench.report import ComparisonReport
from dsd_client.client import Client
from dsd_client.target_model import TargetModel


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = Effort.parser(__doc__)
    parser.add_argument("--file", type=Path, help="JSON lines of prompts [default: three examples]")
    parser.add_argument("--stages", type=numbers, default=[1, 4], metavar="N,...")
    parser.add_argument("--delays", type=numbers, default=[10, 50], metavar="MS,...", help="of one way")
    parser.add_argument("--frame-ms", type=float, default=3.0, metavar="MS", help="tau0 of each stage")
    parser.add_argument("--node-ms", type=float, default=0.05, metavar="MS", help="tau1 of each stage")
    parser.add_argument("--recording", type=Path, metavar="FILE", help="of another model's answers")
    parser.add_argument("--model", default="smollm2", help="that was recorded")
    parser.add_argument("--drafters", default="recall,ngram", metavar="NAME,...", help="for a recording")
    given = parser.parse_args(arguments)
    effort = Effort.parsed(given)
    if given.recording:
        return await _replay(given, effort)
    prompts = first_prompts(given.file, effort.prompts)
    texts = recorded(prompts, effort.tokens)
    name = given.file.stem if given.file else "examples"
    report = ComparisonReport(f"own_machines_{name}", f"Waiting stages: {given.frame_ms:g} + {given.node_ms:g} n ms, {name}")
    with TemporaryDirectory() as directory:
        RecordedModel.write([text.tokens for text in texts], path := Path(directory, "texts.json"))
        for stages in map(int, given.stages):
            time = StageTime(given.frame_ms / 1e3, given.node_ms / 1e3)
            async with waiting_swarm(stages, time, texts=path) as linked:
                for delay in given.delays:
                    await linked.links.set_delay(delay / 1e3)
                    async with Client(linked.swarm.joins) as client:
                        compared = await compare(client, effort.plan([text.prompt for text in texts]))
                    effort.note(report, f"N={stages} {delay:g} ms", compared)
    effort.publish(report)


async def _replay(given: argparse.Namespace, effort: Effort) -> None:
    """Replay evenly spaced completions of a recording. The remaining ones supply verdicts off the recorded paths."""
    end = min(TargetModel.load(given.model).end_tokens)
    recording = [answer.ended_by(end) for answer in read_recording(given.recording)]
    answers = spread(recording, effort.prompts)
    asked = [answer.prompt for answer in answers]
    answers += [answer for answer in recording if answer not in answers]
    title = f"Waiting stages: {given.frame_ms:g} + {given.node_ms:g} n ms, recorded answers of {given.model}"
    report = ComparisonReport(f"own_machines_{given.recording.stem}", title)
    time = StageTime(given.frame_ms / 1e3, given.node_ms / 1e3)
    with TemporaryDirectory() as directory:
        write_recording(answers, path := Path(directory, "answers.jsonl"))
        recorded_model = ["--recording", str(path), "--asked", str(len(asked))]
        for stages in map(int, given.stages):
            async with waiting_swarm(stages, time, model=given.model, more=recorded_model) as linked:
                for delay in given.delays:
                    await linked.links.set_delay(delay / 1e3)
                    for drafter in given.drafters.split(","):
                        async with Client(linked.swarm.joins, given.model, drafter) as client:
                            compared = await compare(client, effort.plan(asked, (OFF, STREAMING)))
                        effort.note(report, f"N={stages} {delay:g} ms, {drafter}", compared)
    effort.publish(report)


if __name__ == "__main__":
    asyncio.run(main())
