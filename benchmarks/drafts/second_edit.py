"""Measure tokens per frame when a program is generated again with one line changed, as coding agents do.

    python -m benchmarks second_edit [--file PROGRAM] [--model smollm2] [--nodes N]

One frame of drafts is in flight at a time, in virtual time. The file stands in for the completion, so no model runs. In a new
chat the prompt lacks the program, so only the caller's earlier completions can draft it.
"""

import argparse
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks.emulation.recorded import Thought
from benchmarks.emulation.thinking_world import ThinkingWorld
from benchmarks.emulation.thoughts import Tokens
from benchmarks.emulation.virtual_time import Cell
from dsd_client.target_model import TargetModel
from dsd_core.decoding import stage_tree
from dsd_core.decoding.drafting.guessers import MultiStep, NgramGuesser
from dsd_core.decoding.drafting.recall import DraftCache
from dsd_core.decoding.frames import Candidate, Verdict
from dsd_core.decoding.ids import ROOT, TokenId
from dsd_core.decoding.lookahead.best_tree import TreeAtATime
from dsd_core.decoding.lookahead.policy import Blocking, FixedLength

CELL = Cell(stages=3, delay=10, draft=0, launch=5, node=0.05)
OURS = Path(stage_tree.__file__)
ASKED, ASKED_AGAIN = "Write the program.", "Write it again, with one name changed."


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--file", type=Path, default=OURS, help="[default: one of ours]")
    parser.add_argument("--model", default="smollm2", help="whose tokens it is written in")
    parser.add_argument("--nodes", type=int, default=32, metavar="N", help="drafts a frame")
    given = parser.parse_args(arguments)
    target, program = TargetModel.load(given.model), given.file.read_text()
    first = _said(target, ASKED, program)
    again = _said(target, ASKED_AGAIN, _edited(program))
    in_the_same_chat = thought((*first.tokens, *again.prompt), again.answer)
    table = Table("the second time", "lookup alone", "memory", "memory of lookup")
    for name, answer in {"in the same chat": in_the_same_chat, "in a new chat": again}.items():
        looked_up, remembered = by_lookup(answer, given.nodes), from_memory(first, answer, given.nodes)
        table.add_row(name, f"{looked_up:.1f}", f"{remembered:.1f}", f"{remembered / looked_up:.1f}")
    Console().print(table)


def by_lookup(answer: Thought, nodes: int) -> float:
    """Return the tokens per frame that n-gram lookup achieves."""
    policy, drafter = Blocking(FixedLength(nodes)), MultiStep(NgramGuesser())
    world = ThinkingWorld(policy, CELL, dict(answer.after()).get, len(answer.tokens), None, drafter=drafter)
    return _tokens_a_frame(world, answer)


def from_memory(first: Thought, answer: Thought, nodes: int) -> float:
    """Return the tokens per frame that a draft cache achieves after it has seen `first`."""
    memory, figure = DraftCache(), 0.0
    for each in (first, answer):
        world = ThinkingWorld(TreeAtATime(nodes), CELL, dict(each.after()).get, len(each.tokens), memory)
        figure = _tokens_a_frame(world, each)
    return figure


def _tokens_a_frame(world: ThinkingWorld, answer: Thought) -> float:
    said = world.answer(answer.prompt, len(answer.answer), until_it_repeats=False)
    return (len(said.tokens) - 1) / said.frames


def _edited(program: str) -> str:
    """Change one name in a line near the middle of the program."""
    lines = program.splitlines(keepends=True)
    middle = next(number for number in range(len(lines) // 2, len(lines)) if "self." in lines[number])
    lines[middle] = lines[middle].replace("self.", "this_one.", 1)
    return "".join(lines)


def _said(target: TargetModel, prompt: str, answer: str) -> Thought:
    asked, said = (tuple(map(TokenId, target.encode(text))) for text in (prompt, answer))
    return thought(asked, said)


def thought(prompt: Tokens, answer: Tokens) -> Thought:
    """Build the trace of a target that is confident of every token."""
    sure = (Verdict(ROOT, token, 1.0, (Candidate(token, -0.1, -0.1),), 0.1) for token in answer)
    return Thought(prompt, answer, tuple(sure))
