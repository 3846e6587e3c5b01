"""Measured requests: their file of JSON lines, and the ratios between modes."""

import json
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import geometric_mean

from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.prefix import common_prefix


@dataclass(frozen=True, slots=True)
class Mode:
    """`name` is off, blocking, default (streaming with the draft model), recall, or rpc for llama.cpp's RPC.

    Blocking has a lookahead, and so has rpc with the draft model, which also has a `min_probability` of its drafts.
    """

    name: str
    lookahead: int | None = None
    is_warm: bool = False
    min_probability: float = 0.0

    def __str__(self) -> str:
        drafts = self.lookahead and f"k={self.lookahead}", self.min_probability and f"p={self.min_probability:g}"
        return " ".join(word for word in (self.name, *drafts, self.is_warm and "warm") if word)


OFF = Mode("off")


@dataclass(frozen=True, slots=True)
class Timing:
    """The outcome of one request. `wasted_rows` are drafts that were sent and not committed."""

    ttft_ms: float
    tpot_ms: float
    wasted_rows: int
    tokens: Sequence[TokenId]


@dataclass(frozen=True, slots=True)
class Measurement:
    """One request of the grid."""

    delay_ms: float
    mode: Mode
    dataset: str
    index: int
    temperature: float
    timing: Timing

    @property
    def request(self) -> tuple[str, int, float]:
        return self.dataset, self.index, self.temperature

    def append_to(self, path: Path) -> None:
        with path.open("a") as file:
            file.write(json.dumps(asdict(self), separators=(",", ":")) + "\n")


def read_measurements(path: Path) -> list[Measurement]:
    """Return the latest measurement of each request of the grid; none if there is no such file."""
    latest = {}
    for fields in map(json.loads, path.read_text().splitlines() if path.exists() else ()):
        each = Measurement(**fields | {"mode": Mode(**fields["mode"]), "timing": Timing(**fields["timing"])})
        latest[each.delay_ms, each.mode, each.request] = each
    return list(latest.values())


@dataclass(frozen=True, slots=True)
class Summary:
    """One mode at one delay. Ratios are geometric means over the requests that both modes served; None without any."""

    mode: Mode
    requests: int
    tpot_ms: float
    speedup: float | None
    """Over `off`."""
    over_blocking: float | None
    """Over the fastest lookahead of the sweep."""
    over_rpc: float | None
    """Over the fastest of llama.cpp's RPC, with or without the draft model."""
    worst_speedup: float | None
    ttft_ratio: float | None
    """TTFT divided by that of `off`: lower is better."""
    wasted_rows: float
    """Per output token."""


Timings = dict[tuple[str, int, float], Timing]


def by_mode(measurements: Iterable[Measurement]) -> dict[Mode, Timings]:
    """Group the measurements of one delay. Those of a single token, which has no TPOT, are left out."""
    modes = defaultdict[Mode, Timings](dict)
    for each in measurements:
        if len(each.timing.tokens) > 1:
            modes[each.mode][each.request] = each.timing
    return dict(modes)


def summarise(measurements: Iterable[Measurement]) -> list[Summary]:
    """Compare the modes of one delay. Of a blocking sweep only the best lookahead is returned."""
    modes = by_mode(measurements)
    off = modes.get(OFF, {})
    rpc = _fastest(modes, [mode for mode in modes if mode.name == "rpc"])
    summaries = []
    for mode, timings in modes.items():
        sweep = [each for each in modes if each.name == "blocking"]
        blocking = _fastest(modes, sweep)
        if mode in sweep and mode != blocking:
            continue
        tokens = sum(len(each.tokens) for each in timings.values())
        summary = Summary(
            mode=mode,
            requests=len(timings),
            tpot_ms=geometric_mean(each.tpot_ms for each in timings.values()),
            speedup=_mean(speedups(timings, off)),
            over_blocking=_mean(speedups(timings, modes[blocking])) if blocking else None,
            over_rpc=_mean(speedups(timings, modes[rpc])) if rpc else None,
            worst_speedup=min(speedups(timings, off), default=None),
            ttft_ratio=_mean([each.ttft_ms / off[key].ttft_ms for key, each in timings.items() if key in off]),
            wasted_rows=sum(each.wasted_rows for each in timings.values()) / tokens,
        )
        summaries.append(summary)
    return sorted(summaries, key=lambda each: (each.mode != OFF, str(each.mode)))


def _fastest(modes: dict[Mode, Timings], sweep: Sequence[Mode]) -> Mode | None:
    """Choose the fastest mode of `sweep` on the requests that all of them served."""
    if not sweep:
        return None
    common = [key for key in modes[sweep[0]] if all(key in modes[mode] for mode in sweep)]
    return min(sweep, key=lambda mode: geometric_mean(modes[mode][key].tpot_ms for key in common or modes[mode]))


def speedups(timings: Timings, baseline: Timings) -> list[float]:
    """Return the ratios of TPOT for the requests that both served."""
    return [baseline[key].tpot_ms / each.tpot_ms for key, each in timings.items() if key in baseline]


def _mean(ratios: Sequence[float]) -> float | None:
    return geometric_mean(ratios) if ratios else None


def divergences(measurements: Sequence[Measurement]) -> list[tuple[Measurement, int]]:
    """Find DSD's answers that differ from the longest one to the same request, and the first token that does."""
    measurements = [each for each in measurements if each.mode.name != "rpc"]
    references: dict[tuple[str, int, float], Sequence[TokenId]] = {}
    for each in sorted(measurements, key=lambda each: (-len(each.timing.tokens), each.mode != OFF)):
        references.setdefault(each.request, each.timing.tokens)
    agreed = [(each, common_prefix(each.timing.tokens, references[each.request])) for each in measurements]
    return [(each, length) for each, length in agreed if length < len(each.timing.tokens)]
