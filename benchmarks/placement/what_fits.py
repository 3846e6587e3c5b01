"""Print the tables of docs/MEMORY.md. Each figure is what `dsd plan MODEL --machines MACHINES` says.

    python -m benchmarks what_fits [--home TEXT] [--model TEXT] [--write]

A stand-in hub on the loopback address serves the models' headers, which have the true shapes. Nothing is run or timed.
`--write` instead puts all tables, and the planner's figures in the text, into this checkout's docs/MEMORY.md and README.md.
"""

import argparse
import asyncio
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from dsd_core.planning.memory.objective import AGENT_CONTEXT
from dsd_core.planning.token_rate import HOST_TIMES
from dsd_core.sizes import format_bytes
from dsd_engine.loader.find import find_model
from dsd_engine.loader.siblings import AUTO
from dsd_engine.weights.hub.catalogue import CATALOGUE
from dsd_node.draft_head import OFF
from dsd_node.forecast.machines import parse_machines
from dsd_node.forecast.swarm_plan import SwarmPlan, plan_swarm
from dsd_node.forecast.wording import one_machine_is_as_fast, plan_lines
from dsd_node.sizing import Sizing
from testbed.emulation.virtual_gpu.hollow_hub import hub_of_this_process

ROOT = Path(__file__).parents[2]
MEMORY, README = "docs/MEMORY.md", "README.md"
README_MODEL, README_HOME = "qwen3.8-27b", "11.6+11"
LINUX_HOME, WINDOWS_HOME = "11.6+11.6", "11+11"
PAIRS = ("7.6+7.6", "11.6+7.6", "11.6+11.6", "15.6+11.6", "15.6+15.6", "23.6+23.6")
"""The pairs of cards that hold each of the tables' mixtures."""
SMALLER_FILE = f"{README_MODEL}:{CATALOGUE[README_MODEL].smaller_quantisation}"


@cache
def plan_for(model: str, home: str, context: int | None = None, *, drafts: bool = True) -> SwarmPlan:
    machines = parse_machines(home, Sizing(context, drafter=AUTO if drafts else None))
    return plan_swarm(find_model(model), machines, AUTO if drafts else OFF)


@dataclass(frozen=True, slots=True)
class Table:
    """A cell for each home and model."""

    title: str
    models: Sequence[str]
    homes: Mapping[str, str]
    """The words after each value of `--machines`."""

    @property
    def heading(self) -> str:
        return _row(self.title, [f"`{name}`, {CATALOGUE[name].file_gigabytes:.0f} GB" for name in self.models])

    def row(self, home: str) -> str:
        return _row(f"`{home}`{self.homes[home]}", [cell(plan_for(model, home)) for model in self.models])


class ModelTable(Table):
    """The plans of one model, with a column for each figure."""

    @property
    def heading(self) -> str:
        columns = "tokens/s", "context", "KV cache", "weights in RAM", f"tokens/s with `--context-length {AGENT_CONTEXT}`"
        return _row(self.title, columns)

    def row(self, home: str) -> str:
        (model,) = self.models
        plan = plan_for(model, home)
        for_agents = plan if plan.context_length >= AGENT_CONTEXT else plan_for(model, home, AGENT_CONTEXT)
        kv_cache = "q8_0" if any(stage.kv_cache_type == "q8_0" for stage in plan.stages) else "f16"
        cells = _rate(plan), f"{plan.context_length:,}", kv_cache, _spilled(plan), _rate(for_agents)
        return _row(f"`{home}`{self.homes[home]}", cells)


class MixtureTable(Table):
    """The plans of one model for pairs of PCs, each compared with the better PC alone."""

    @property
    def heading(self) -> str:
        (model,) = self.models
        title = f"{self.title} for `{model}`, {CATALOGUE[model].file_gigabytes:.0f} GB"
        return _row(title, ("tokens/s", "context", "weights in RAM", "tokens/s on one PC", "the second PC"))

    def row(self, home: str) -> str:
        (model,) = self.models
        plan = plan_for(model, home)
        alone = plan.tokens_per_second if len(plan.stages) == 1 else plan.alone_tokens_per_second
        alone_rate = "does not fit" if alone is None else f"{alone:.0f}"
        cells = _rate(plan), f"{plan.context_length:,}", _spilled(plan), alone_rate, second_pc(plan)
        return _row(f"`{home}`{self.homes[home]}", cells)


@dataclass(frozen=True, slots=True)
class Report:
    """A speed that BENCHMARKS.md quotes for one card with weights in RAM."""

    model: str
    home: str
    drafts: bool
    tokens_per_second: int

    @property
    def plan(self) -> SwarmPlan:
        return plan_for(self.model, self.home, drafts=self.drafts)

    @property
    def row(self) -> str:
        title = f"`{self.model}`{' with its head' if self.drafts else ''} on `{self.home}`"
        return _row(title, [_rate(self.plan), str(self.tokens_per_second)])


