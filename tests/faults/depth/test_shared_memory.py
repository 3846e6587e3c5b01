"""A span leaves other programs their memory: a Mac's unified memory, and a card whose driver spills instead of failing."""

from contextlib import ExitStack
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dsd_core.errors import OutOfCapacity
from dsd_core.membership.record import REQUEST_SHARE
from dsd_engine.llama_cpp.kv_cache.occupancy import CELL_STEP
from dsd_engine.llama_cpp.native.devices import GPU, INTEGRATED, Device
from dsd_engine.llama_cpp.native.other_processes import FULL_CARD_BYTES
from dsd_engine.llama_cpp.planning.offload import Offload
from dsd_engine.llama_cpp.recurrent.checkpoints import PROMPT_TAIL
from dsd_engine.llama_cpp.sizing.full_attention import INITIAL_CELLS
from dsd_engine.llama_cpp.worker import gpu_memory
from dsd_engine.model import host_memory
from testbed.emulation.virtual_gpu.card import GIB, MIB, CardSpec
from testbed.emulation.virtual_gpu.machine import MachineSpec, mac
from tests.engine.llama_cpp.recurrent.random_trees import prefill
from tests.faults.depth.test_kv_residency import DENSE, HYBRID, SLIDING, Agent, serving
from tests.virtual_gpu import span_on

pytestmark = pytest.mark.rotating

ALL_MEMORY = 1 << 40
DRIVERS = pytest.mark.parametrize("spills", [True, False], ids=["spilling", "failing"])


def used_bytes(card):
    return card.total_bytes - card.free_bytes


def full_at(spills):
    """Return the free bytes at which a card counts as full. A driver that spills does so before the last byte is taken."""
    return FULL_CARD_BYTES if spills else 0


def before_first_call(monkeypatch, owner, name, action):
    original = getattr(owner, name)

    def first_call(*arguments, **keywords):
        monkeypatch.setattr(owner, name, original)
        action()
        return original(*arguments, **keywords)

    monkeypatch.setattr(owner, name, first_call)


@pytest.mark.parametrize("free_gib", [4, 8, 16])
def test_a_macs_first_request_takes_only_available_memory_and_the_planned_context_still_fits(rig, free_gib):
    machine = rig.machine(replace(mac(16), ram_gib=free_gib))
    with span_on(machine, rig.model("Qwen3-8B"), range(36), context=4096) as span:
        loaded, available = used_bytes(machine.card), host_memory.available_bytes()
        span.preallocate(ALL_MEMORY)
        span.reserve(300).close()
        first = used_bytes(machine.card)
        print(f"{loaded / GIB:.2f} GiB when loaded, {first / GIB:.2f} after a request, with {span.context.size.cells} cells")
        assert first - loaded <= max(available, 64 * MIB)
        assert (span.context.size.cells > span.layout.tokens - CELL_STEP) == (free_gib == 16)
        context = int(span.layout.tokens * REQUEST_SHARE)
        assert context > 30_000
        span.reserve(context)
        assert not machine.card.counts().failed_allocations


@pytest.mark.parametrize("name", [DENSE, SLIDING, HYBRID])
async def test_on_a_full_mac_a_conversation_grows_in_few_steps_and_is_never_prefilled_again(rig, name):
    async with serving(rig, name, replace(mac(32), ram_gib=1)) as (_, node, client):
        agent, chat, span, sizes = Agent(client, 1), Agent(client, 2, caller="second user"), node.engine.span, set()
        await agent.turn(10_000)
        for _ in range(20):
            assert await agent.turn(1000) <= PROMPT_TAIL * (name == HYBRID)
            await chat.turn(10)
            needed = replace(span.context.size, cells=len(agent.prompt))  # A hybrid's states count too.
            assert span.resizer.sizing.cache_bytes(span.context.size) < 2 * span.resizer.sizing.cache_bytes(needed)
            assert span.context.size.snapshots == span.layout.snapshots
            sizes.add(span.context.size)
        assert 1 < len(sizes) <= 6


async def test_on_a_full_mac_finished_conversations_do_not_enlarge_the_cache(rig):
    async with serving(rig, DENSE, replace(mac(32), ram_gib=1)) as (_, node, client):
        for seed in range(1, 6):
            await Agent(client, seed).turn(5000)
        assert node.engine.span.context.size.cells < 10_000


