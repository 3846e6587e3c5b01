"""A stage with an expert cache prices its passes by real ones, and tells a benchmark about the cache."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dsd_client.cli.bench.expert_cache import between, table_rows
from dsd_core.membership.record import State
from dsd_core.sizes import GIB
from dsd_core.wire.profile import ExpertCacheStats, GraphCounts, expert_cache_from_wire, profile_to_wire
from dsd_core.wire.v1 import stage_pb2
from dsd_node.placement.speed_watch import SpeedWatch
from dsd_node.rpc.stage import StageService
from dsd_node.stage import profiler
from dsd_node.stage.pass_costs import RECENT_PASSES, PassCosts

STATS = ExpertCacheStats(4 * GIB, 16 * GIB, 0.95, 12 * GIB, hits=900, misses=100, uploaded_bytes=GIB, is_current=True)


def calibrated():
    costs = PassCosts(has_expert_cache=True)
    for rows in (1, 2, 4, 8):
        costs.add_probe(rows, 0.02 + 0.01 * rows)
    return costs


def test_one_real_pass_without_a_miss_does_not_make_drafts_look_cheap():
    costs = calibrated()
    costs.add_pass(4, 0.001)
    for _ in range(RECENT_PASSES):
        costs.add_pass(1, 0.015)
    assert dict(costs.curve().points) == pytest.approx({1: 0.015, 2: 0.02, 4: 0.03, 8: 0.05})


def test_placement_keeps_the_speed_test_until_requests_have_been_timed():
    advertised = {}
    choice = SimpleNamespace(placement=SimpleNamespace(profile=None, layer_seconds=0.002), advertise=advertised.update)
    plan = SimpleNamespace(all_layers=range(20), runtime=SimpleNamespace(head_layers=lambda: 0.0))
    watch, costs = SpeedWatch(choice, plan), calibrated()
    watch.note(range(10), costs)
    assert advertised["layer_seconds"] == 0.002
    for _ in range(RECENT_PASSES):
        costs.add_pass(1, 0.01)
        costs.request_passes += 1
    watch.note(range(10), costs)
    assert advertised["layer_seconds"] == pytest.approx(0.001)


class CountedCache:
    collections = 0

    def collect_counts(self):
        self.collections += 1

    def stats(self):
        return replace(STATS, is_current=False)


def profiler_of(cache):
    return profiler.Profiler(SimpleNamespace(span=SimpleNamespace(expert_cache=cache), run=asyncio.to_thread))


async def test_peers_can_empty_the_cache_neither_during_a_session_nor_again_and_again(monkeypatch):
    asked = profiler_of(cache := CountedCache())
    assert not (await asked.expert_cache(is_idle=False)).is_current
    answers = await asyncio.gather(*(asked.expert_cache(is_idle=True) for _ in range(20)))
    answers.append(await asked.expert_cache(is_idle=True))
    assert sum(stats.is_current for stats in answers) == cache.collections == 4
    monkeypatch.setattr(profiler, "REPEAT_SECONDS", 0.0)
    assert (await asked.expert_cache(is_idle=True)).is_current
    assert await profiler_of(None).expert_cache(is_idle=True) is None


async def test_a_session_that_opens_while_plain_passes_are_timed_keeps_the_cache():
    sessions, cache = SimpleNamespace(state=State.SERVING, running=[]), CountedCache()
    service = SimpleNamespace(sessions=sessions, _admission=SimpleNamespace(opening=0), _profiler=profiler_of(cache))

    async def open_session(is_idle):
        sessions.running.append("a session")

    service._profiler.plain_times = open_session
    request = stage_pb2.ProfileRequest(times_plain_passes=True, counts_expert_cache=True)
    reply = await StageService.Profile(service, request, None)
    assert (reply.expert_cache.nbytes, reply.expert_cache.is_current, cache.collections) == (STATS.nbytes, False, 0)


def test_the_stats_cross_the_wire_and_a_silent_or_lying_stage_has_none():
    assert expert_cache_from_wire(profile_to_wire(GraphCounts(), None, STATS)) == STATS
    assert expert_cache_from_wire(stage_pb2.ProfileResponse(passes=3)) is None
    assert expert_cache_from_wire(profile_to_wire(GraphCounts(), None, replace(STATS, cpu_share=float("nan")))) is None


def test_a_report_has_only_the_counts_of_its_own_run():
    after = replace(STATS, hits=930, misses=110, uploaded_bytes=3 * GIB)
    assert table_rows({2: between(STATS, after)}, "?") == [("stage 2", "4.0 GiB", "25%", "0.95", "12.0", "75%", "2.0 GiB")]


@pytest.mark.parametrize("after", [None, replace(STATS, is_current=False), replace(STATS, hits=5)])
def test_a_lost_busy_or_reloaded_stage_has_no_hit_rate(after):
    assert table_rows({1: between(STATS, after)}, "?") == [("stage 1", "4.0 GiB", "25%", "0.95", "12.0", "?", "?")]
