"""Measure the speedup of adaptive acceptance with the draft cache as drafter, on a real model in virtual time.

    python -m benchmarks adaptive_recall --recordings CHAT.jsonl GSM8K.jsonl [--model smollm2] [--delays 10,50] [--prompts N]

Prompts come from recordings (`python -m benchmarks record`), whose verdicts save most forward passes of the exact runs.
Decoding is streaming over three stages, at full tolerance (λ = 1).
"""

import argparse
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks.drafts.recall import beginning
from benchmarks.effort import numbers
from benchmarks.emulation.recorded import Thought, read_recording
from benchmarks.emulation.thinking_world import Answer, ThinkingWorld
from benchmarks.emulation.thoughts import Thoughts
from benchmarks.emulation.virtual_time import Cell
from dsd_client.target_model import TargetModel
from dsd_core.backends.find import find_model
from dsd_core.decoding.choice.acceptance import TOLERANCE_NATS, Acceptance, Adaptive, Exact
from dsd_core.decoding.choice.importance import CLASSES_UNKNOWN
from dsd_core.decoding.drafting.recall import DraftCache
from dsd_core.decoding.lookahead.streaming import Experience, Streaming
from dsd_core.model.token_classes import key_tokens

STAGES, FRAME_MS, NODE_MS = 3, 5.0, 0.05


@dataclass(frozen=True, slots=True)
class _Asked:
    """Generates completions with a real model behind a simulated pipeline."""

    target: TargetModel
    thoughts: Thoughts
    begin: Callable[[], DraftCache]
    tokens: int

    def answers(self, prompts: Sequence[Thought], delay: float, rule: Acceptance, tolerance: float) -> list[Answer]:
        """Complete the prompts in order, with one client's draft cache and estimates."""
        cell, memory, learnt = Cell(STAGES, delay, 0, FRAME_MS, NODE_MS), self.begin(), Experience()
        answers = []
        for asked in prompts:
            policy, positions = Streaming(experience=learnt), len(asked.prompt) + self.tokens
            world = ThinkingWorld(policy, cell, self.thoughts.after, positions, memory, rule, tolerance)
            answers.append(world.answer(asked.prompt, self.tokens, self.target.end_tokens))
        return answers


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--recordings", type=Path, nargs="+", required=True, metavar="FILE")
    parser.add_argument("--model", default="smollm2", help="that answered")
    parser.add_argument("--delays", type=numbers, default=[10, 50], metavar="MS,...", help="of one way")
    parser.add_argument("--prompts", type=int, default=16, metavar="N", help="of each recording")
    parser.add_argument("--tokens", type=int, default=96, metavar="N", help="of each answer, at most")
    parser.add_argument("--tolerance", type=float, default=TOLERANCE_NATS, metavar="NATS")
    given = parser.parse_args(arguments)
    target = TargetModel.load(given.model)
    key = key_tokens(target.tokenizer, target.shape.vocab_size) or CLASSES_UNKNOWN
    table = Table("answers", "exact", "adaptive", "adaptive of exact", "relaxed", "nats a token")
    with closing(find_model(given.model).runtime().load(range(target.shape.num_layers))) as span:
        for recording in given.recordings:
            prompts = read_recording(recording)[: given.prompts]
            positions = max(len(each.prompt) for each in prompts) + given.tokens
            asked = _Asked(target, Thoughts(span, positions, prompts), beginning(given.model), given.tokens)
            for delay in given.delays:
                exact = asked.answers(prompts, delay, Exact(), 0.0)
                lax = asked.answers(prompts, delay, Adaptive(given.tolerance, key_tokens=key), given.tolerance)
                table.add_row(f"{recording.stem}, {delay:g} ms", *_row(exact, lax))
    Console().print(table)


def _row(exact: Sequence[Answer], lax: Sequence[Answer]) -> list[str]:
    before, after = _milliseconds(exact), _milliseconds(lax)
    tokens = [token for answer in lax for token in answer.tokens]
    relaxed = sum(token.drift > 0 for token in tokens) / len(tokens)
    nats = sum(token.drift for token in tokens) / len(tokens)
    return [f"{before:.1f}", f"{after:.1f}", f"{before / after:.2f}", f"{relaxed:.1%}", f"{nats:.3f}"]


def _milliseconds(answers: Sequence[Answer]) -> float:
    """A token, over all answers."""
    return sum(answer.milliseconds for answer in answers) / sum(len(answer.tokens) - 1 for answer in answers)
