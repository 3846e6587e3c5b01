"""Measures what adaptive acceptance gains in speed and costs in quality, on real models and without a network.

    python -m benchmarks real_models quality --data DIR

Each prompt is answered under exact acceptance and under each of --rules, which takes about 10 CPU seconds a prompt and rule.
The models' outputs are saved under --out, so the same command resumes. The answers are compared by the target's
log-probability, GSM8K's by their final numbers, and with --execute HumanEval's by their tests. Their drafts and verdicts are
replayed on three simulated homes for the speed. Ratios are geometric means, and all intervals are paired, at 95 %.
"""

import argparse
import asyncio
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import cache, partial
from itertools import groupby
from pathlib import Path
from statistics import fmean, geometric_mean
from typing import Literal, cast

from benchmarks.option_types import names_from, positive
from benchmarks.real_models.humaneval import passes_tests, require_sandbox
from benchmarks.real_models.intervals import accuracy_change, mean_interval, mean_ratio
from benchmarks.real_models.options import add_options, pair_files, pair_names
from benchmarks.real_models.prompts import load_prompts, read_records
from benchmarks.real_models.quality_answers import SAMPLED_TEMPERATURE, Answer
from benchmarks.real_models.recording import Recording, finish_all
from benchmarks.real_models.replay import replayed_seconds
from dsd_client.cli.bench.grading import final_number
from dsd_client.cli.bench.intervals import PairedLoss
from dsd_client.processing.target_model import TargetModel
from dsd_client.swarm.session.relaxation import AcceptanceOptions
from dsd_client.swarm.session.token_classes import key_tokens, token_texts
from dsd_core.errors import UsageError
from dsd_core.speculation.acceptance.acceptance import TOLERANCE_NATS, Acceptance, Exact
from dsd_core.speculation.acceptance.importance import CLASSES_UNKNOWN
from dsd_core.speculation.acceptance.zones import Zones
from dsd_engine.loader.find import find_model
from dsd_engine.model.interface import Span

RULES = ("exact", "adaptive", "sampled")

Pairs = Sequence[tuple[Answer, Answer]]
"""Each prompt's exact answer, and its answer under another rule."""


async def main(arguments: Sequence[str]) -> None:
    given = _parser().parse_args(arguments)
    if given.int8 and not given.target:
        raise UsageError("--int8 needs safetensors models; name them with --target and --drafter")
    if given.execute:
        require_sandbox()
    pair = pair_files(given)
    target = TargetModel.load(pair.target)
    indices = range(given.first - 1, given.first - 1 + given.prompts)
    prompts = load_prompts(given.data, given.datasets, indices, target, two_shot=given.two_shot)
    classes = key_tokens(target.tokenizer, target.shape.vocab_size) or CLASSES_UNKNOWN
    adaptive = AcceptanceOptions("adaptive", given.tolerance).rule(1.0, classes)
    # Plain sampling is a yardstick for how much log-probability users already give up.
    known: dict[str, tuple[Acceptance, float]]
    known = {"exact": (Exact(), 0.0), "adaptive": (adaptive, 0.0), "sampled": (Exact(), SAMPLED_TEMPERATURE)}
    rules = list(dict.fromkeys(("exact", *given.rules)))
    texts = token_texts(target.tokenizer, target.shape.vocab_size)
    groups = [
        [Answer(each, *known[rule], pair, Zones(texts, each.tokens), target, given.tokens) for rule in rules]
        for each in prompts
    ]
    name = str(pair_names(given)).replace(" ", "_") + ("_int8" if given.int8 else "")
    load = partial(load_batched, precision="int8") if given.int8 else load_whole
    with closing(Recording(given.out / f"{name}.sqlite")) as recording:
        for finished, passes in groupby(finish_all(load, groups, recording)):
            print(f"answered {finished} of {len(prompts)}", file=sys.stderr)
            for _ in passes:
                await asyncio.sleep(0)  # Lets a signal end the run.
    tpot_ms = cache(_tpot_ms)
    for dataset in given.datasets:
        for number, rule in enumerate(rules):
            pairs = [(answers[0], answers[number]) for answers in groups if answers[0].prompt.dataset == dataset]
            _print_drift(f"{dataset}, {rule}", pairs)
            if dataset == "gsm8k" or (dataset == "humaneval" and given.execute):
                print_accuracy(read_records(given.data, dataset), pairs)
            if rule != "sampled":  # Its drafts would be sampled too.
                _print_speed(pairs, tpot_ms)


