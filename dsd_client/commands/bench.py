"""`dsd-client bench`: compare decoding modes on the user's own swarm, model and prompts."""

import json
import sys
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import cast

from rich.console import Console

from dsd_client.bench.acceptance_report import AcceptanceReport
from dsd_client.bench.comparison import (
    HEAD_MODES,
    LINEAR,
    MODES,
    OFF,
    STREAMING,
    ChatPrompt,
    Comparison,
    Mode,
    Plan,
    compare,
    fitting,
)
from dsd_client.bench.questions import EvalSet, read_eval_set, read_prompts, synthetic_problems
from dsd_client.bench.report import ComparisonReport, require_report_directory
from dsd_client.client import Client
from dsd_client.commands.demo import PROMPTS
from dsd_client.commands.options import GenerationOptions
from dsd_client.conversation_options import AcceptanceMode, ConversationOptions
from dsd_core.errors import UsageError
from dsd_engine.chat.template import template_source
from dsd_engine.weights import toy_model

BASELINE_MODES: tuple[AcceptanceMode, ...] = ("late", "fixed")
MIN_TABLE_WIDTH = 120
"""Minimum width of a result table, in characters. Truncating it to a narrow terminal would make it unreadable."""
EMPTY_ANSWERS = "warning: {} of {} prompts got an empty answer, which measures nothing; use other prompts, or check --stop"

Report = Callable[[str, Comparison], ComparisonReport]
"""A function that builds a report from a description of the run and its measurements."""


@dataclass(frozen=True, slots=True)
class Bench:
    """The inputs and outputs of a benchmark run. Results go to stdout as a table or JSON, and to files in `out`."""

    prompts: Path | None
    limit: int
    repeats: int
    out: Path | None
    as_json: bool

    def __post_init__(self) -> None:
        if self.out is not None:
            require_report_directory(self.out)

    async def measure(
        self,
        options: GenerationOptions,
        prompts: Sequence[str],
        modes: Sequence[Mode],
        report: Report | None = None,
        messages: Collection[str] = (),
    ) -> tuple[str, Comparison]:
        """Run every mode on the prompts, and return the target model's name and the measurements.

        If `report` is given, completed measurements are published even when the run is interrupted. Progress goes to stderr.
        The prompts among `messages` go through the model's chat template, if it has one.
        """
        comparison = Comparison()
        async with Client(**{**options.client, "keep": False}) as client:  # No prefix cache: every mode must prefill.
            in_chat = messages if template_source(client.target.tokenizer) else ()
            asked = [ChatPrompt(client.target, prompt) if prompt in in_chat else prompt for prompt in prompts]
            fits = fitting(client.target, asked, options.max_new_tokens, await client.context_length())
            if len(fits) < len(prompts):
                print(f"{len(prompts) - len(fits)} of {len(prompts)} prompts are too long, and left out", file=sys.stderr)
            if modes is MODES and await client.has_draft_head():
                modes = (*MODES, *HEAD_MODES)
            shared = cast(ConversationOptions, dict(options.conversation))
            lookahead = shared.pop("lookahead")  # It applies only to blocking speculation.
            plan = Plan(
                prompts=fits,
                modes=[replace(mode, options={**shared, **mode.options}) for mode in modes],
                max_new_tokens=options.max_new_tokens,
                repeats=self.repeats,
                lookahead=lookahead,
                stop=options.stop,
                sampling=replace(client.target.sampling, **options.sampling),
            )
            try:
                with Console(stderr=True).status("measuring") as status:
                    await compare(client, plan, say=status.update, into=comparison)
            finally:
                if report and comparison.figures:
                    self.publish(report(f"{client.target.name}, prompts: {len(fits)}", comparison))
            if empty := comparison.empty_answers:
                print(EMPTY_ANSWERS.format(empty, len(comparison.prompts)), file=sys.stderr)
            return client.target.name, comparison

    def publish(self, report: ComparisonReport) -> None:
        console = Console()
        console.width = max(console.width, MIN_TABLE_WIDTH)
        print(json.dumps(report.as_json())) if self.as_json else console.print(report.table())
        if self.out is not None:
            report.write(self.out)


async def bench(options: GenerationOptions, bench: Bench) -> None:
    """Benchmark every speculation mode and publish the report."""
    prompts = read_prompts(bench.prompts, bench.limit) if bench.prompts else PROMPTS[: bench.limit]
    await bench.measure(options, prompts, MODES, lambda about, found: ComparisonReport("bench", about, {"": found}))


async def bench_adaptive(
    options: GenerationOptions, bench: Bench, tolerances: Sequence[float], latency_factor: float | None
) -> None:
    """Benchmark adaptive acceptance against exact, late and fixed acceptance, at each of `tolerances` (nats)."""
    if bench.prompts is None and not options.client["model"]:
        options = replace(options, client={**options.client, "model": toy_model.TARGET_NAME})
    questions = _questions(options, bench)
    relaxed = [mode.relaxed(nats, latency_factor) for mode in (LINEAR, STREAMING) for nats in tolerances]
    relaxed += [LINEAR.relaxed(nats, latency_factor, rival) for rival in BASELINE_MODES for nats in tolerances]

    def report(about: str, found: Comparison) -> AcceptanceReport:
        title = f"{about}, {questions.name}: right, lost and unchanged against the exact mode"
        return AcceptanceReport("adaptive", title, {"": found}, questions={"": questions})

    await bench.measure(options, questions.prompts, (OFF, LINEAR, STREAMING, *relaxed), report, questions.prose)


def _questions(options: GenerationOptions, bench: Bench) -> EvalSet:
    if bench.prompts:
        return read_eval_set(bench.prompts, bench.limit)
    if toy_model.name_of(options.client["model"]) == toy_model.TARGET_NAME:
        return synthetic_problems(bench.limit)
    raise UsageError("synthetic problems suit only the embedded target", "pass your own file with --prompts")