TABLES = (
    ModelTable(
        "cards",
        (README_MODEL,),
        {
            "11.6": ": one of 12 GB",
            "11+11": ": two of 12 GB on Windows",
            "11.6+11": ": one of them on Linux",
            "11.6+11.6": ": both on Linux",
            "7.6+7.6": ": two of 8 GB",
            "11.6+7.6": ": 12 and 8 GB",
            "15.6+11.6": ": 16 and 12 GB",
            "15.6+15.6": ": two of 16 GB",
            "23.6": ": one of 24 GB",
        },
    ),
    ModelTable("cards, with the smaller file", (SMALLER_FILE,), dict.fromkeys(("11+11", "11.6+11", "11.6+7.6"), "")),
    MixtureTable("cards", ("qwen3.6-35b",), dict.fromkeys(PAIRS, "")),
    MixtureTable("cards", ("gemma4-26b",), dict.fromkeys(PAIRS, "")),
    Table(
        "machines",
        ("qwen3-8b", "qwen3-coder-30b", "llama3.3-70b", "gpt-oss-120b", "minimax-m2.7"),
        {
            "5.6/16+5.6/16": ", two laptops",
            "11.6+11.6": "",
            "23.6/64+23.6/64": "",
            "23.6/64+23.6/64+23.6/64": "",
            "mac32+mac32+mac32": "",
            "halo128+halo128": ", two Strix Halo",
        },
    ),
)
REPORTS_HEADING = "| one card, with weights in RAM | estimated tokens/s | reported |"
REPORTS = (
    Report(README_MODEL, "11.6", False, 5),
    Report(README_MODEL, "11.6", True, 11),
    Report("qwen3.6-35b", "11.6", False, 42),
    Report("qwen3.6-35b", "11.6", True, 81),
    Report("gemma4-26b", "7.6", False, 20),
    Report("gpt-oss-120b", "23.6/64", False, 28),
)


@dataclass(frozen=True, slots=True)
class Passage:
    """Generated text in a page, which the first group of `pattern` matches."""

    page: str
    pattern: str
    text: Callable[[], str]

    def updated(self, page: str) -> str:
        if (found := re.search(self.pattern, page)) is None:
            raise ValueError(f"{self.page} no longer has {self.pattern!r}; update the pattern in {__file__}")
        return page[: found.start(1)] + self.text() + page[found.end(1) :]


def _headline() -> str:
    homes = LINUX_HOME, WINDOWS_HOME
    linux, windows = (plan_for(README_MODEL, home) for home in homes)
    thousands = min(linux.context_length, windows.context_length) // 1000
    agent_rates = " and ".join(_rate(plan_for(README_MODEL, home, AGENT_CONTEXT)) for home in homes)
    usual = f"{_rate(linux)} tokens/s on Linux and {_rate(windows)} on Windows, with a context of {thousands},000 tokens"
    return f"{usual}. Reserving Claude Code's {AGENT_CONTEXT:,} tokens slows that to {agent_rates}"


def _example() -> str:
    plan = plan_for(README_MODEL, README_HOME)
    return "\n".join([f"With `dsd up` on {' and '.join(plan.machines)}:", *plan_lines(plan)])


def _host_times() -> str:
    return f"{1000 * HOST_TIMES.per_stage:.1f} ms for each machine and {1000 * HOST_TIMES.per_draft:.1f} ms for each draft"


def _rows_below(heading: str, rows: Callable[[], Sequence[str]]) -> Passage:
    return Passage(MEMORY, rf"{re.escape(heading)}\n.*\n((?:\|.*\n)*)", lambda: "".join(f"{row}\n" for row in rows()))


def _passage_of(table: Table) -> Passage:
    return _rows_below(table.heading, lambda: list(map(table.row, table.homes)))


FIGURES = (
    Passage(README, r"predicts\]\(docs/MEMORY\.md\S*\)\s+(.* slows that to \d+ and \d+)", _headline),
    Passage(MEMORY, r"(?s)```text\n(.*?)\n```", _example),
    Passage(MEMORY, r"(\S+ ms for each machine and \S+ ms for each draft)", _host_times),
    _rows_below(REPORTS_HEADING, lambda: [report.row for report in REPORTS]),
)


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--home", default="", help="only the machines whose names contain this")
    parser.add_argument("--model", default="", help="the same for models")
    parser.add_argument("--write", action="store_true", help="update the pages")
    given = parser.parse_args(arguments)
    with hub_of_this_process():
        await (asyncio.to_thread(write_pages) if given.write else asyncio.to_thread(print_tables, given.home, given.model))


def print_tables(home_part: str, model_part: str) -> None:
    for whole in TABLES:
        table = type(whole)(whole.title, [name for name in whole.models if model_part.lower() in name.lower()], whole.homes)
        homes = [home for home in table.homes if home_part in home]
        if table.models and homes:
            print(f"\n{table.heading}\n{'|---' * (table.heading.count('|') - 1)}|")
            for home in homes:
                print(table.row(home), flush=True)


def write_pages() -> None:
    for passage in (*FIGURES, *map(_passage_of, TABLES)):
        print(passage.text().rstrip(), flush=True)
        path = ROOT / passage.page
        path.write_text(passage.updated(path.read_text("utf-8")), "utf-8")


def cell(plan: SwarmPlan) -> str:
    """Return the tokens per second, in bold if the plan uses only one of the machines."""
    return f"**{_rate(plan)}**" if len(plan.stages) == 1 else _rate(plan)


def second_pc(plan: SwarmPlan) -> str:
    """Return what the second of two machines adds to a plan that fits."""
    if len(plan.stages) == 1:
        return "is unused"
    if plan.alone_tokens_per_second is None:
        return "is needed"
    if not one_machine_is_as_fast(plan):
        return "adds speed"
    has_context = plan.alone_context_length >= min(plan.context_length, AGENT_CONTEXT)
    return "gains little" if has_context else "adds context"


def _spilled(plan: SwarmPlan) -> str:
    return format_bytes(plan.spilled_bytes) if plan.spilled_bytes else "none"


def _rate(plan: SwarmPlan) -> str:
    return f"{plan.tokens_per_second:.0f}" if plan.fits else "no"


def _row(title: str, cells: Sequence[str]) -> str:
    return f"| {title} | {' | '.join(cells)} |"
