"""Speculation on real models, with prompts of GSM8K, HumanEval and MT-Bench.

    python -m benchmarks real_models [STEP ...] --data DIR
    python -m benchmarks real_models quality --help      what adaptive acceptance costs in log-probability and accuracy
    python -m benchmarks real_models answers --help      its speed on whole sampled answers, and its KL divergence

    live      run three computing nodes over emulated links, and save each request; needs an idle machine
    report    print the saved results of the selected datasets, temperatures and delays
    plot      draw them as SVG and PNG

Without a step, `live` runs. Missing model files are downloaded, converted and quantised, which needs llama.cpp's
`llama-quantize` on PATH. Ratios are geometric means over requests; `wasted` is rejected rows per output token.
"""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks.baselines.llama_rpc import RpcDrafts
from benchmarks.option_types import list_of, names_from, not_negative, positive
from benchmarks.real_models import answers, quality
from benchmarks.real_models.live import MODES, run_live
from benchmarks.real_models.options import add_options, pair_names
from benchmarks.real_models.plot import draw
from benchmarks.real_models.report import print_report
from benchmarks.real_models.results import Measurement, read_measurements
from dsd_core.errors import DsdError, UsageError

STEPS = ("live", "report", "plot")


async def main(arguments: Sequence[str]) -> None:
    try:
        if arguments and arguments[0] == "quality":
            await quality.main(arguments[1:])
        elif arguments and arguments[0] == "answers":
            await answers.main(arguments[1:])
        else:
            await _run_steps(arguments)
    except (DsdError, OSError) as error:
        sys.exit(f"real_models: {error}")


async def _run_steps(arguments: Sequence[str]) -> None:
    parser = _parser()
    given = parser.parse_args(arguments)
    if unknown := set(given.steps).difference(STEPS):
        parser.error(f"there is no step {min(unknown)!r}; choose from {', '.join(STEPS)}")
    title = str(pair_names(given))
    results = given.out / f"{title.replace(' ', '_')}.jsonl"
    given.out.mkdir(parents=True, exist_ok=True)
    for step in given.steps or ["live"]:
        if step == "live":
            print_report(title, await run_live(given, results))
        elif step == "report":
            print_report(title, _saved(given, results))
        else:
            draw(title, _saved(given, results), results.with_suffix(".svg"))
            print(f"wrote {results.with_suffix('.svg')} and {results.with_suffix('.png')}")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python -m benchmarks real_models", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("steps", nargs="*", metavar="STEP")
    add_options(parser, pair="main", datasets=["gsm8k", "mt_bench"], prompts=4, tokens=48)
    add = parser.add_argument_group("the grid; separate values by commas").add_argument
    add("--modes", type=names_from(MODES), default="off,default", metavar=",".join(MODES), help="(%(default)s)")
    add("--clients", type=names_from(("cold", "warm")), default="cold", metavar="cold,warm", help="(%(default)s)")
    add("--temperatures", type=list_of(not_negative), default="0", metavar="T,...", help="(%(default)s)")
    add("--delays", type=list_of(not_negative), default="0,10,50", metavar="MS,...", help="one way (%(default)s)")
    add("--lookaheads", type=list_of(positive), default="3", metavar="K,...", help="of blocking (%(default)s)")
    add("--off-tokens", type=positive, default=16, metavar="N", help="of each answer without speculation (%(default)s)")
    add("--out", type=Path, default=Path("build/real_models"), metavar="DIR", help="results and the plot (%(default)s)")
    add("--rpc", type=Path, metavar="DIR", help="also run llama.cpp's RPC, whose programs are in DIR")
    add("--rpc-drafts", type=list_of(RpcDrafts.parse), default="3", metavar="K[@P],...", help=RpcDrafts.__doc__)
    add("--rpc-prompts", type=positive, metavar="N", help="of each dataset that RPC answers too (all)")
    return parser


def _saved(given: argparse.Namespace, results: Path) -> list[Measurement]:
    selected = [
        each
        for each in read_measurements(results)
        if each.dataset in given.datasets and each.index < given.prompts
        if each.temperature in given.temperatures and each.delay_ms in given.delays
    ]
    if not selected:
        raise UsageError(f"{results} has no such results; run the step `live` first")
    return selected
