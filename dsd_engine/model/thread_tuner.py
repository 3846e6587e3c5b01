"""Adapt the thread count of forward passes to the machine's load.

A pass has hundreds of barriers, so one thread that shares its core with another program slows it tenfold or more. When
passes suddenly slow down, the tuner halves the count. Otherwise it times a window of passes, runs a few passes of the same
shapes with another count, and keeps the faster count. The cores that other programs leave free only suggest what to try: those
programs may have a low priority. Other workers that take turns with this one are no load, and neither is anything that has
left the passes all their cores.

Nodes are not pinned to cores: with the toy model on two cores, they then took 1.5 to 2 times as long.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import lru_cache
from statistics import fmean
from typing import NamedTuple

import psutil

from dsd_engine.model.cpu_cores import usable_cores

WINDOW_SECONDS = 0.4
"""The shortest window or trial. It spans many time slices of the OS scheduler, and 25 ticks of Windows' CPU clock."""
WINDOW_PASSES = 3
"""The fewest passes of a window or trial, unless they alone take `WINDOW_SECONDS`."""
MAX_GAP_SECONDS = 10.0
"""The pause after which earlier passes no longer describe the machine's load."""
SLOWDOWN_RATIO = 3.0
"""A window whose passes take this many times as long as before has met a new load. Longer contexts rarely cost that much."""
NEGLIGIBLE_CORES = 0.35
"""The load that takes no core away, such as the node's own event loop. A busy program gets at least half a core."""
MAX_TRIAL_LOSS_SECONDS = 0.1
"""A trial ends early once it has taken this much longer than the current count would have."""
MAX_OTHER_PASSES = 12
"""A trial is dropped if its first so many passes have other shapes than the window's, as after a prefill."""
MAX_WINNING_RATIO = 0.93
"""A trial wins if its passes take at most this share of the window's time. Smaller differences are noise."""
MIN_LOSING_RATIO = 1.2
"""A trial that is this much slower after `WINDOW_PASSES` ends at once, so that it costs a short request little."""
TRIAL_TIME_SHARE = 0.005
"""The share of time that repeated trials of a slower count may cost. It sets the pause before that count's next trial."""
MAX_TRIAL_TIME_SHARE = 0.05
"""The share that they may cost at worst. It goes before the limits below, where a single pass takes seconds."""
SUGGESTED_PAUSE_SECONDS = (2.0, 20.0)
"""The limits of that pause for the count that the load suggests. The upper one bounds the recovery after a load has ended."""
UNSUGGESTED_PAUSE_SECONDS = (20.0, 300.0)
"""The limits for other counts, which win only if the load is invisible or harmless, or memory bandwidth is the bottleneck."""
EXACT_ROW_BITS = 3
"""Passes are comparable if their row counts agree in this many leading bits, so they differ by under a quarter."""
MIN_PREFILL_ROWS = 32
"""Passes of this many rows are bound by compute, not by memory bandwidth. Only a visible load is a reason to try fewer threads
on them: one such pass may be a whole prompt, whose TTFT would double."""


class PassShape(NamedTuple):
    """The rounded row counts of a pass."""

    rows: int
    logit_rows: int


@lru_cache(maxsize=1024)
def pass_shape(rows: int, logit_rows: int) -> PassShape:
    """Return a key that is equal for passes of about equal cost."""
    shifts = (max(0, count.bit_length() - EXACT_ROW_BITS) for count in (rows, logit_rows))
    return PassShape(*(count >> shift << shift for count, shift in zip((rows, logit_rows), shifts, strict=True)))


@dataclass(slots=True)
class _Trial:
    threads: int
    is_suggested: bool
    baseline: dict[Hashable, float]
    """The mean seconds per pass of each shape with the current count."""
    started: float
    passes: int = 0
    other_passes: int = 0
    """The passes whose shape has no baseline."""
    seconds: float = 0.0
    baseline_seconds: float = 0.0
    """The seconds that the trial's passes would have taken with the current count."""


