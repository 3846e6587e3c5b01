"""Record a model's completions of chat prompts, with its top eight tokens at each position.

    python -m benchmarks record --file QUESTIONS.jsonl --out ANSWERS.jsonl [--model smollm2] [--tokens N]

Decoding is greedy unless `--temperature` is given. A completion ends once 12 tokens repeat, because loops are trivial to
draft. `fit_ranking` reads the recording.
"""

import argparse
import asyncio
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from benchmarks.emulation.recorded import write_recording
from benchmarks.emulation.verdicts import Tokens, generate, rule_at
from dsd_client.bench.questions import read_prompts
from dsd_client.chat.history import ChatHistory
from dsd_client.target_model import TargetModel
from dsd_core.backends.find import find_model
from dsd_core.decoding.ids import TokenId

BATCH_SIZE = 16
"""The number of completions that are decoded in one batch."""


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--file", type=Path, required=True, help="JSON lines of questions")
    parser.add_argument("--out", type=Path, required=True, metavar="FILE", help="recording to write")
    parser.add_argument("--model", default="smollm2", help="target model")
    parser.add_argument("--prompts", type=int, default=40, metavar="N", help="number of prompts")
    parser.add_argument("--tokens", type=int, default=160, metavar="N", help="maximum new tokens per request")
    parser.add_argument("--temperature", type=float, default=0.0, metavar="T", help="sampling temperature")
    given = parser.parse_args(arguments)
    target = TargetModel.load(given.model)
    prompts = [chat_prompt(target, question) for question in read_prompts(given.file, given.prompts)]
    span = find_model(given.model).runtime().load(range(target.shape.num_layers))
    recorded = []
    with closing(span):
        for answer in generate(span, prompts, given.tokens, target.end_tokens, BATCH_SIZE, rule_at(given.temperature)):
            recorded.append(answer)
            write_recording(recorded, given.out)
            await asyncio.sleep(0)  # Allow cancellation between completions; the file is complete so far.


def chat_prompt(target: TargetModel, question: str) -> Tokens:
    """Tokenize a user message with the target's chat template."""
    return tuple(map(TokenId, ChatHistory(target).prompt(question)))