@DRIVERS
def test_a_load_beside_a_starting_game_ends_with_a_smaller_plan(rig, spills, monkeypatch, caplog):
    machine = rig.machine(MachineSpec((CardSpec(8, spills=spills),)))
    left = full_at(spills) + GIB
    with ExitStack() as game:
        before_first_call(monkeypatch, Offload, "request", lambda: game.enter_context(machine.card.filled(leaving=left)))
        with span_on(machine, rig.model("Qwen3-8B", layers=12), range(12), context=4096) as span:
            print(span.layout.describe(), caplog.messages[0])
            assert span.layout.gpus
            assert span.layout.host_ffn
            assert machine.card.free_bytes > full_at(spills)
    assert "trying a smaller plan" in caplog.messages[0]
    assert ("spill" in caplog.text, bool(machine.card.counts().failed_allocations)) == (spills, not spills)


@pytest.mark.parametrize(("name", "spills"), [(DENSE, False), (DENSE, True), (SLIDING, True), (HYBRID, True)])
def test_a_cache_that_is_allocated_beside_a_starting_game_takes_what_is_left(rig, name, spills, monkeypatch):
    machine = rig.machine(MachineSpec((CardSpec(16, spills=spills),)))
    card, left = machine.card, full_at(spills) + 800 * MIB
    with span_on(machine, rig.model(name, layers=4), range(4)) as span, ExitStack() as game:
        before_first_call(monkeypatch, span.resizer, "rebuild", lambda: game.enter_context(card.filled(leaving=left)))
        span.preallocate(ALL_MEMORY)
        span.reserve(300)
        print(f"{span.context.size.cells} of {span.resizer._planned_cells} cells")
        assert INITIAL_CELLS < span.context.size.cells < span.resizer._planned_cells
        assert (card.free_bytes > full_at(spills), span.max_pass_rows) == (True, span.layout.pass_rows)


@DRIVERS
def test_a_growing_cache_is_refused_beside_a_starting_game_and_keeps_its_sessions(rig, spills, monkeypatch):
    machine = rig.machine(MachineSpec((CardSpec(16, spills=spills),)))
    card = machine.card
    with span_on(machine, rig.model(DENSE, layers=4), range(4)) as span, ExitStack() as game:
        session = span.reserve(300)
        before_first_call(monkeypatch, span.resizer, "rebuild", lambda: game.enter_context(card.filled(leaving=MIB)))
        with pytest.raises(OutOfCapacity, match="no memory for a KV cache") as refusal:
            span.reserve(200_000)
        assert ("spill" in str(refusal.value), card.free_bytes, session.closed) == (spills, MIB, False)
        prefill(span, range(1000, 1300))


@DRIVERS
def test_a_full_card_is_no_reason_to_refuse_a_cache_of_the_same_size(rig, spills):
    machine = rig.machine(MachineSpec((CardSpec(16, spills=spills),)))
    with span_on(machine, rig.model(DENSE, layers=4), range(4)) as span, machine.card.filled():
        span.resizer.clean()
        assert (machine.card.free_bytes, span.max_pass_rows) == (0, span.layout.pass_rows)


@pytest.mark.parametrize(
    ("name", "kind", "total", "free", "is_spill"),
    [
        ("cuda", GPU, 8 * GIB, 0, True),
        ("vulkan", GPU, 8 * GIB, 0, True),
        ("cuda", GPU, 8 * GIB, MIB, False),
        ("vulkan", GPU, 0, 0, False),
        ("vulkan", INTEGRATED, 8 * GIB, 0, False),
        ("metal", GPU, 8 * GIB, 0, False),
    ],
    ids=["CUDA", "beyond Vulkan's budget", "nearly full", "no figures", "integrated", "Metal"],
)
def test_only_a_discrete_card_with_figures_and_nothing_free_counts_as_spilling(name, kind, total, free, is_spill, monkeypatch):
    monkeypatch.setattr(gpu_memory, "log_error", lambda text: None)
    memory = SimpleNamespace(_query_gpus=lambda: [Device(name, "", kind, 0, total, free)])
    assert gpu_memory.GpuMemory.has_spilled(memory) == is_spill
