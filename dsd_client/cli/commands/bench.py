"""`dsd-client bench`: compare decoding modes on the user's own swarm, model and prompts."""

import json
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from importlib.metadata import version
from pathlib import Path
from typing import Any, cast

from rich.console import Console

from dsd_client.cli.bench.acceptance_report import AcceptanceReport
from dsd_client.cli.bench.comparison import BenchPlan, Comparison, compare, fitting, seeded, warm_up
from dsd_client.cli.bench.modes import BLOCKING, DSI, HEAD_MODES, LINEAR, MODES, OFF, STREAMING, Mode
from dsd_client.cli.bench.papers_report import PapersReport, TrafficPerToken
from dsd_client.cli.bench.plugins import Plugins
from dsd_client.cli.bench.questions import Question, prompt_of, read_questions, synthetic_problems
from dsd_client.cli.bench.report import print_tables, require_report_directory
from dsd_client.cli.bench.timed_run import PROMPTS
from dsd_client.cli.commands.bench_options import MAX_NODES
from dsd_client.cli.commands.options import GenerationOptions
from dsd_client.cli.emulation.linked_swarm import linked_swarm
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.config import ClientConfig
from dsd_client.swarm.conversation_options import AcceptanceMode, ConversationOptions, complete
from dsd_client.swarm.session.relaxation import AcceptanceOptions
from dsd_core.errors import DsdError, UsageError
from dsd_core.local_state.fetched_drafter import needs_fetching
from dsd_engine.weights import toy_model

BASELINE_RULES: tuple[AcceptanceMode, ...] = ("late", "fixed")
FORCED_LINEAR = replace(LINEAR, options=DSI.options)
"""The mode in which rules are compared. Where drafts do not pay, the planner would send none for a rule to judge."""
NODE_START_SECONDS = 3600.0
"""The time limit for starting the emulated swarm, whose nodes may first download a large model."""


@dataclass(frozen=True, slots=True)
class Bench:
    """The inputs and outputs of a benchmark run. Results go to stdout as tables or JSON, and to files in `out`."""

    prompts: Path | None
    limit: int
    repeats: int
    out: Path | None
    as_json: bool
    what: str = "modes"
    modes: Sequence[Mode] = ()
    """The exact modes that the user has named."""
    tolerances: Sequence[float] = ()
    delays: Sequence[float] = ()
    """The one-way delays of an emulated swarm of `nodes` stages, in ms. Without any, the user's swarm is measured."""
    nodes: int = 2
    plugins: Plugins = field(default_factory=Plugins)

    @classmethod
    def parse(cls, what: str, given: Mapping[str, Any]) -> "Bench":
        names = ("prompts", "limit", "repeats", "out", "as_json", "tolerances", "nodes")
        as_given = {name: given[name] for name in names}
        plugins = Plugins.load(given["rules"], given["signal"], given["own_drafter"])
        return cls(what=what, modes=given["modes"] or (), delays=given["delays"] or (), plugins=plugins, **as_given)

    def rows(self, *, has_draft_head: bool) -> list[Mode]:
        """Return the modes to compare, the exact ones first and those with plug-ins last."""
        modes = self._built_in_rows(has_draft_head=has_draft_head)
        drafting = [mode for mode in modes if mode != OFF and not mode.exact]
        variants = [variant for mode in drafting for variant in self.plugins.variants(mode)]
        if (self.plugins.rules or self.plugins.importance) and not variants:
            raise UsageError("no mode speculates, so no plug-in would run", "add one to --modes")
        return [*modes, *variants]

    def _built_in_rows(self, *, has_draft_head: bool) -> list[Mode]:
        if self.what == "papers":
            exact = {mode.name: mode for mode in (OFF, BLOCKING, DSI, *self.modes)}
            return [*exact.values(), *(BLOCKING.relaxed(nats) for nats in self.tolerances)]
        if self.what == "adaptive":
            modes = self.modes or (OFF, FORCED_LINEAR, STREAMING)
            drafting = [mode for mode in modes if mode != OFF]
            relaxed = [mode.relaxed(nats) for mode in drafting for nats in self.tolerances]
            rivals = [mode.relaxed(nats, rule) for mode in drafting[:1] for rule in BASELINE_RULES for nats in self.tolerances]
            return [*modes, *relaxed, *rivals]
        return list(self.modes or (*MODES, *(HEAD_MODES if has_draft_head else ())))


async def bench(options: GenerationOptions, setup: Bench) -> None:
    """Run the comparison, and publish what was measured even if it is interrupted. Progress goes to stderr.

    Raises DsdError afterwards if an answer was empty.
    """
    if setup.out is not None:
        require_report_directory(setup.out)
    if setup.plugins.drafter is not None:
        options = replace(options, client=replace(options.client, drafter=setup.plugins.drafter.value))
    run = _Run(options, setup)
    try:
        with Console(stderr=True).status("starting") as status:
            for delay_ms in setup.delays:
                await run.on_emulated_swarm(delay_ms, status.update)
            if not setup.delays:
                await run.measure("", options.client, status.update)
    finally:
        run.publish()
    figures = [figure for comparison in run.report.cells.values() for figure in comparison.figures.values()]
    if empty := sum(figure.empty_answers for figure in figures):
        raise DsdError(f"{empty} answers were empty, which measures nothing", "check the prompts, --stop and the chat template")


