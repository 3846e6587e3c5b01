"""Replay recorded completions in virtual time and add up their costs, for the drafter benchmarks."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.emulation.recorded import Trace
from benchmarks.emulation.verdict_world import Completion, VerdictWorld
from benchmarks.emulation.verdicts import GREEDY
from benchmarks.emulation.virtual_time import Cell
from dsd_client.drafters.recall import load_initial_cache
from dsd_client.target_model import TargetModel
from dsd_core.decoding.choice.target import ChoiceRule
from dsd_core.decoding.drafting.contexts import Drafter
from dsd_core.decoding.drafting.recall import DraftCache
from dsd_core.decoding.drafting.successors import Successors
from dsd_core.decoding.lookahead.policy import Lookahead


@dataclass(frozen=True, slots=True)
class Totals:
    """The decode cost of one or more completions. Prefill and the tokens that it yields are excluded."""

    tokens: int = 0
    milliseconds: float = 0.0
    frames: int = 0

    @classmethod
    def of(cls, completions: Sequence[Completion]) -> "Totals":
        return sum((cls(len(each.tokens) - 1, each.milliseconds, each.frames) for each in completions), cls())

    def __add__(self, other: "Totals") -> "Totals":
        return Totals(self.tokens + other.tokens, self.milliseconds + other.milliseconds, self.frames + other.frames)

    @property
    def tpot_ms(self) -> float:
        return self.milliseconds / self.tokens

    @property
    def tokens_per_frame(self) -> float:
        return self.tokens / self.frames


def gpu_pipeline(delay_ms: float) -> Cell:
    """Return three simulated stages with GPU-like costs, `delay_ms` apart."""
    return Cell(stages=3, delay=delay_ms, draft=0, launch=5, node=0.05)


def cache_factory(model: str, file: str | None = None) -> Callable[[], DraftCache]:
    """Return a factory of fresh draft caches that start from `file`, from the model's bundled cache, or empty ("none")."""
    if file == "none":
        return DraftCache
    initial = load_initial_cache(TargetModel.load(model), Path(file) if file else None)
    return lambda: DraftCache(Successors(beneath=initial))


def replay(
    make_policy: Callable[[], Lookahead],
    cell: Cell,
    traces: Sequence[Trace],
    cache: DraftCache | None,
    choice: ChoiceRule = GREEDY,
    *,
    drafter: Drafter | None = None,
    until_it_repeats: bool = True,
) -> Totals:
    """Replay the traces in order, each with a new policy. They share the draft cache, which learns from each."""
    completions = []
    for trace in traces:
        verdicts = dict(trace.after())
        world = VerdictWorld(make_policy(), cell, verdicts.get, len(trace.tokens), cache, drafter=drafter, choice=choice)
        completions.append(world.generate(trace.prompt, len(trace.answer), until_it_repeats=until_it_repeats))
    return Totals.of(completions)
