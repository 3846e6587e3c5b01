"""Relaxed against exact acceptance: quality with the real models, and speed replayed in virtual time.

    python -m benchmarks real_models adaptive [STEP ...] --data DIR

    record    answer each prompt under each of --rules; resumes where it stopped; about 20 CPU seconds a prompt and rule
    accuracy  compare the target's log-probability of the answers, and GSM8K's final numbers, paired by prompt
    speed     replay the answers in `blocking` and the default mode; CPU costs need `real_models costs` first

Without a step, all of these run. Of the grid's options, --datasets, --prompts, --tokens, --delays, --lookaheads and --settings
apply. `real_models live --modes blocking,default --acceptance exact,adaptive` measures the same speed-ups on live nodes.
"""

import argparse
import asyncio
import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from statistics import fmean, geometric_mean

from benchmarks.real_models.adaptive_answers import Fly, Rule, Sampled, answer_all
from benchmarks.real_models.grading import final_number
from benchmarks.real_models.intervals import accuracy_change, dataset_groups, mean_interval, mean_ratio
from benchmarks.real_models.options import Options, add_options, names_from
from benchmarks.real_models.prompts import read_records
from benchmarks.real_models.recording import RecordedRequest, read_recording
from benchmarks.real_models.replay import replay
from benchmarks.real_models.results import SETTINGS, Mode
from dsd_client.bench.acceptance_report import PairedLoss
from dsd_client.drafters.recall import load_initial_cache
from dsd_client.session.relaxation import AcceptanceOptions
from dsd_client.target_model import TargetModel
from dsd_core.backends.find import find_model
from dsd_core.decoding.choice.acceptance import TOLERANCE_NATS, Exact
from dsd_core.decoding.choice.importance import CLASSES_UNKNOWN
from dsd_core.errors import UsageError
from dsd_core.model.token_classes import key_tokens

RULES = ("exact", "adaptive", "fly", "sampled")
LOOKAHEAD = 5
"""The draft length of `blocking` unless --lookaheads is given."""

Step = Callable[[Options, TargetModel], Awaitable[None]]
Answers = dict[tuple[str, int], RecordedRequest]
"""One rule's answers, by dataset and index."""


