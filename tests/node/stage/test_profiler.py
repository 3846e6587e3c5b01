"""Peers cannot keep a stage busy by asking it to time its backend."""

import asyncio
from types import SimpleNamespace

from dsd_core.speculation.costs import CostCurve
from dsd_core.wire.profile import GraphCounts, PlainTimes
from dsd_node.stage.profiler import MAX_PASS_SECONDS, Profiler

PLAIN = PlainTimes(CostCurve(((1, 0.01),)), 0.02)


class TimedSpan:
    timings = 0

    def graph_counts(self):
        return GraphCounts(3, 2)

    def time_plain_passes(self):
        self.timings += 1
        return PLAIN


def profiler_of(span, pass_seconds=0.01):
    return Profiler(SimpleNamespace(span=span, run=asyncio.to_thread, costs=SimpleNamespace(typical_seconds=pass_seconds)))


async def test_many_callers_share_one_timing():
    profiler = profiler_of(span := TimedSpan())
    await asyncio.gather(*(profiler.plain_times(is_idle=True) for _ in range(20)))
    assert await profiler.plain_times(is_idle=False) == PLAIN
    assert span.timings == 1


async def test_a_busy_or_slow_stage_is_not_timed():
    span = TimedSpan()
    assert await profiler_of(span).plain_times(is_idle=False) is None
    assert await profiler_of(span, 2 * MAX_PASS_SECONDS).plain_times(is_idle=True) is None
    assert span.timings == 0


async def test_another_backend_reports_nothing():
    profiler = profiler_of(object())
    assert (await profiler.graph_counts(), await profiler.plain_times(is_idle=True)) == (GraphCounts(), None)
