"""Speculation on real models, with prompts of GSM8K, HumanEval and MT-Bench.

    python -m benchmarks real_models [STEP ...] --data DIR
    python -m benchmarks real_models adaptive --help      adaptive against exact acceptance: accuracy and speed

    record    answer the prompts once, saving the target's choices and the drafter's scores; resumes where it stopped
    costs     time forward passes by row count, and sampling, hops and the controller; needs an idle machine
    replay    run the recording in virtual time: one machine per stage (--settings cpu, gpu) or shared cores (shared)
    live      run three computing nodes over emulated links; needs an idle machine, and hours for the whole grid
    report    print the saved results, or the datasets, temperatures and delays of them that the options select; and the error
              of replays that also ran live: `shared`, or with --pinned `cpu`
    plot      draw the live results and those of --settings as SVG and PNG

Without a step, all of these run. Missing model files are downloaded, converted and quantised, which needs llama.cpp's
`llama-quantize` on PATH. Ratios are geometric means over requests; `wasted` is rejected rows per output token.
"""

import argparse
import asyncio
import sys
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from importlib import import_module
from itertools import product

from benchmarks.real_models.costs import ROW_COUNTS, load_whole, measure_costs
from benchmarks.real_models.live import run_live
from benchmarks.real_models.options import COSTS, RECORDING, RESULTS, Options, add_options
from benchmarks.real_models.overhead import measure_overhead
from benchmarks.real_models.pinning import NODE_CORE, on_core
from benchmarks.real_models.plot import draw
from benchmarks.real_models.prompts import read_texts
from benchmarks.real_models.recording import read_recording, record
from benchmarks.real_models.replay import replay
from benchmarks.real_models.report import print_replay_errors, print_report
from benchmarks.real_models.results import Measurement, read_measurements
from dsd_client.drafters.recall import load_initial_cache
from dsd_client.target_model import TargetModel
from dsd_core.errors import DsdError, UsageError

REPLAY_LOOKAHEADS = (1, 2, 3, 4, 5, 7, 11, 15, 23, 31)


async def main(arguments: Sequence[str]) -> None:
    try:
        if arguments and arguments[0] == "adaptive":
            await import_module("benchmarks.real_models.adaptive").main(arguments[1:])
        else:
            await _run_steps(arguments)
    except (DsdError, OSError) as error:
        sys.exit(f"real_models: {error}")


async def _run_steps(arguments: Sequence[str]) -> None:
    steps = {"record": _record, "costs": _costs, "replay": _replay, "live": _live, "report": _report, "plot": _plot}
    parser = argparse.ArgumentParser(
        "python -m benchmarks real_models", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("steps", nargs="*", metavar="STEP")
    add_options(parser)
    given = vars(parser.parse_args(arguments))
    names = given.pop("steps") or list(steps)
    options = Options(**given)
    if unknown := set(names) - steps.keys():
        parser.error(f"there is no step {min(unknown)!r}; choose from {', '.join(steps)}")
    if options.drafter and not options.target:
        parser.error("--drafter needs --target")
    if {"record", "live"} & set(names):
        for dataset in options.datasets:  # Fail before gigabytes are downloaded.
            read_texts(options.data_directory(), dataset)
    options.out.mkdir(parents=True, exist_ok=True)
    for name in names:
        await steps[name](options)


async def _record(options: Options) -> None:
    pair, path = options.model_files(), options.path(RECORDING)
    model = TargetModel.load(pair.target)
    prompts = options.load_prompts(model)
    done = {
        (request.prompt, request.temperature)
        for request in read_recording(path)
        if len(request.answer) >= options.tokens or request.answer[-1] in model.end_tokens
    }
    with ExitStack() as stack:
        target = stack.enter_context(closing(load_whole(pair.target)))
        drafter = stack.enter_context(closing(load_whole(pair.drafter))) if pair.drafter else None
        for prompt in prompts:
            missing = [temperature for temperature in options.temperatures if (prompt, temperature) not in done]
            for request in record(target, drafter, prompt, missing, options.tokens, model.end_tokens):
                with path.open("a") as file:
                    file.write(request.to_json() + "\n")
                print(f"recorded {prompt.dataset} {prompt.index} at temperature {request.temperature:g}", file=sys.stderr)
            await asyncio.sleep(0)  # Lets a signal end the run.


async def _costs(options: Options) -> None:
    pair = options.model_files()
    with on_core(NODE_CORE if options.pinned else None):
        costs = measure_costs(pair.target, pair.drafter, options.stages)
    overhead = await measure_overhead(pair.target, options.stages)
    costs = replace(costs, overhead=overhead)
    costs.write(options.path(COSTS))
    print(f"{options.names}: ms per pass of {', '.join(map(str, ROW_COUNTS))} rows")
    for name, spans in (("all stages", costs.stages), ("drafter", [costs.drafter] if costs.drafter else [])):
        if spans:
            passes = ", ".join(f"{1000 * sum(span.decode.seconds(rows) for span in spans):.1f}" for rows in ROW_COUNTS)
            print(f"{name}: {passes}; prefill {1000 * sum(span.prefill_row_seconds for span in spans):.1f} per row")
    sampling = ", ".join(f"{1000 * seconds:.2f}" for seconds in (*overhead.greedy_seconds, *overhead.sampled_seconds))
    print(f"ms per hop: {1000 * overhead.hop_seconds:.2f}; per step of the controller: {1000 * overhead.step_seconds:.2f}")
    print(f"ms to choose from a row, greedy and sampled, each without and with top tokens: {sampling}")


async def _replay(options: Options) -> None:
    requests = [
        replace(request, verdicts=request.verdicts[: options.tokens])
        for request in read_recording(options.path(RECORDING))
        if options.selects(request.prompt.dataset, request.prompt.index, request.temperature)
    ]
    if not requests:
        raise UsageError(f"{options.path(RECORDING)} has none of these requests; run the step `record` first")
    pipelines = {setting: options.pipeline(setting, 0.0) for setting in options.settings}
    shipped = load_initial_cache(TargetModel.load(options.model_files().target))
    for setting, pipeline in pipelines.items():
        measurements = []
        for delay, temperature, mode in product(options.delays, options.temperatures, options.grid_modes(REPLAY_LOOKAHEADS)):
            selected = [request for request in requests if request.temperature == temperature]
            for request, timing in replay(selected, replace(pipeline, delay_ms=delay), mode, shipped):
                prompt = request.prompt
                measurements.append(Measurement(setting, delay, mode, prompt.dataset, prompt.index, temperature, timing))
                measurements[-1].append_to(options.path(RESULTS))
            await asyncio.sleep(0)
        print_report(str(options.names), measurements)


async def _live(options: Options) -> None:
    print_report(str(options.names), await run_live(options, options.path(RESULTS)))


async def _report(options: Options) -> None:
    print_report(str(options.names), _saved(options))
    print_replay_errors(_saved(options), "cpu" if options.pinned else "shared")


async def _plot(options: Options) -> None:
    shown = [each for each in _saved(options) if each.setting in ("live", *options.settings)]
    draw(str(options.names), shown, options.path("svg"))
    print(f"wrote {options.path('svg')} and {options.path('png')}")


def _saved(options: Options) -> list[Measurement]:
    saved = read_measurements(options.path(RESULTS))
    selected = [each for each in saved if options.selects(*each.request) and each.delay_ms in options.delays]
    if not selected:
        raise UsageError(f"{options.path(RESULTS)} has no such results; run the step `replay` or `live` first")
    return selected
