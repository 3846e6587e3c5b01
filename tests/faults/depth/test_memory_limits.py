"""On every kind of machine, a span allocates its planned context, and no KV cache takes the headroom."""

from contextlib import closing, suppress

import pytest

from dsd_core.errors import OutOfCapacity
from dsd_core.planning.memory.objective import AGENT_CONTEXT
from dsd_engine.loader.shared_models import with_any_head
from dsd_engine.model import host_memory
from dsd_engine.model.memory_options import MemoryOptions
from testbed.emulation.virtual_gpu.card import MIB
from testbed.emulation.virtual_gpu.machine import mac, pc, strix_halo
from testbed.emulation.virtual_gpu.placement import placement_of
from testbed.emulation.virtual_gpu.swarm import Conversation, dsd_up
from tests.virtual_gpu import Planned, span_on

pytestmark = pytest.mark.rotating

ESTIMATE_ERROR = 100 * MIB
"""How much of the headroom the planner's estimate of the compute buffers may cost."""
CASES = {
    "sliding layers": (pc(12, ram_gib=60), "gpt-oss-120B", 8, range(2, 6), "f16"),
    "experts in RAM": (pc(8, ram_gib=60), "gpt-oss-120B", 6, range(6), "f16"),
    "few layers": (pc(12, ram_gib=60), "Qwen3-30B-A3B", 6, range(2, 6), "f16"),
    "quantised cache": (pc(12, ram_gib=60), "Llama-3.3-70B", 6, range(6), "q8_0"),
    "hybrid": (pc(12, ram_gib=60), "Qwen3.5-27B", 8, range(8), "f16"),
    "draft head": (pc(12, ram_gib=60), "Qwen3.5-27B-MTP", 8, range(8), "f16"),
    "two cards": (pc(8, 8), "Llama-3.3-70B", 12, range(12), "f16"),
    "two unequal cards": (pc(8, 4), "Qwen3-30B-A3B", 16, range(14), "f16"),
    "mac": (mac(16), "Qwen3-8B", None, range(36), "f16"),
    "strix halo": (strix_halo(24, dedicated_gib=12), "Qwen3-30B-A3B", 8, range(8), "f16"),
    "integrated": (strix_halo(16, dedicated_gib=0), "Qwen3-30B-A3B", 8, range(8), "f16"),
}
TIGHTEST_CASE = "two unequal cards"
"""A burst of sessions exceeds its headroom first, so it does not rotate."""


def headroom(free: int) -> int:
    return free - host_memory.without_headroom(free)


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=[pytest.mark.every_case] if case == TIGHTEST_CASE else []) for case in CASES]
)
def test_sessions_fill_the_planned_cache_and_leave_the_headroom(rig, case):
    spec, name, layers, served, cache_type = CASES[case]
    machine = rig.machine(spec)
    with machine.entered():
        model = Planned(rig.model(name, layers), 4096, 4)
        runtime = model.runtime().with_memory(MemoryOptions(cache_type))
        runtime = with_any_head(model.source, runtime, None) or runtime
        with closing(runtime.load(served)) as span:
            tokens = runtime.planner().context_tokens(span.layout)
            sessions = [span.reserve(tokens)]
            with suppress(OutOfCapacity):  # Many sessions need more sequences, each with a row of logits.
                sessions += (span.reserve(64) for _ in range(17))
            while (tokens := tokens // 2) > 256:
                with suppress(OutOfCapacity):
                    while True:
                        sessions.append(span.reserve(tokens))
            assert (len(span.layout.gpus), span.max_pass_rows) == (len(machine.cards), span.layout.pass_rows)
            assert host_memory.available_bytes() >= headroom(host_memory.total_bytes())
    for card in machine.cards:
        assert not card.counts().failed_allocations
        assert card.counts().min_free_bytes >= headroom(card.total_bytes) - ESTIMATE_ERROR


@pytest.mark.parametrize(("gib", "snapshots"), [(12, 4), (5, 4), (4, 2)])
def test_a_hybrids_snapshots_leave_it_its_context_and_the_headroom(rig, gib, snapshots):
    """On 4 GiB, a third snapshot for two sequences would take 37 MiB, and the context leaves 11.

    The wheel allocates snapshots as 1.0 does. Nothing is rolled back here.
    """
    machine = rig.machine(pc(gib, ram_gib=60))
    with machine.entered():
        runtime = Planned(rig.model("Qwen3.5-27B", 8), 4096).runtime()
        with closing(runtime.load(range(8))) as span:
            span.context.can_roll_back, context = True, runtime.planner().context_tokens(span.layout)
            span.preallocate(span.kv_bytes(span.layout.tokens))
            session = span.reserve(300)
            machine.card.reset_counts()
            span.grow(session, context)
            assert (span.context.size.snapshots, machine.card.counts().allocations) == (snapshots, [])
            assert machine.card.free_bytes >= headroom(machine.card.total_bytes) - ESTIMATE_ERROR


@pytest.mark.parametrize("spec", [pc(2, 2), mac(4.5), strix_halo(4, dedicated_gib=2)], ids=["two cards", "mac", "strix halo"])
async def test_a_next_turn_near_the_planned_context_stays_on_the_gpus(rig, spec):
    machine = rig.machine(spec)
    async with dsd_up(rig, rig.model("Qwen3-8B", layers=12), [machine], "--drafter=recall") as members:
        placement, chat = await placement_of(members), Conversation(members[0].url)
        assert placement.tier == "GPU"
        for card in machine.cards:
            card.set_time_scale(0)
            card.reset_counts()
        first = await chat.turn(placement.context - 1000)
        for card in machine.cards:
            assert card.counts().min_free_bytes >= headroom(card.total_bytes) - ESTIMATE_ERROR
            card.reset_counts()
        assert (await chat.turn(200)).cached_tokens > first.prompt_tokens - 64
        for counts in (card.counts() for card in machine.cards):
            assert 200 < counts.rows < 500
            assert (counts.up.kv.nbytes, counts.failed_allocations) == (0, [])


def test_a_later_stage_of_a_hybrid_can_reserve_its_planned_cache_since_its_saved_inputs_lie_on_the_host(rig):
    with span_on(rig.machine(pc(5, ram_gib=60)), rig.model("Qwen3.5-27B", 12), range(4, 12), context=4096) as span:
        # Concurrent sessions may have the memory of the planned snapshots too.
        cells = (span.resizer.sizing.planned_bytes(span.layout) - span.kv_bytes(0)) // span.context.file.position_bytes
        assert cells >= span.layout.tokens
        assert span.free_bytes() == pytest.approx(span.kv_bytes(cells), rel=0.01)


@pytest.mark.parametrize(("layers", "reaches_agent_context"), [(range(8), True), (range(4, 12), False)])
def test_on_a_cpu_only_a_later_stage_of_a_hybrid_pays_for_saved_hidden_states(rig, layers, reaches_agent_context):
    """A first stage saves token ids."""
    budget = 3800 * MIB
    with rig.machine(pc(8, ram_gib=60)).entered():
        model = Planned(rig.model("Qwen3.5-27B", 12), 4096)
        with closing(model.runtime("cpu").with_memory(MemoryOptions(budget=budget)).load(layers)) as span:
            assert (span.layout.tokens >= AGENT_CONTEXT) == reaches_agent_context
            assert span.weight_bytes + span.kv_bytes(span.layout.tokens) <= budget
