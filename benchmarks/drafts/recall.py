"""Measure the draft cache on recorded completions: tokens per round trip, and TPOT in virtual time.

    python -m benchmarks recall --recorded FILE [--nodes 8,32] [--model smollm2] [--memory FILE|none]

`python -m benchmarks record` writes the recording. One draft cache serves all completions in order. It starts from the
model's bundled cache, from FILE, or empty.
"""

import argparse
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks.effort import numbers
from benchmarks.emulation.recorded import Thought, read_recording
from benchmarks.emulation.thinking_world import Answer, ThinkingWorld
from benchmarks.emulation.thoughts import GREEDY, rule_at
from benchmarks.emulation.virtual_time import Cell
from dsd_client.drafters.recall import load_initial_cache
from dsd_client.target_model import TargetModel
from dsd_core.decoding.choice.target import ChoiceRule
from dsd_core.decoding.drafting.recall import DraftCache
from dsd_core.decoding.drafting.successors import Successors
from dsd_core.decoding.ids import TokenId
from dsd_core.decoding.lookahead.best_tree import TreeAtATime
from dsd_core.decoding.lookahead.estimates import Estimates
from dsd_core.decoding.lookahead.in_flight import InFlight
from dsd_core.decoding.lookahead.one_at_a_time import OneAtATime
from dsd_core.decoding.lookahead.policy import Lookahead
from dsd_core.decoding.lookahead.streaming import Experience, Streaming

CELLS = {
    "10 ms gpu": Cell(3, 10, 0, 5, 0.05),
    "10 ms cpu": Cell(3, 10, 0, 5, 1.5),
    "50 ms gpu": Cell(3, 50, 0, 5, 0.05),
    "50 ms cpu": Cell(3, 50, 0, 5, 1.5),
}


async def main(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--recorded", type=Path, required=True, metavar="FILE")
    parser.add_argument("--nodes", type=numbers, default=[8, 32], metavar="N,...", help="drafts a frame, one at a time")
    parser.add_argument("--model", default="smollm2", help="that answered")
    parser.add_argument("--memory", metavar="FILE|none", help="to begin with")
    parser.add_argument("--temperature", type=float, default=0.0, metavar="T", help="of the recording")
    parser.add_argument("--foreign", action="store_true", help="renumber all tokens: a language that the memory never heard")
    parser.add_argument("--silent", action="store_true", help="the last stage leaves the best tokens out")
    given = parser.parse_args(arguments)
    begin = beginning(given.model, given.memory)
    answers = read_recording(given.recorded)
    if given.foreign:
        answers = [_foreign(answer) for answer in answers]
    if given.silent:
        answers = [replace(answer, verdicts=tuple(replace(each, top=()) for each in answer.verdicts)) for answer in answers]
    choice = rule_at(given.temperature)
    for nodes in map(int, given.nodes):
        figures = replay(partial(TreeAtATime, nodes), CELLS["50 ms gpu"], answers, begin(), choice)
        print(f"{nodes} drafts a frame: {figures.tokens / figures.frames:.2f} tokens a round trip", flush=True)
    table = Table("stages", "off", "one frame at a time", "streaming")
    for name, cell in CELLS.items():
        estimates, experience = Estimates(), Experience()
        one_at_a_time = replay(partial(OneAtATime, InFlight(estimates)), cell, answers, begin(), choice)
        streamed = replay(partial(Streaming, experience=experience), cell, answers, begin(), choice)
        taken = (figures.milliseconds / figures.tokens for figures in (one_at_a_time, streamed))
        off = cell.round_trip(1)
        table.add_row(name, f"{off:.0f}", *(f"{each:.1f} ({off / each:.2f} x)" for each in taken))
    Console().print(table)


def beginning(model: str, memory: str | None = None) -> Callable[[], DraftCache]:
    """Makes a memory that has heard none of the answers."""
    if memory == "none":
        return DraftCache
    beneath = load_initial_cache(TargetModel.load(model), Path(memory) if memory else None)
    return lambda: DraftCache(Successors(beneath=beneath))


def _foreign(answer: Thought) -> Thought:
    """Renumber all tokens of a trace, so that the initial draft cache does not predict them."""
    verdicts = (
        replace(each, choice=_other(each.choice), top=tuple(replace(best, token=_other(best.token)) for best in each.top))
        for each in answer.verdicts
    )
    return Thought(tuple(map(_other, answer.prompt)), tuple(map(_other, answer.answer)), tuple(verdicts))


def _other(token: TokenId) -> TokenId:
    return TokenId(token ^ 0x2AAA)


@dataclass(frozen=True, slots=True)
class Figures:
    """Of several answers. What comes with their prompts is not counted."""

    tokens: int
    frames: int
    milliseconds: float


def replay(
    make: Callable[[], Lookahead],
    cell: Cell,
    recorded: Sequence[Thought],
    memory: DraftCache | None,
    choice: ChoiceRule = GREEDY,
) -> Figures:
    """Answer one after the other as was recorded, each by a policy of its own."""
    answers = [_replayed(make(), cell, one, memory, choice) for one in recorded]
    return Figures(
        tokens=sum(len(answer.tokens) - 1 for answer in answers),
        frames=sum(answer.frames for answer in answers),
        milliseconds=sum(answer.milliseconds for answer in answers),
    )


def _replayed(policy: Lookahead, cell: Cell, recorded: Thought, memory: DraftCache | None, choice: ChoiceRule) -> Answer:
    world = ThinkingWorld(policy, cell, dict(recorded.after()).get, len(recorded.tokens), memory, choice=choice)
    return world.answer(recorded.prompt, len(recorded.answer))
