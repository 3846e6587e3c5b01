"""What adaptive acceptance costs in quality, on real models and without a network.

    python -m benchmarks real_models quality --data DIR

Each prompt is answered under exact acceptance and under each of --rules, which takes about 20 CPU seconds a prompt and rule.
The answers are compared by the target's log-probability, and for GSM8K by their final numbers.
"""

import argparse
import asyncio
import sys
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from statistics import fmean

from benchmarks.option_types import names_from
from benchmarks.real_models.grading import final_number
from benchmarks.real_models.intervals import accuracy_change, mean_interval
from benchmarks.real_models.options import add_options, pair_files
from benchmarks.real_models.prompts import load_prompts, read_records
from benchmarks.real_models.quality_answers import Answer, Rule, Sampled, answer_all
from dsd_client.bench.acceptance_report import PairedLoss
from dsd_client.session.relaxation import AcceptanceOptions
from dsd_client.target_model import TargetModel
from dsd_core.backends.find import find_model
from dsd_core.decoding.choice.acceptance import TOLERANCE_NATS, Exact
from dsd_core.decoding.choice.importance import CLASSES_UNKNOWN
from dsd_core.model.token_classes import key_tokens

RULES = ("adaptive", "sampled")


async def main(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(
        "python -m benchmarks real_models quality", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tolerance", type=float, default=TOLERANCE_NATS, help="in nats (%(default)s)")
    parser.add_argument("--rules", type=names_from(RULES), default=RULES, metavar=",".join(RULES))
    add_options(parser, pair="main", datasets=["gsm8k"], prompts=40, tokens=256)
    given = parser.parse_args(arguments)
    pair = pair_files(given)
    target = TargetModel.load(pair.target)
    prompts = load_prompts(given.data, given.datasets, range(given.prompts), target)
    classes = key_tokens(target.tokenizer, target.shape.vocab_size) or CLASSES_UNKNOWN
    adaptive = AcceptanceOptions("adaptive", given.tolerance).rule(1.0, classes)
    known: dict[str, Rule] = {"exact": Exact(), "adaptive": adaptive, "sampled": Sampled()}
    rules = {name: known[name] for name in ("exact", *given.rules)}
    models, finished = (find_model(pair.target), find_model(pair.drafter)), []
    for answers in answer_all(*models, prompts, rules, max_tokens=given.tokens, end_tokens=target.end_tokens):
        finished.append(answers)
        print(f"answered {len(finished)} of {len(prompts)}", file=sys.stderr)
        await asyncio.sleep(0)  # Lets a signal end the run.
    for dataset, rule in product(given.datasets, rules):
        pairs = [(answers["exact"], answers[rule]) for answers in finished if answers[rule].prompt.dataset == dataset]
        tokens, not_greedy = sum(len(each.completion) for _, each in pairs), sum(each.not_greedy for _, each in pairs)
        change, low, high = mean_interval([fmean(each.log_probs) - fmean(exact.log_probs) for exact, each in pairs])
        print(
            f"{dataset}, {rule}: {len(pairs)} answers of {tokens / len(pairs):.0f} tokens, "
            f"{not_greedy / tokens:.1%} not greedy; log-probability {fmean(fmean(each.log_probs) for _, each in pairs):.3f} "
            f"nats a token, {change:+.3f} to exact ({low:+.3f} to {high:+.3f})"
        )
        if dataset == "gsm8k":
            _print_gsm8k_accuracy(given.data, target, pairs)


def _print_gsm8k_accuracy(data: Path, target: TargetModel, pairs: Sequence[tuple[Answer, Answer]]) -> None:
    """Compare the second answer of each pair with the first. An answer that reaches the token limit counts as wrong."""
    solutions = [final_number(record["answer"]) for record in read_records(data, "gsm8k")]

    def is_correct(answer: Answer) -> bool:
        *text, last = answer.completion
        return last in target.end_tokens and final_number(target.tokenizer.decode(text)) == solutions[answer.prompt.index]

    exact, other = ([is_correct(answer) for answer in answers] for answers in zip(*pairs, strict=True))
    truncated = sum(each.completion[-1] not in target.end_tokens for _, each in pairs)
    paired = PairedLoss.between(exact, other)
    change, low, high = (100 * share for share in accuracy_change(paired))
    print(
        f"  {sum(other)} correct, {truncated} truncated; {paired.lost} lost, {paired.gained} gained: "
        f"{change:+.1f} points (95 % interval {low:+.1f} to {high:+.1f})"
    )