class _Run:
    """One call of `bench`, which adds a cell to its report for each swarm or delay."""

    def __init__(self, options: GenerationOptions, setup: Bench) -> None:
        self._options = options
        self._setup = setup
        self._require_valid_modes()
        self._questions = read_questions(setup.prompts, setup.limit) if setup.prompts else None
        self._plan: BenchPlan | None = None
        """All cells share it, and so its seed."""
        kind = PapersReport if setup.what == "papers" else AcceptanceReport
        self.report = kind("bench" if setup.what == "modes" else setup.what, "")

    def _require_valid_modes(self) -> None:
        """Raise UsageError now, instead of after the start of a swarm and the runs of other modes."""
        shared = cast(ConversationOptions, self._options.conversation)
        for mode in self._setup.rows(has_draft_head=False):
            AcceptanceOptions.of(complete({**shared, **mode.options}))

    async def on_emulated_swarm(self, delay_ms: float, say: Callable[[str], None]) -> None:
        """Measure a swarm of its own for this delay, since nodes remember the latency of their links."""
        model, stages = self._options.client.model, self._setup.nodes
        if not (isinstance(model, str) and model):
            raise UsageError("--delay starts a swarm, which needs a model", "name one with --model")
        lanes = self._options.conversation["lanes"] or 1
        if lanes * stages > MAX_NODES:
            cause = f"--delay would start {lanes * stages} nodes on this machine, but the limit is {MAX_NODES}"
            raise UsageError(cause, "lower --nodes or --lanes")
        cell = f"{delay_ms:g} ms, emulated"
        say(f"starting {lanes * stages} nodes, {delay_ms:g} ms apart")
        drafter = self._options.client.drafter
        # A node with the whole model decodes ahead, and should then draft with the model that is being measured.
        shares_drafter = stages == 1 and isinstance(drafter, str) and bool(drafter) and needs_fetching(drafter)
        options = [f"--reserve-for-drafter={drafter}"] if shares_drafter else []
        async with linked_swarm(
            model, stages, lanes=lanes, delay=delay_ms / 1e3, options=options, start_seconds=NODE_START_SECONDS
        ) as linked:
            # Without a data directory, this swarm does not become the one that later commands join.
            swarm = linked.swarm
            own = replace(self._options.client, join=swarm.joins, trust=swarm.peers, data_dir=None, insecure_loopback=False)
            comparison = await self.measure(cell, own, say)
        if isinstance(self.report, PapersReport):
            self.report.traffic[cell] = TrafficPerToken.of(comparison, stages, delay_ms)

    async def measure(self, cell: str, config: ClientConfig, say: Callable[[str], None]) -> Comparison:
        """Compare the modes with a new client, which knows no costs of an earlier cell."""
        comparison = Comparison()
        async with SwarmClient(replace(config, keep=False)) as client:  # No prefix cache: every mode must prefill.
            if self._plan is None:
                self._plan = await self._make_plan(client)
                self._describe(client, self._plan)
            say("warming up")
            await warm_up(client, self._plan)
            try:
                return await compare(client, self._plan, say, into=comparison)
            finally:
                if comparison.figures:
                    self.report.cells[cell] = comparison

    async def _make_plan(self, client: SwarmClient) -> BenchPlan:
        options = self._options
        questions = self._questions or _built_in_questions(client.target.name, self._setup.limit)
        prompts = [await prompt_of(client, question) for question in questions]
        fits = fitting(prompts, options.max_new_tokens, await client.context_length())
        if len(fits) < len(prompts):
            print(f"{len(prompts) - len(fits)} of {len(prompts)} prompts are too long, and left out", file=sys.stderr)
        shared = cast(ConversationOptions, dict(options.conversation))
        lookahead = shared.pop("lookahead")  # It applies only to blocking speculation.
        if self._setup.what == "papers" and client.has_draft_model:
            shared["head_drafts"] = "off"  # SI uses the draft model, so DSI must not choose the head.
        modes = self._setup.rows(has_draft_head=await client.has_draft_head())
        return BenchPlan(
            prompts=fits,
            modes=[replace(mode, options={**shared, **mode.options}) for mode in modes],
            max_new_tokens=options.max_new_tokens,
            repeats=self._setup.repeats,
            lookahead=lookahead,
            stop=options.stop,
            sampling=seeded(replace(client.target.sampling, **options.sampling)),
        )

    def _describe(self, client: SwarmClient, plan: BenchPlan) -> None:
        setup = self._setup
        place = f", {setup.nodes} stages on this machine" if setup.delays else ""
        self.report.title = f"{client.target.name}{place}"
        self.report.details["settings"] = {
            "dsd": version("dsd"),
            "model": client.target.name,
            "sampling": plan.sampling and asdict(plan.sampling),
            "max_new_tokens": plan.max_new_tokens,
            "stop": plan.stop,
            "repeats": plan.repeats,
            "plugins": setup.plugins.as_json(),
            "emulation": {"nodes": setup.nodes, "delays_ms": setup.delays} if setup.delays else None,
        }

    def publish(self) -> None:
        if not self.report.cells:
            return
        first = next(iter(self.report.cells.values()))
        self.report.title += f", prompts: {len(first.prompts)}"
        if self._setup.as_json:
            print(json.dumps(self.report.as_json()))
        else:
            print_tables(*self.report.tables())
        if self._setup.out is not None:
            self.report.write(self._setup.out)


def _built_in_questions(model: str, limit: int) -> list[Question]:
    if toy_model.name_of(model) == toy_model.TARGET_NAME:
        return synthetic_problems(limit)
    return [Question.of_user(message) for message in PROMPTS.values()][:limit]
