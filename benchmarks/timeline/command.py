"""Draw what all processes do between the end of one stage's pass and the start of the next.

    python -m benchmarks timeline --tokenizer VOCABULARY --template TEMPLATE --depths 500

It runs `devices agent_turns` with the same options, of which it suits one agent and one depth. Times are medians
over all rounds. Blank space is gRPC, the link, and the waking of threads. Each probe adds some tens of microseconds.
"""

import os
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from tempfile import NamedTemporaryFile
from typing import NamedTuple
from unittest.mock import patch

from benchmarks.devices import command as devices
from benchmarks.timeline import probes

MIN_SHARE = 0.25
"""Rarer gaps, and rarer steps within a gap, are no part of a typical round."""
BAR_COLUMNS = 50
PAUSES = probes.COLLECTION, "step the session", "render and tokenize a turn"
"""The steps that hold the GIL, and may be long enough for other streams to notice."""


class Step(NamedTuple):
    """A call in one process, with its start and end in monotonic seconds."""

    start: float
    end: float
    process: str
    name: str


class Gap(NamedTuple):
    """A time in which no stage computes, and the steps that begin in it."""

    start: float
    end: float
    steps: Sequence[Step]


async def main(arguments: Sequence[str]) -> None:
    if {"-h", "--help"} & set(arguments):
        print(__doc__)
    with NamedTemporaryFile() as log:
        with patch.dict(os.environ, {probes.SCRIPT_VARIABLE: probes.__file__, probes.LOG_VARIABLE: log.name}):
            await devices.main(["agent_turns", *arguments])
        print("\n".join(timeline(read_steps(Path(log.name)))))


def read_steps(log: Path) -> list[Step]:
    """Return the steps from the first token to the last, in the order of their starts."""
    lines = (line.split("\t") for line in log.read_text().splitlines())
    steps = sorted(Step(float(start), float(end), process, name) for start, end, process, name in lines)
    tokens = [index for index, step in enumerate(steps) if step.name == "detokenize"]
    return steps[tokens[0] : tokens[-1]]


def timeline(steps: Sequence[Step]) -> Iterator[str]:
    """Yield the lines of the drawing: each usual kind of gap with its steps, and the longest pauses."""
    kinds = _gaps(steps)
    for kind, gaps in sorted(kinds.items()):
        if len(gaps) >= MIN_SHARE * max(map(len, kinds.values())):
            seconds = median(gap.end - gap.start for gap in gaps)
            yield f"{kind}: {1000 * seconds:.1f} ms, {len(gaps)} times\n{'from':>7}{'for ms':>7}"
            for offset, length, label in sorted(_usual_steps(gaps)):
                bar = " " * round(BAR_COLUMNS * offset / seconds) + "#" * max(1, round(BAR_COLUMNS * length / seconds))
                yield f"{1000 * offset:7.2f}{1000 * length:7.2f}  {label:<36}|{bar[:BAR_COLUMNS]:<{BAR_COLUMNS}}|"
    for name in PAUSES:
        if pauses := [(step.end - step.start, step.process) for step in steps if step.name == name]:
            seconds, process = max(pauses)
            yield f"{name}: {len(pauses)} times, at most {1000 * seconds:.1f} ms ({process})"


def _gaps(steps: Sequence[Step]) -> dict[str, list[Gap]]:
    """Return the gaps by the passes around them. Those that wait for the drafter are a kind of their own."""
    passes = [step for step in steps if step.name == probes.PASS and step.process != "drafter"]
    kinds, starts, last = defaultdict(list), [step.start for step in steps], passes[0]
    for following in passes[1:]:
        if last.end < following.start:
            within = steps[bisect_left(starts, last.end) : bisect_left(starts, following.start)]
            sent = max((step.start for step in within if step[2:] == ("gateway", "encode the frame")), default=0.0)
            by_drafter = " -> drafter" if any(step.name == probes.PASS and step.end < sent for step in within) else ""
            within = [step for step in within if by_drafter or step.process != "drafter"]
            kinds[f"{last.process}{by_drafter} -> {following.process}"].append(Gap(last.end, following.start, within))
        last = max(last, following, key=lambda step: step.end)
    return kinds


def _usual_steps(gaps: Sequence[Gap]) -> Iterator[tuple[float, float, str]]:
    """Yield the median seconds until each step's first call and in all its calls, and its label."""
    calls = defaultdict[str, dict[float, list[Step]]](dict)
    for gap in gaps:
        for step in gap.steps:
            calls[f"{step.process}: {step.name}"].setdefault(gap.start, []).append(step)
    for label, by_gap in calls.items():
        if len(by_gap) >= MIN_SHARE * len(gaps):
            offset = median(own[0].start - start for start, own in by_gap.items())
            yield offset, median(sum(step.end - step.start for step in own) for own in by_gap.values()), label