@dataclass(slots=True)
class _Window:
    started: float
    spare_core_seconds: float
    seconds: dict[Hashable, list[float]] = field(default_factory=lambda: defaultdict(list))
    passes: int = 0
    total_seconds: float = 0.0
    cpu_seconds: float = 0.0
    took_turns: bool = False


class ThreadTuner:
    """Chooses between 1 and `max_threads` threads from the times of passes. It reads no clock of its own.

    `spare_core_seconds` returns a running total of the core time that other programs have left unused.
    """

    def __init__(self, max_threads: int, spare_core_seconds: Callable[[], float], now: float) -> None:
        self.threads = self._max_threads = max_threads
        self._spare_core_seconds = spare_core_seconds
        self._phase: _Window | _Trial = _Window(now, spare_core_seconds())
        self._created = self._last_pass = now
        self._next_trials: dict[tuple[int, bool], float] = {}
        """The earliest time for another trial, by thread count and whether the load suggests it."""
        self._usual: dict[Hashable, float] = {}
        """The mean seconds per pass of each shape in the latest window that had it, since the count last changed."""

    def begin(self, shape: Hashable, now: float) -> int:
        """Return the thread count for a pass that starts now."""
        phase = self._phase
        # What ran during the pause before a prompt may have ended, and a needless trial on its passes costs seconds.
        max_gap = WINDOW_SECONDS if isinstance(phase, _Window) and _is_prefill(shape) else MAX_GAP_SECONDS
        if now - (phase.started if isinstance(phase, _Trial) else self._last_pass) > max_gap:
            phase = self._phase = _Window(now, self._spare_core_seconds())
        if isinstance(phase, _Window):
            return self.threads
        # Too many threads cost far more than too few, so passes that the trial cannot compare also yield to a load.
        yields_to_load = phase.is_suggested and phase.threads < self.threads
        return phase.threads if yields_to_load or shape in phase.baseline else self.threads

    def finish(
        self, shape: Hashable, seconds: float, now: float, *, cpu_seconds: float = 0.0, took_turns: bool = False
    ) -> None:
        """Record the pass that `begin` was last called for. It `took_turns` if another worker computed since the one before."""
        phase, self._last_pass = self._phase, now
        if isinstance(phase, _Window):
            phase.seconds[shape].append(seconds)
            phase.passes += 1
            phase.total_seconds += seconds
            phase.cpu_seconds += cpu_seconds
            phase.took_turns |= took_turns
            if _is_enough(now - phase.started, phase.passes, phase.total_seconds):
                self._end_window(phase, now)
        elif shape in phase.baseline:
            phase.passes += 1
            phase.seconds += seconds
            phase.baseline_seconds += phase.baseline[shape]
            is_complete = _is_enough(now - phase.started, phase.passes, phase.seconds)
            has_lost = phase.passes >= WINDOW_PASSES and phase.seconds > MIN_LOSING_RATIO * phase.baseline_seconds
            if is_complete or has_lost or phase.seconds - phase.baseline_seconds > MAX_TRIAL_LOSS_SECONDS:
                self._end_trial(phase, now)
        else:
            phase.other_passes += 1
            if not phase.passes and phase.other_passes >= MAX_OTHER_PASSES:
                self._phase = _Window(now, self._spare_core_seconds())

    def _end_window(self, window: _Window, now: float) -> None:
        """Halve the count after a slowdown, or else start a trial of the first candidate that is due."""
        total = self._spare_core_seconds()
        self._phase = _Window(now, total)
        known = {shape: times for shape, times in window.seconds.items() if shape in self._usual}
        seconds = sum(sum(times) for times in known.values())
        usual_seconds = sum(len(times) * self._usual[shape] for shape, times in known.items())
        if self.threads > 1 and seconds > max(SLOWDOWN_RATIO * usual_seconds, MAX_TRIAL_LOSS_SECONDS):
            self._next_trials.clear()  # They were earned under another load.
            self._switch(self.threads // 2, seconds - usual_seconds, now)
            return

        baseline = {shape: fmean(times) for shape, times in window.seconds.items()}
        self._usual |= baseline
        own_seconds = window.total_seconds if window.took_turns else now - window.started
        spare_cores = max((total - window.spare_core_seconds) / own_seconds, window.cpu_seconds / window.total_seconds)
        if spare_cores + NEGLIGIBLE_CORES < self.threads:  # A program that shares a core with a pass gets half of its demand.
            spare_cores -= self.threads - spare_cores
        suggested = max(1, min(self._max_threads, int(spare_cores + NEGLIGIBLE_CORES)))
        first_trial = self._created + (0 if suggested != self.threads else UNSUGGESTED_PAUSE_SECONDS[0])
        decode_baseline = {shape: mean for shape, mean in baseline.items() if not _is_prefill(shape)}
        for threads in (suggested, self.threads // 2, self._max_threads, self.threads - 1):
            is_suggested = threads == suggested
            compared = baseline if is_suggested or threads > self.threads else decode_baseline
            is_due = now >= self._next_trials.get((threads, is_suggested), first_trial)
            if threads not in (0, self.threads) and is_due and compared:
                self._phase = _Trial(threads, is_suggested, compared, now)
                return

    def _end_trial(self, trial: _Trial, now: float) -> None:
        if trial.seconds <= MAX_WINNING_RATIO * trial.baseline_seconds:
            self._switch(trial.threads, trial.baseline_seconds - trial.seconds, now)
        else:
            self._postpone(trial.threads, trial.seconds - trial.baseline_seconds, now, is_suggested=trial.is_suggested)
        self._phase = _Window(now, self._spare_core_seconds())

    def _switch(self, threads: int, gain: float, now: float) -> None:
        self._postpone(self.threads, gain, now, is_suggested=False)
        self.threads, self._usual = threads, {}

    def _postpone(self, threads: int, loss: float, now: float, *, is_suggested: bool) -> None:
        """Set the time for the next trial of a count that has just cost `loss` seconds."""
        shortest, longest = SUGGESTED_PAUSE_SECONDS if is_suggested else UNSUGGESTED_PAUSE_SECONDS
        pause = max(shortest, min(longest, loss / TRIAL_TIME_SHARE), loss / MAX_TRIAL_TIME_SHARE)
        self._next_trials[threads, is_suggested] = now + pause


class PassThreads:
    """The thread count of one model's passes: `max_threads`, or fewer if it `adapts` and they are faster."""

    def __init__(self, max_threads: int, *, adapts: bool) -> None:
        self.max_threads = max_threads
        self._tuner = ThreadTuner(max_threads, _spare_core_seconds, time.perf_counter()) if adapts and max_threads > 1 else None
        self._cpu_seconds = 0.0

    def choose(self, shape: Hashable) -> int:
        """Return the thread count for the next pass, which the caller reports with `record`."""
        if not self._tuner:
            return self.max_threads
        self._cpu_seconds = time.process_time()
        return self._tuner.begin(shape, time.perf_counter())

    def record(self, shape: Hashable, started: float, *, took_turns: bool = False) -> None:
        """Record a pass that has just ended. `started` is a reading of `time.perf_counter`."""
        if self._tuner:
            now, cpu_seconds = time.perf_counter(), time.process_time() - self._cpu_seconds
            self._tuner.finish(shape, now - started, now, cpu_seconds=cpu_seconds, took_turns=took_turns)


def _is_prefill(shape: Hashable) -> bool:
    return isinstance(shape, PassShape) and shape.rows >= MIN_PREFILL_ROWS


def _is_enough(elapsed: float, passes: int, pass_seconds: float) -> bool:
    return elapsed >= WINDOW_SECONDS and (passes >= WINDOW_PASSES or pass_seconds >= WINDOW_SECONDS)


def _spare_core_seconds() -> float:
    """Return the total seconds that the usable cores have been idle or have run this process."""
    usable = usable_cores()
    cores = [times for core, times in enumerate(psutil.cpu_times(percpu=True)) if core in usable]
    idle: float = sum(times.idle + getattr(times, "iowait", 0.0) for times in cores)
    return idle + time.process_time()
