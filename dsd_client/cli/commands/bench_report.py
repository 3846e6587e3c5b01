"""`dsd-client bench --report`: measure the user's swarm within a time limit, and write a report that is safe to share."""

import asyncio
import sys
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path

from rich.console import Console
from rich.markdown import Markdown
from rich.text import Text

from dsd_client.cli.bench.expert_cache import measuring_expert_caches
from dsd_client.cli.bench.markdown_report import render, render_brief
from dsd_client.cli.bench.modes import HEAD_MODES, MODES
from dsd_client.cli.bench.report import require_writable_directory, unwritable
from dsd_client.cli.bench.stage_profile import graph_counts
from dsd_client.cli.bench.swarm_facts import gather_facts
from dsd_client.cli.bench.timed_run import DEPTH, PROMPTS, RunEnding, TimedRun
from dsd_client.cli.commands.options import GenerationOptions
from dsd_client.swarm.client import SwarmClient
from dsd_core.errors import DsdError, TimedOut

BUDGET_SECONDS = 240.0
"""The time for loading, connecting and measuring. The rest of five minutes is left for closing stalled sessions."""
PREFILL_SHARE = 0.5
"""The share of the measuring time that is left for long prompts. They go last, since their passes outlast a timeout."""
NEW_TOKENS = 128
"""The default length of a completion: enough for speculation to settle, and short enough for all prompts at 10 tokens/s."""
SEED = 1
"""The default seed, so that reports on one model time the same texts."""
FILE_STEM = "dsd-report"


class Countdown:
    """Shows the current measurement, and the time until the whole run's `deadline`, which is read anew for each redraw."""

    def __init__(self, deadline: float) -> None:
        self._deadline = deadline
        self._step = "connecting"

    def say(self, step: str) -> None:
        self._step = step

    def __rich__(self) -> Text:
        return Text(f"{max(0.0, self._deadline - time.monotonic()):.0f} s left at most: {self._step}")


async def bench_report(options: GenerationOptions, directory: Path, max_prompts: int, started: float) -> None:
    """Write the report to a new file in `directory`, and print it. The budget counts from the monotonic time `started`.

    Once the swarm has been described, that happens however the run ends. The first failure of a mode is raised afterwards.
    """
    require_writable_directory(directory)
    deadline = asyncio.get_running_loop().time() + BUDGET_SECONDS - (time.monotonic() - started)
    countdown = Countdown(started + BUDGET_SECONDS)
    async with AsyncExitStack() as stack:
        status = stack.enter_context(Console(stderr=True).status(countdown))
        try:
            async with asyncio.timeout_at(deadline):
                client = await stack.enter_async_context(SwarmClient(replace(options.client, keep=False)))
                countdown.say("warming up")
                sampling = replace(client.target.sampling, **{"seed": SEED, **options.sampling, "logit_bias": ()})
                run = TimedRun(list(PROMPTS)[:max_prompts], MODES, options.limit or NEW_TOKENS, sampling)
                await run.warm_up(client)
                facts, stages = await gather_facts(client)
        except TimeoutError:
            raise TimedOut(f"the swarm and the drafter were not ready in {BUDGET_SECONDS:.0f} s", "try again later") from None
        run.route = tuple(str(stage.address) for stage in stages)
        run.count_graphs = partial(graph_counts, stages[-1])
        if facts.model.draft_head:
            run.modes = (*MODES, *HEAD_MODES)
        try:
            seconds_left = deadline - asyncio.get_running_loop().time()
            async with measuring_expert_caches(stages, run.expert_caches):
                await run.measure(client, deadline - PREFILL_SHARE * seconds_left, countdown.say)
            if run.ending is not RunEnding.FAILURE:
                await run.measure_prefill(client, deadline, countdown.say)
            if run.prefill and run.prefill.is_finished:
                await stack.aclose()  # Two drafters may not fit.
                status.start()
                countdown.say("an agent's turns")
                await _measure_depth(run, options, deadline, countdown.say)
        finally:
            status.stop()
            _publish(render(facts, run), render_brief(run), directory)
    if run.failures:
        raise next(iter(run.failures.values()))
    if run.empty_topics:
        raise DsdError(f"{len(run.empty_topics)} prompts got an empty answer", "check the model's chat template")


async def _measure_depth(run: TimedRun, options: GenerationOptions, deadline: float, say: Callable[[str], None]) -> None:
    """Time an agent's turns with a client of their own, since they need the prefix cache that the modes must not have."""
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline), SwarmClient(options.client) as client:
                await run.deep_turns.measure(client, run.max_new_tokens, deadline, say)
    except DsdError as error:
        run.failures[DEPTH] = error


def _publish(report: str, brief: str, directory: Path) -> None:
    """Write the report, and print it whole unless a terminal would scroll its main figures away."""
    path = None
    try:
        path = write_new_file(report, directory)
    finally:
        if path and sys.stdout.isatty():
            Console().print(Markdown(brief))
        else:  # Even on a full disk, the measurements are not lost.
            print(report, flush=True)
    print(f"wrote {path}; nothing was sent. To share it, paste it into a 'Benchmark report' issue", file=sys.stderr)


def write_new_file(report: str, directory: Path) -> Path:
    """Write dsd-report.md, or dsd-report-2.md and so on if that exists. Raises UsageError if the write fails."""
    for number in count(1):
        path = directory / (f"{FILE_STEM}.md" if number == 1 else f"{FILE_STEM}-{number}.md")
        if path.is_dir():  # Windows reports a directory of that name as a permission error.
            continue
        try:
            with path.open("x", encoding="utf-8") as file:
                file.write(report)
            break
        except FileExistsError:
            continue
        except OSError as error:
            raise unwritable(directory, error) from None
    return path
