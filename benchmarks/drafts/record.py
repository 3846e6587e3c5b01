"""Record a model's completions of chat prompts, with its top eight tokens at each position.

    python -m benchmarks record --file QUESTIONS.jsonl --out ANSWERS.jsonl [--model smollm2] [--drafter MODEL]

Decoding is greedy unless `--temperature` is given. A completion ends once 12 tokens repeat, because loops are trivial to
draft. `fit_ranking` reads the recording, and the tests' simulated CPUs replay one that has a drafter's candidates.
"""

import argparse
import asyncio
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

from dsd_client.chat.history import ChatHistory
from dsd_client.cli.bench.questions import read_questions
from dsd_client.processing.target_model import TargetModel
from dsd_core.speculation.drafting.belief import Sharpness
from dsd_core.speculation.drafting.contexts import CANDIDATES, Contexts
from dsd_core.speculation.ids import TokenId
from dsd_engine.loader.find import find_model
from dsd_engine.model.drafter import ModelDrafter
from dsd_engine.model.interface import Span
from testbed.emulation.recorded import Trace, write_recording
from testbed.emulation.verdicts import Tokens, generate, rule_at

BATCH_SIZE = 16
"""The number of completions that are decoded in one batch."""


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--file", type=Path, required=True, help="JSON lines of questions")
    parser.add_argument("--out", type=Path, required=True, metavar="FILE", help="recording to write")
    parser.add_argument("--model", default="smollm2", help="target model")
    parser.add_argument("--drafter", metavar="MODEL", help="also record this draft model's candidates")
    parser.add_argument("--prompts", type=int, default=40, metavar="N", help="number of prompts")
    parser.add_argument("--tokens", type=int, default=160, metavar="N", help="maximum new tokens per request")
    parser.add_argument("--temperature", type=float, default=0.0, metavar="T", help="sampling temperature")
    given = parser.parse_args(arguments)
    target = TargetModel.load(given.model)
    prompts = [chat_prompt(target, question.text) for question in read_questions(given.file, given.prompts)]
    recorded, sharpness = [], Sharpness()
    with ExitStack() as stack:
        span = stack.enter_context(closing(_load(given.model)))
        drafter = stack.enter_context(closing(_load(given.drafter))) if given.drafter else None
        for answer in generate(span, prompts, given.tokens, target.end_tokens, BATCH_SIZE, rule_at(given.temperature)):
            trace = replace(answer, temperature=given.temperature)
            recorded.append(_with_drafts(trace, drafter, sharpness) if drafter else trace)
            recorded.sort(key=lambda each: prompts.index(each.prompt))
            write_recording(recorded, given.out)
            await asyncio.sleep(0)  # Allow cancellation between completions; the file is complete so far.


def _load(name: str) -> Span:
    model = find_model(name)
    return model.runtime().load(range(model.shape.num_layers))


def _with_drafts(trace: Trace, span: Span, sharpness: Sharpness) -> Trace:
    """Add what the draft model in `span` proposes after each prefix of the completion."""
    with closing(ModelDrafter(span, rule_at(trace.temperature), len(trace.tokens) + 1, sharpness=sharpness)) as drafter:
        drafts = [drafter.guess(Contexts.after(*prefix), CANDIDATES)[0] for prefix, _ in trace.after()]
    return replace(trace, drafts=tuple(drafts))


def chat_prompt(target: TargetModel, question: str) -> Tokens:
    """Tokenize a user message with the target's chat template."""
    return tuple(map(TokenId, ChatHistory(target).prompt(question)))
