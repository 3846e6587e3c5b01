"""Calibration: a node times synthetic passes before it serves, and again when it is first idle."""

import asyncio
import logging
import math
import random
from collections.abc import AsyncIterator, Mapping
from contextlib import ExitStack, asynccontextmanager, nullcontext, suppress

from dsd_core.errors import DsdError, OutOfCapacity
from dsd_core.network.cpu_tag import machine_secret_file
from dsd_core.speculation.costs import CostCurve
from dsd_core.system.file_lock import lock_file
from dsd_engine.model.expert_cache import expert_cache_of
from dsd_node.stage.pass_costs import COARSE_ROW_COUNTS, STEP_ROW_COUNTS
from dsd_node.stage.scheduler import Scheduler

log = logging.getLogger(__name__)

BUDGET_SECONDS = 1.0
"""The compute time of a CPU's calibration, or of each sweep of a GPU's. Passes of NEEDED_ROWS are timed at least once."""
NEEDED_ROWS = (1, 2, 4)
"""A CPU's kernels take rows in fours, so four can cost less than three. No client would try a size that looks expensive."""
MAX_SWEEPS = 2
STALL_RATIO = 1.5
"""A pass has stalled if it takes this many times as long as the others allow. A change of kernels explains less."""
LOCK_SECONDS = 4.0
"""The longest wait for other nodes of this machine to finish calibrating."""
IDLE_SECONDS = (20.0, 40.0)
"""The range of idle time before the second calibration. It is random so that nodes started together spread out."""
PREFILL_PROBES = (64, 64, 256, 256)
"""The prefill passes that tell the fixed cost from the cost per row. The first of each size may compile its kernels."""
MAX_PREFILL_PROBE_SECONDS = 3.0
"""No probe follows one that took longer, unless the span uploads weights. A lone prompt then shows the costs."""
MIN_PROBED_PASS_SECONDS = 0.005
"""A span on a CPU whose decode pass is shorter has no prefill probes: its first prompt shows the costs in no time."""
MAX_CHEAP_ROWS_RATIO = 4.0
"""Rows are cheap, as on a GPU, if a pass of 16 costs less than this many passes of one."""


async def calibrate(scheduler: Scheduler) -> None:
    """Time decode passes, and prefill passes where their size matters from the first prompt on. A request ends it.

    An expert cache is off meanwhile. Repeated rows would always hit it, and random ones would miss more than real text.
    """
    if (cache := expert_cache_of(scheduler.span)) is None:
        return await _probe(scheduler)
    await scheduler.run(lambda: cache.enable(False))
    await _probe(scheduler)
    return await scheduler.run(lambda: cache.enable(True))


async def _probe(scheduler: Scheduler) -> None:
    frames_before = scheduler.frames_submitted
    await _probe_decoding(scheduler)
    curve = scheduler.costs.curve()
    if curve is None or not _has_fixed_cost(scheduler, curve):
        return
    layout = getattr(scheduler.span, "layout", None)
    limit = math.inf if layout and layout.uploads else MAX_PREFILL_PROBE_SECONDS
    with suppress(OutOfCapacity):
        for rows in PREFILL_PROBES:
            if scheduler.frames_submitted != frames_before:
                return
            seconds = await scheduler.probe_prefill(rows)
            has_stalled = seconds > max(limit, STALL_RATIO * curve.seconds(rows))
            if has_stalled and scheduler.frames_submitted == frames_before:
                seconds = await scheduler.probe_prefill(rows)
            if seconds > limit:
                return


def _has_fixed_cost(scheduler: Scheduler, curve: CostCurve) -> bool:
    """Return whether large passes may cost far less per row than small ones. On a CPU, probing them would delay the start."""
    if not scheduler.span.weight_bytes:
        return False
    has_cheap_rows = any(rows == 16 and seconds < MAX_CHEAP_ROWS_RATIO * curve.seconds(1) for rows, seconds in curve.points)
    return not scheduler.uses_cpu or (has_cheap_rows and curve.seconds(1) >= MIN_PROBED_PASS_SECONDS)


async def _probe_decoding(scheduler: Scheduler) -> None:
    """Time passes of increasing size, and then some between them, until the budget is spent or a request arrives.

    A GPU's first pass of a size can take several times as long as later ones: it may compile kernels, and llama.cpp allocates
    its output buffer anew, which is large with a draft head. No client would try a size that looks so expensive. So a GPU's
    second sweep has a budget of its own, and only repeats the sizes of the first.

    A pass that has stalled is repeated once, and the budget pays only for the faster of the two.
    """
    frames_before, budget, earlier = scheduler.frames_submitted, BUDGET_SECONDS, dict[int, float]()
    sizes = [*COARSE_ROW_COUNTS, *STEP_ROW_COUNTS]
    async with _machine_lock() if scheduler.uses_cpu else nullcontext():
        for sweep in range(MAX_SWEEPS):
            row_seconds, timed, repeated = scheduler.row_seconds, dict[int, float](), set[int]()
            for rows in sizes:
                if scheduler.frames_submitted != frames_before:
                    return
                is_affordable = rows * row_seconds <= budget - sum(timed.values())
                if not is_affordable and not (sweep == 0 and rows in NEEDED_ROWS):
                    continue
                try:
                    timed[rows] = await scheduler.probe(rows)
                    for stalled in _stalled_sizes(timed, earlier):
                        if stalled not in repeated and scheduler.frames_submitted == frames_before:
                            repeated.add(stalled)
                            timed[stalled] = min(timed[stalled], await scheduler.probe(stalled))
                except OutOfCapacity:
                    break
                row_seconds = timed[rows] / rows
            earlier = timed
            if scheduler.uses_cpu:
                budget -= sum(timed.values())
            else:
                sizes = list(timed)


def _stalled_sizes(timed: Mapping[int, float], earlier: Mapping[int, float]) -> list[int]:
    """Return the sizes in `timed` whose pass has stalled. Both arguments give seconds by rows.

    A pass needs no longer than a larger one, or than smaller ones with as many rows in all. So the next size reveals a stall
    of the very first pass.
    """
    passes = [*timed.items(), *earlier.items()]
    allowed = {rows: min(seconds * max(1.0, rows / size) for size, seconds in passes) for rows in timed}
    return [rows for rows, seconds in timed.items() if seconds > STALL_RATIO * allowed[rows]]


async def recalibrate_when_idle(scheduler: Scheduler) -> None:
    """Calibrate once more, because other nodes may have been loading their weights the first time."""
    if scheduler.costs.has_expert_cache:  # It would be emptied, and a request that arrives meanwhile would go without it.
        return
    frames_before = None
    while frames_before != scheduler.frames_submitted:
        frames_before = scheduler.frames_submitted
        await asyncio.sleep(random.uniform(*IDLE_SECONDS))
    try:
        await calibrate(scheduler)
    except DsdError as error:  # The health service reports a broken backend.
        log.debug("calibration failed: %s", error)


@asynccontextmanager
async def _machine_lock() -> AsyncIterator[None]:
    """Let the nodes of one machine calibrate in turn. Proceed without the lock if it is unavailable."""
    with ExitStack() as held:
        with suppress(OSError, TimeoutError):
            file = held.enter_context(machine_secret_file().open("rb"))
            async with asyncio.timeout(LOCK_SECONDS):
                while True:
                    with suppress(BlockingIOError):
                        lock_file(file.fileno())
                        break
                    await asyncio.sleep(0.02)
        yield