def load_whole(name: str) -> Span:
    model = find_model(name)
    return model.runtime().load(range(model.shape.num_layers))


def load_batched(name: str, precision: Literal["int8", "bf16"]) -> Span:
    from benchmarks.real_models.batched_llama import BatchedLlama  # It imports PyTorch.

    return cast(Span, BatchedLlama(name, precision))


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python -m benchmarks real_models quality", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--tolerance", type=float, default=TOLERANCE_NATS, help="in nats (%(default)s)")
    add("--rules", type=names_from(RULES), default=RULES, metavar=",".join(RULES))
    add("--first", type=positive, default=1, metavar="N", help="the number of the first prompt (%(default)s)")
    add("--two-shot", action="store_true", help="start each GSM8K chat with two worked examples")
    add("--execute", action="store_true", help="run the model's HumanEval completions in a sandbox; needs bubblewrap")
    add("--int8", action="store_true", help="quantise safetensors Llamas to 8 bits; on a CPU, faster than GGUF files")
    add("--out", type=Path, default=Path("build/real_models"), metavar="DIR", help="the models' outputs (%(default)s)")
    add_options(parser, pair="main", datasets=["gsm8k"], prompts=40, tokens=256)
    return parser


def _print_drift(title: str, pairs: Pairs) -> None:
    tokens, not_greedy = sum(len(each.completion) for _, each in pairs), sum(each.not_greedy for _, each in pairs)
    change, low, high = mean_interval([fmean(each.log_probs) - fmean(exact.log_probs) for exact, each in pairs])
    print(
        f"{title}: {len(pairs)} answers of {tokens / len(pairs):.0f} tokens, {not_greedy / tokens:.1%} not greedy "
        f"({not_greedy} tokens); log-probability {fmean(fmean(each.log_probs) for _, each in pairs):.3f} nats a token, "
        f"{change:+.3f} to exact ({low:+.3f} to {high:+.3f})"
    )


def print_accuracy(problems: Sequence[Mapping[str, str]], pairs: Pairs) -> None:
    """Grade the answers to GSM8K or HumanEval. One that reaches the token limit counts as wrong."""

    @cache
    def is_correct(dataset: str, index: int, text: str) -> bool:
        if dataset == "humaneval":
            return passes_tests(problems[index], text)
        return final_number(text) == final_number(problems[index]["answer"])

    exact, other = (
        [each.has_ended and is_correct(each.prompt.dataset, each.prompt.index, each.text) for each in answers]
        for answers in zip(*pairs, strict=True)
    )
    truncated = sum(not each.has_ended for _, each in pairs)
    paired = PairedLoss.between(exact, other)
    change, low, high = (100 * share for share in accuracy_change(paired))
    print(
        f"  {sum(other)} correct, {truncated} truncated; {paired.lost} lost, {paired.gained} gained: "
        f"{change:+.1f} points (95 % interval {low:+.1f} to {high:+.1f})"
    )


def _tpot_ms(answer: Answer, mode: str) -> float:
    return 1000 * replayed_seconds(answer.completion, answer.drafts, mode) / (len(answer.completion) - 1)


def _print_speed(pairs: Pairs, tpot_ms: Callable[[Answer, str], float]) -> None:
    timed = [pair for pair in pairs if all(len(answer.completion) > 1 for answer in pair)]
    if not timed:
        return
    plain = tpot_ms(timed[0][0], "off")  # It does not depend on the text.
    for mode in ("blocking", "default"):
        over_plain = mean_ratio([plain / tpot_ms(each, mode) for _, each in timed])
        over_exact = mean_ratio([tpot_ms(exact, mode) / tpot_ms(each, mode) for exact, each in timed])
        print(
            f"  {mode}, {len(timed)} replayed: {geometric_mean(tpot_ms(each, mode) for _, each in timed):.1f} ms a token;",
            "{:.2f} ({:.2f} to {:.2f}) times the speed of plain decoding,".format(*over_plain),
            "{:.2f} ({:.2f} to {:.2f}) times that of exact".format(*over_exact),
        )
