"""Print the tables of docs/SIZING.md. Each cell is what `dsd plan MODEL --machines MACHINES` says.

    python -m benchmarks what_fits [--home TEXT] [--model TEXT]

A stand-in hub on the loopback address serves the models' headers, which have the true shapes. Nothing is run or timed.
"""

import argparse
import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from dsd_core.backends.find import find_model
from dsd_core.backends.siblings import AUTO
from dsd_core.hub.catalogue import CATALOGUE
from dsd_node.forecast.machines import parse_machines
from dsd_node.forecast.swarm_plan import SwarmPlan, plan_swarm
from dsd_node.forecast.wording import one_machine_is_as_good
from dsd_node.sizing import Sizing
from testbed.emulation.virtual_gpu.hollow_hub import hub_of_this_process


@dataclass(frozen=True, slots=True)
class Table:
    title: str
    models: Sequence[str]
    homes: Mapping[str, str]
    """The words after each value of `--machines`."""

    @property
    def heading(self) -> str:
        return _row(self.title, [f"`{name}`, {CATALOGUE[name].file_gigabytes:.0f} GB" for name in self.models])

    def row(self, home: str) -> str:
        title = f"`{home}`{self.homes[home]}"
        return _row(title, [cell(plan_for(model, home)) for model in self.models])


TABLES = (
    Table(
        "GPUs, GB",
        ("qwen3.8-27b", "qwen3.6-35b", "gemma4-26b", "gpt-oss-120b"),
        dict.fromkeys(("8+8", "12+8", "12+12", "16+12", "16+16", "24+8", "24+24"), ""),
    ),
    Table(
        "machines",
        ("qwen3-8b", "qwen3-coder-30b", "llama3.3-70b", "gpt-oss-120b", "minimax-m2.7"),
        {
            "6/16+6/16": ", two laptops",
            "12+12": "",
            "24/64+24/64": "",
            "24/64+24/64+24/64": "",
            "mac32+mac32+mac32": "",
            "halo128+halo128": ", two Strix Halo",
        },
    ),
)


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--home", default="", help="only the machines whose names contain this")
    parser.add_argument("--model", default="", help="the same for models")
    parser.add_argument("--predict", action="store_true", help=argparse.SUPPRESS)  # 0.9.0 documents it.
    given = parser.parse_args(arguments)
    with hub_of_this_process():
        for whole in TABLES:
            table = Table(whole.title, [name for name in whole.models if given.model.lower() in name], whole.homes)
            homes = [home for home in table.homes if given.home in home]
            if table.models and homes:
                print(f"\n{table.heading}\n{'|---' * (1 + len(table.models))}|")
                for home in homes:
                    print(await asyncio.to_thread(table.row, home), flush=True)


def plan_for(model: str, home: str) -> SwarmPlan:
    return plan_swarm(find_model(model), parse_machines(home, Sizing(drafter=AUTO)))


def cell(plan: SwarmPlan) -> str:
    """Return the slowest memory that has weights, the context, the tokens per second, and those of one machine."""
    if not plan.fits:
        return "no"
    tier = "CPU" if any(stage.cpu_layers for stage in plan.stages) else "RAM" if plan.spilled_bytes else "GPU"
    start = f"{tier}, {plan.context_length // 1000}k, {plan.tokens_per_second:.0f}"
    if len(plan.stages) == 1:
        return f"{start} **on one**"
    alone = "no" if plan.alone_tokens_per_second is None else f"{plan.alone_tokens_per_second:.0f}"
    return f"{start} (**{alone}, as good**)" if one_machine_is_as_good(plan) else f"{start} ({alone})"


def _row(title: str, cells: Sequence[str]) -> str:
    return f"| {title} | {' | '.join(cells)} |"
