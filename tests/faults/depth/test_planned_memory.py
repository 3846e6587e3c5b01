"""A stage allocates what its layout names, and a lone session has that whatever came before. The models have true sizes."""

from contextlib import closing, contextmanager
from dataclasses import replace

import numpy as np
import pytest

from dsd_engine.llama_cpp.kv_cache.occupancy import CacheSize
from dsd_engine.llama_cpp.sizing.sliding_window import BRANCH_SEQUENCES
from dsd_engine.model.interface import TreeRows, compute_alone
from dsd_node.placement.serving_plan import plan_runtime
from dsd_node.sizing import Sizing
from testbed.emulation.virtual_gpu.machine import pc
from tests.tiers import NOT_APPLICABLE
from tests.virtual_gpu import Planned

HYBRID, DENSE, SLIDING = "Qwen3.5-27B", "Qwen3-30B-A3B", "gpt-oss-20B"
PROMPT_TOKENS = 600


@contextmanager
def stage(rig, name, gib, layers=8):
    """Yield the first layers of a model as a node of a private swarm serves them, and the context of one request."""
    machine, source = rig.machine(pc(gib)), Planned(rig.model(name, layers=layers + 4)).source
    machine.card.set_time_scale(0)
    with machine.entered():
        plan = plan_runtime(source, source.runtime("auto"), Sizing())
        with closing(plan.runtime.load(range(layers))) as span:
            budget, context = plan.kv_budget(span, 0, None), plan.planner.context_tokens(span.layout)
            assert context == span.layout.tokens < source.shape.max_positions, "the card limits the context"
            assert plan.request_bytes(span, budget) == span.kv_bytes(context)
            span.preallocate(budget)
            yield span, context
        assert not machine.card.counts().failed_allocations


@pytest.fixture
def hybrid(rig, default_library):
    if default_library is None:
        pytest.skip(NOT_APPLICABLE + "only llama.cpp 1.0 rolls a hybrid back")
    with stage(rig, HYBRID, 10.8, layers=36) as (span, _):
        assert (span.layout.sequences, span.layout.snapshots >= 2) == (2, True)
        yield span


def planned_size(span):
    return CacheSize(span.layout.tokens, span.layout.sequences, snapshots=span.layout.snapshots)


def prefilled(span, capacity=PROMPT_TOKENS):
    session, places = span.reserve(capacity), np.arange(PROMPT_TOKENS)
    compute_alone(span, TreeRows(session, places + 1, places, places, (), places + 1000, None, range(0)))
    return session


def cached(span):
    session = prefilled(span)
    span.keep(session, range(1, PROMPT_TOKENS + 1))
    return session


def test_a_hybrid_advertises_and_allocates_its_layout_from_the_first_request_on(hybrid):
    assert hybrid.replayer.rollback_rows == hybrid.layout.snapshots
    session = prefilled(hybrid)
    assert (hybrid.context.size, hybrid.replayer.rollback_rows) == (planned_size(hybrid), hybrid.layout.snapshots)
    hybrid.grow(session, hybrid.layout.tokens)
    assert hybrid.context.size == planned_size(hybrid)


def test_a_cached_conversation_moves_to_host_memory_and_takes_no_snapshots(hybrid):
    agent, title = cached(hybrid), cached(hybrid)
    assert (hybrid.is_resident(agent), agent.closed, hybrid.context.size) == (False, False, planned_size(hybrid))
    hybrid.resume(agent, PROMPT_TOKENS, hybrid.layout.tokens)
    assert (hybrid.is_resident(title), title.closed, hybrid.context.size) == (False, False, planned_size(hybrid))


@pytest.mark.parametrize("survives", [False, True], ids=["a new session", "the last of them"])
def test_the_snapshots_that_concurrent_sessions_have_taken_return(hybrid, survives):
    first, *others = (prefilled(hybrid, hybrid.layout.tokens // 4) for _ in range(3))
    assert hybrid.replayer.rollback_rows == hybrid.context.size.snapshots < hybrid.layout.snapshots
    for session in others if survives else [first, *others]:
        hybrid.keep(session, range(1, PROMPT_TOKENS + 1))
    if survives:
        hybrid.grow(first, first.capacity + 256)
    else:
        assert hybrid.replayer.rollback_rows == hybrid.layout.snapshots
        hybrid.resume(first, PROMPT_TOKENS, 2 * PROMPT_TOKENS)
    assert hybrid.context.size == planned_size(hybrid)
    assert not any(session.closed for session in others)


def test_no_prefix_is_evicted_for_snapshots_that_the_memory_limit_would_refuse(hybrid):
    sessions = [prefilled(hybrid, hybrid.layout.tokens // 4) for _ in range(3)]
    for session in sessions:
        hybrid.keep(session, range(1, PROMPT_TOKENS + 1))
    crowded = hybrid.context.size
    assert crowded.snapshots < hybrid.layout.snapshots
    hybrid.context.options = replace(hybrid.context.options, budget=hybrid.weight_bytes + hybrid.context.file.state_bytes)
    hybrid.resume(sessions[0], PROMPT_TOKENS, 2 * PROMPT_TOKENS)
    assert hybrid.context.size == crowded
    assert all(map(hybrid.is_resident, sessions))


def test_a_copy_that_outgrows_the_planned_cells_beside_its_source_keeps_the_snapshots(rig, default_library):
    if default_library is None:
        pytest.skip(NOT_APPLICABLE + "only llama.cpp 1.0 rolls a hybrid back")
    with stage(rig, HYBRID, 4) as (span, context):
        assert span.layout.sessions > 1
        span.copy(cached(span), range(1, PROMPT_TOKENS + 1), context)
        assert span.context.size.snapshots == span.layout.snapshots


def test_cached_conversations_leave_a_sliding_window_session_its_branches_and_its_context(rig):
    with stage(rig, SLIDING, 5.0) as (span, context):
        prefixes = [cached(span) for _ in range(8)]
        session = prefilled(span)
        assert span.manager.sequences.usable - 1 - len(span.pool.resident) >= BRANCH_SEQUENCES
        span.grow(session, context)
        assert span.manager.sequences.usable - 1 - len(span.pool.resident) >= BRANCH_SEQUENCES
        assert not any(prefix.closed for prefix in prefixes)


def test_a_burst_of_sessions_leaves_a_later_one_the_whole_context(rig):
    with stage(rig, DENSE, 5.2) as (span, context):
        survivor, *burst = (span.reserve(64) for _ in range(40))
        for session in burst:
            session.close()
        span.grow(survivor, context)
        assert survivor.capacity == context


def test_a_request_regains_the_snapshots_that_an_overlapping_ones_cells_have_taken(rig, default_library):
    if default_library is None:
        pytest.skip(NOT_APPLICABLE + "only llama.cpp 1.0 rolls a hybrid back")
    with stage(rig, HYBRID, 4) as (span, context):
        longer, survivor = span.reserve(context), prefilled(span, 7000)
        assert span.replayer.rollback_rows < span.layout.snapshots
        assert span.context.size.sequences <= span.layout.sequences
        longer.close()
        span.grow(survivor, survivor.capacity + 256)
        assert (span.context.size, survivor.closed) == (planned_size(span), False)