async def main(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(
        "python -m benchmarks real_models adaptive", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("steps", nargs="*", metavar="STEP")
    parser.add_argument("--tolerance", type=float, default=TOLERANCE_NATS, help="nats, for `record`; give each its own --out")
    parser.add_argument("--rules", type=names_from(RULES), default=RULES[:2], metavar=",".join(RULES), help="to record")
    add_options(parser)
    parser.set_defaults(datasets=["gsm8k"], prompts=100, tokens=256, delays=[50.0], settings=["cpu", "gpu"])
    given = vars(parser.parse_args(arguments))
    record = partial(_record, AcceptanceOptions("adaptive", given.pop("tolerance")), {"exact", *given.pop("rules")})
    steps: dict[str, Step] = {"record": record, "accuracy": _accuracy, "speed": _speed}
    names = given.pop("steps") or list(steps)
    if unknown := set(names) - steps.keys():
        parser.error(f"there is no step {min(unknown)!r}; choose from {', '.join(steps)}")
    options = Options(**given)
    if options.names.drafter is None:
        parser.error("this needs a draft model; choose another --pair, or add --drafter")
    if names != ["speed"]:
        for dataset in options.datasets:  # Fail before gigabytes are downloaded.
            read_records(options.data_directory(), dataset)
    target = TargetModel.load(options.model_files().target)
    for name in names:
        if name != "record" and not _recorded(options, "exact"):
            raise UsageError(f"{options.out} has no answers of this pair; run the step `record` first")
        await steps[name](options, target)


def _path(options: Options, dataset: str, rule: str) -> Path:
    return options.path(f"{dataset}-{rule}.jsonl")


def _recorded(options: Options, rule: str) -> Answers:
    requests = [request for dataset in options.datasets for request in read_recording(_path(options, dataset, rule))]
    return {(each.prompt.dataset, each.prompt.index): each for each in requests if each.prompt.index < options.prompts}


async def _record(asked: AcceptanceOptions, names: set[str], options: Options, target: TargetModel) -> None:
    done = set.intersection(*(set(_recorded(options, name)) for name in names))
    prompts = [prompt for prompt in options.load_prompts(target) if (prompt.dataset, prompt.index) not in done]
    if not prompts:
        return
    pair = options.model_files()
    assert pair.drafter is not None
    models = find_model(pair.target), find_model(pair.drafter)
    classes = key_tokens(target.tokenizer, target.shape.vocab_size) or CLASSES_UNKNOWN
    known: dict[str, Rule] = {"exact": Exact(), "adaptive": asked.rule(1.0, classes), "fly": Fly(), "sampled": Sampled()}
    rules = {name: rule for name, rule in known.items() if name in names}
    options.out.mkdir(parents=True, exist_ok=True)
    finished = answer_all(*models, prompts, rules, max_tokens=options.tokens, end_tokens=target.end_tokens)
    for count, answers in enumerate(finished, 1):
        for name, request in answers.items():
            with _path(options, request.prompt.dataset, name).open("a") as file:
                file.write(request.to_json() + "\n")
        print(f"recorded {count} of {len(prompts)}", file=sys.stderr)
        await asyncio.sleep(0)  # Lets a signal end the run.


async def _accuracy(options: Options, target: TargetModel) -> None:
    recorded = {rule: _recorded(options, rule) for rule in RULES}
    for dataset, rule in product(options.datasets, RULES):
        pairs = [(each, recorded[rule][key]) for key, each in recorded["exact"].items() if key in recorded[rule]]
        pairs = [pair for pair in pairs if pair[0].prompt.dataset == dataset]
        if not pairs:
            continue
        changed = [verdict.choice != verdict.top[0].token for _, each in pairs for verdict in each.verdicts]
        change, low, high = mean_interval([_log_prob(each) - _log_prob(exact) for exact, each in pairs])
        print(
            f"{dataset}, {rule}: {len(pairs)} answers of {len(changed) / len(pairs):.0f} tokens, "
            f"{fmean(changed):.1%} not greedy; log-probability {fmean(_log_prob(each) for _, each in pairs):.3f} nats a token, "
            f"{change:+.3f} to exact ({low:+.3f} to {high:+.3f})"
        )
        if dataset == "gsm8k":
            _print_gsm8k_accuracy(options, target, pairs)


def _log_prob(request: RecordedRequest) -> float:
    """Return the target's mean log-probability of an answer's tokens at temperature 1, in nats."""
    return fmean(each.log_prob for verdict in request.verdicts for each in verdict.top if each.token == verdict.choice)


def _print_gsm8k_accuracy(options: Options, target: TargetModel, pairs: Sequence[tuple[RecordedRequest, ...]]) -> None:
    """Compare the second answer of each pair with the first. An answer that reaches the token limit counts as wrong."""
    solutions = [final_number(record["answer"]) for record in read_records(options.data_directory(), "gsm8k")]

    def is_correct(request: RecordedRequest) -> bool:
        *text, last = request.answer
        return last in target.end_tokens and final_number(target.tokenizer.decode(text)) == solutions[request.prompt.index]

    exact, other = ([is_correct(request) for request in answers] for answers in zip(*pairs, strict=True))
    truncated = sum(each.answer[-1] not in target.end_tokens for _, each in pairs)
    paired = PairedLoss.between(exact, other)
    change, low, high = (100 * share for share in accuracy_change(paired))
    print(
        f"  {sum(other)} correct, {truncated} truncated; {paired.lost} lost, {paired.gained} gained: "
        f"{change:+.1f} points (95 % interval {low:+.1f} to {high:+.1f})"
    )


async def _speed(options: Options, target: TargetModel) -> None:
    """A relaxed token is replayed as the target's choice, so it saves time only if the policy had sent it.

    That flatters FLy, which would also have to wait for its window, and needs the window inside one frame of `blocking`.
    """
    shipped = load_initial_cache(target)
    recorded = {rule: _recorded(options, rule) for rule in ("exact", "adaptive", "fly")}
    modes = [*(Mode("blocking", lookahead) for lookahead in options.lookaheads or [LOOKAHEAD]), Mode("default")]
    for setting, delay, mode in product(options.settings, options.delays, modes):
        pipeline = options.pipeline(setting, delay)
        print(f"{SETTINGS[setting]}, {delay:g} ms, {mode}")
        tpots: dict[str, dict[tuple[str, int], float]] = {}
        for rule, answers in recorded.items():
            requests = [replace(each, verdicts=each.verdicts[: options.tokens]) for each in answers.values()]
            replayed = zip(answers, replay(requests, pipeline, mode, shipped), strict=True)
            tpots[rule] = {key: timing.tpot_ms for key, (_, timing) in replayed if timing.tpot_ms}  # One token has no TPOT.
            await asyncio.sleep(0)
        for rule in ("adaptive", "fly"):
            _print_speedups(rule, tpots["exact"], tpots[rule], options.datasets)


def _print_speedups(
    rule: str, exact: dict[tuple[str, int], float], relaxed: dict[tuple[str, int], float], datasets: Sequence[str]
) -> None:
    for group in dataset_groups(datasets):
        if keys := [key for key in exact if key in relaxed and key[0] in group]:
            ratio, low, high = mean_ratio([exact[key] / relaxed[key] for key in keys])
            print(
                f"  {' and '.join(group)}: exact takes {geometric_mean(exact[key] for key in keys):.1f} ms a token, "
                f"and {rule} is {ratio:.3f} times as fast (95 % interval {low:.2f} to {high:.2f}, {len(keys)} prompts)"
            )
