"""Adaptive against exact acceptance on GSM8K: accuracy with the real models, and speed replayed in virtual time.

    python -m benchmarks real_models adaptive [STEP ...] --data DIR

    record    answer each problem greedily under both rules; resumes where it stopped; about 40 CPU seconds a problem
    accuracy  compare the final numbers, paired by problem
    speed     replay both answers with one machine per stage; CPU costs need `real_models costs` first

Without a step, all of these run. Of the grid's options, --prompts, --tokens, --delays and --settings apply.
"""

import argparse
import asyncio
import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from statistics import fmean

from benchmarks.real_models.adaptive_answers import answer_all
from benchmarks.real_models.adaptive_scores import accuracy_change, final_number, mean_ratio
from benchmarks.real_models.costs import GPU_LIKE, Costs
from benchmarks.real_models.options import Options, add_options
from benchmarks.real_models.prompts import read_records
from benchmarks.real_models.recording import RecordedRequest, read_recording
from benchmarks.real_models.replay import Pipeline, replay
from benchmarks.real_models.results import SETTINGS, Mode
from dsd_client.bench.acceptance_report import PairedLoss
from dsd_client.drafters.recall import load_initial_cache
from dsd_client.session.relaxation import AcceptanceOptions
from dsd_client.target_model import TargetModel
from dsd_core.backends.find import find_model
from dsd_core.decoding.choice.acceptance import TOLERANCE_NATS, Acceptance, Exact
from dsd_core.decoding.choice.importance import CLASSES_UNKNOWN
from dsd_core.errors import UsageError
from dsd_core.model.token_classes import key_tokens

ARMS = ("exact", "adaptive")

Step = Callable[[Options, TargetModel], Awaitable[None]]


async def main(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(
        "python -m benchmarks real_models adaptive", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("steps", nargs="*", metavar="STEP")
    parser.add_argument("--tolerance", type=float, default=TOLERANCE_NATS, help="nats, for `record`; give each its own --out")
    add_options(parser)
    parser.set_defaults(prompts=100, tokens=256, delays=[50.0], settings=["cpu", "gpu"])
    given = vars(parser.parse_args(arguments))
    record = partial(_record, AcceptanceOptions("adaptive", given.pop("tolerance")))
    steps: dict[str, Step] = {"record": record, "accuracy": _accuracy, "speed": _speed}
    names = given.pop("steps") or list(steps)
    if unknown := set(names) - steps.keys():
        parser.error(f"there is no step {min(unknown)!r}; choose from {', '.join(steps)}")
    options = replace(Options(**given), datasets=["gsm8k"])
    if options.names.drafter is None:
        parser.error("this needs a draft model; choose another --pair, or add --drafter")
    if names != ["speed"]:
        read_records(options.data_directory(), "gsm8k")  # Fail before gigabytes are downloaded.
    target = TargetModel.load(options.model_files().target)
    for name in names:
        if name != "record" and not _recorded(options)["exact"]:
            raise UsageError(f"{options.out} has no answers of this pair; run the step `record` first")
        await steps[name](options, target)


def _recorded(options: Options) -> dict[str, list[RecordedRequest]]:
    """Return each arm's answers to the problems that both have finished, in the same order."""
    arms = {arm: {each.prompt.index: each for each in read_recording(options.path(f"gsm8k-{arm}.jsonl"))} for arm in ARMS}
    paired = [index for index in range(options.prompts) if all(index in answers for answers in arms.values())]
    return {arm: [answers[index] for index in paired] for arm, answers in arms.items()}


async def _record(asked: AcceptanceOptions, options: Options, target: TargetModel) -> None:
    done = {request.prompt for request in _recorded(options)["exact"]}
    prompts = [prompt for prompt in options.load_prompts(target) if prompt not in done]
    if not prompts:
        return
    pair = options.model_files()
    assert pair.drafter is not None
    models = find_model(pair.target), find_model(pair.drafter)
    classes = key_tokens(target.tokenizer, target.shape.vocab_size) or CLASSES_UNKNOWN
    rules: dict[str, Acceptance] = {"exact": Exact(), "adaptive": asked.rule(1.0, classes)}
    options.out.mkdir(parents=True, exist_ok=True)
    finished = answer_all(*models, prompts, rules, max_tokens=options.tokens, end_tokens=target.end_tokens)
    for count, answers in enumerate(finished, len(done) + 1):
        for arm, request in answers.items():
            with options.path(f"gsm8k-{arm}.jsonl").open("a") as file:
                file.write(request.to_json() + "\n")
        print(f"recorded {count} of {options.prompts}", file=sys.stderr)
        await asyncio.sleep(0)  # Lets a signal end the run.


async def _accuracy(options: Options, target: TargetModel) -> None:
    """An answer that reaches the token limit counts as wrong."""
    solutions = [final_number(record["answer"]) for record in read_records(options.data_directory(), "gsm8k")]
    correct: dict[str, list[bool]] = {}
    print(f"{options.names}, GSM8K, greedy")
    for arm, requests in _recorded(options).items():
        ended = {each.prompt.index: each.answer[:-1] for each in requests if each.answer[-1] in target.end_tokens}
        solved = {index for index, answer in ended.items() if final_number(target.tokenizer.decode(answer)) == solutions[index]}
        correct[arm] = [each.prompt.index in solved for each in requests]
        relaxed = [verdict.choice != verdict.top[0].token for each in requests for verdict in each.verdicts]
        print(
            f"{arm}: {len(solved)} of {len(requests)} correct, {len(requests) - len(ended)} truncated, "
            f"{len(relaxed) / len(requests):.0f} tokens an answer, {fmean(relaxed):.1%} relaxed"
        )
    paired = PairedLoss.between(correct["exact"], correct["adaptive"])
    change, low, high = (100 * share for share in accuracy_change(paired))
    print(f"{paired.lost} lost, {paired.gained} gained: {change:+.1f} points (95 % interval {low:+.1f} to {high:+.1f})")


async def _speed(options: Options, target: TargetModel) -> None:
    """A relaxed token is replayed as the target's choice, so it saves time only if the policy had sent it."""
    if set(options.settings) != {"gpu"} and not options.path("costs.json").exists():
        raise UsageError(f"{options.path('costs.json')} is missing; run `real_models costs` first, or pass --settings gpu")
    recorded, shipped = _recorded(options), load_initial_cache(target)
    for setting, delay in product(options.settings, options.delays):
        costs = GPU_LIKE if setting == "gpu" else Costs.read(options.path("costs.json"))
        pipeline = Pipeline(costs, delay, setting == "shared")
        arms = ([timing.tpot_ms for _, timing in replay(recorded[arm], pipeline, Mode("default"), shipped)] for arm in ARMS)
        tpots = [pair for pair in zip(*arms, strict=True) if all(pair)]  # A single token has no TPOT.
        ratio, low, high = mean_ratio([exact / adaptive for exact, adaptive in tpots])
        print(
            f"{SETTINGS[setting]}, {delay:g} ms: adaptive decodes {ratio:.3f} times as fast as exact "
            f"(95 % interval {low:.2f} to {high:.2f}, {len(tpots)} problems)"
        )
        await asyncio.sleep(0)
