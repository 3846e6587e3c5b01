"""The tables of `agent_turns`, and how sure their ratios are.

A run of one contender is paired with the others' runs of the same number, which were timed just before or after it.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import fmean, median

from rich.table import Table

from benchmarks.devices.agent_runs import Contender, Run
from benchmarks.devices.coding_agent import Turn
from benchmarks.devices.host_time import host_ms_per_round
from benchmarks.devices.requests import passes
from benchmarks.real_models.intervals import ratio_of_few_means

MAX_DECODE_ROWS = 32
MIN_SURE_RUNS = 10
"""Fewer runs may agree by luck, and a race that stops as soon as they do would claim too much."""
TIMES: dict[str, Callable[[Turn, Run, int], float]] = {
    "TTFT": lambda turn, run, stages: turn.ttft_ms,
    "TPOT": lambda turn, run, stages: turn.tpot_ms,
    "longest stall": lambda turn, run, stages: max(turn.gaps_ms),
    "whole turn": lambda turn, run, stages: turn.ttft_ms + sum(turn.gaps_ms),
    "host per round": lambda turn, run, stages: host_ms_per_round(turn, run.pieces, stages),
}
"""Each function gives a turn's milliseconds."""


@dataclass(frozen=True, slots=True)
class Ratio:
    """The ratio of two mean times, with its 95 % interval."""

    value: float
    low: float
    high: float

    @classmethod
    def of(cls, time: str, above: Contender, below: Contender) -> "Ratio | None":
        """Return None if `below` takes no such time, as when its GPUs are never all idle."""
        divisors = _ms_by_run(time, below)
        return cls(*ratio_of_few_means(_ms_by_run(time, above), divisors)) if any(divisors) else None

    def is_within(self, share: float) -> bool:
        return self.high - self.value <= share * self.value

    def __str__(self) -> str:
        return f"{self.value:.2f} ({max(0.0, self.low):.2f} to {self.high:.2f})"


def is_sure(own: Sequence[Contender], rivals: Sequence[Contender], share: float) -> bool:
    """Return whether each of TPOT's ratios in the tables is known to within ± `share` of itself."""
    first, *others = *own, *rivals
    if len(first.runs) < MIN_SURE_RUNS:
        return False
    ratios = [Ratio.of("TPOT", each, first) for each in others]
    if rivals:
        ratios += [Ratio.of("TPOT", _fastest(rivals), each) for each in own]
    return all(ratio is None or ratio.is_within(share) for ratio in ratios)


def tables(own: Sequence[Contender], rivals: Sequence[Contender], title: str) -> list[Table]:
    """Return the tables for DSD's contenders and RPC's."""
    everyone = [*own, *rivals]
    found = [_times(everyone, title), _work(everyone), _counts(everyone)]
    if len(everyone) > 1:
        found.append(_over_the_first(everyone))
    if rivals:
        found.append(_against(_fastest(rivals), own))
    return found


def _ms_by_run(time: str, contender: Contender) -> list[float]:
    stages = len(contender.server.machines.all)
    return [fmean(TIMES[time](turn, run, stages) for turn in run.turns) for run in contender.runs]


def _fastest(contenders: Sequence[Contender]) -> Contender:
    return min(contenders, key=lambda each: fmean(_ms_by_run("TPOT", each)))


def _times(contenders: Sequence[Contender], title: str) -> Table:
    caption = f"Times are in ms, and are the means of {len(contenders[0].runs)} runs"
    table = Table("", "depth", "uncached", *TIMES, "most steal, %", title=title, caption=caption)
    for contender in contenders:
        turns = [turn for run in contender.runs for turn in run.turns]
        table.add_row(
            contender.name,
            f"{median(turn.prompt_tokens for turn in turns):.0f}",
            f"{median(turn.uncached_tokens for turn in turns):.0f}",
            *(f"{fmean(_ms_by_run(time, contender)):.1f}" for time in TIMES),
            f"{100 * max(run.steal_share for run in contender.runs):.1f}",
        )
    return table


def _over_the_first(contenders: Sequence[Contender]) -> Table:
    first, *others = contenders
    table = Table("", *TIMES, title=f"Times over those of {first.name}, with 95 % intervals")
    for contender in others:
        table.add_row(contender.name, *(str(Ratio.of(time, contender, first) or "") for time in TIMES))
    return table


def _against(rival: Contender, own: Sequence[Contender]) -> Table:
    title = f"Speed relative to the fastest rival: {rival.name}"
    table = Table("", "first token", "later tokens", "which is", "whole turn", title=title)
    for contender in own:
        first, later, whole = (Ratio.of(time, rival, contender) for time in ("TTFT", "TPOT", "whole turn"))
        assert later is not None
        verdict = "a lead" if later.low > 1 else "a loss" if later.high < 1 else "a tie"
        table.add_row(contender.name, str(first), str(later), verdict, str(whole))
    return table


def _work(contenders: Sequence[Contender]) -> Table:
    processes = contenders[0].runs[0].cpu_seconds
    columns = "rows per pass", "ms per pass", "graphs reused", "drafter's rows per turn", *processes, "all"
    table = Table("", *columns, title="A stage's decode passes, and CPU time in ms per token")
    for contender in contenders:
        turns = [turn for run in contender.runs for turn in run.turns]
        pieces = [piece for run in contender.runs for piece in run.pieces]
        decode = [piece for piece in passes(pieces) if piece.rows <= MAX_DECODE_ROWS] or passes(pieces)
        tokens = sum(turn.tokens for turn in turns)
        cpu_ms = [1000 * sum(run.cpu_seconds[name] for run in contender.runs) / tokens for name in processes]
        table.add_row(
            contender.name,
            f"{fmean(piece.rows for piece in decode):.1f}",
            f"{1000 * fmean(piece.device_seconds for piece in decode):.1f}",
            f"{fmean(piece.reuses_graph for piece in decode):.2f}",
            f"{sum(piece.rows for piece in passes(pieces, of_stages=False)) / len(turns):.0f}",
            *(f"{ms:.1f}" for ms in (*cpu_ms, sum(cpu_ms))),
        )
    return table


def _counts(contenders: Sequence[Contender]) -> Table:
    columns = "decode passes", "their rows", "replayed or padding rows, prompts included", "share of frames sent ahead"
    table = Table("", *columns, title="A stage's work per token")
    for contender in contenders:
        stage_tokens = len(contender.server.machines.all) * sum(turn.tokens for run in contender.runs for turn in run.turns)
        rows = [piece.rows for run in contender.runs for piece in passes(run.pieces)]
        decode = [count for count in rows if count <= MAX_DECODE_ROWS]
        sent = [run.sent_rows for run in contender.runs if run.sent_rows is not None]
        replayed = f"{(sum(rows) - sum(sent)) / stage_tokens:.2f}" if sent else ""
        turns = [turn for run in contender.runs for turn in run.turns]
        frames = sum(turn.frames for turn in turns)
        late = f"{sum(turn.late_frames for turn in turns) / frames:.2f}" if frames else ""
        table.add_row(contender.name, f"{len(decode) / stage_tokens:.2f}", f"{sum(decode) / stage_tokens:.2f}", replayed, late)
    return table
