"""A node that loads beside a game says so, and takes the GPU once the game has ended."""

import asyncio
from contextlib import ExitStack, closing
from types import SimpleNamespace

import httpx
import pytest

from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.native import other_processes
from dsd_engine.llama_cpp.planning import shared_gpus
from dsd_engine.llama_cpp.planning.machine import MachineMemory
from dsd_engine.loader.find import find_model
from dsd_node import shortage
from dsd_node.placement.serving_plan import plan_runtime
from dsd_node.sizing import DEFAULT_SIZING
from testbed.emulation.virtual_gpu import system_tools
from testbed.emulation.virtual_gpu.card import GIB, CardSpec
from testbed.emulation.virtual_gpu.machine import MachineSpec, gaming_pc
from testbed.emulation.virtual_gpu.swarm import START_SECONDS, Conversation, dsd_up
from tests.conftest import eventually, time_limit

SAYS = "another program has its GPU's memory"


async def own_peer(member):
    async with httpx.AsyncClient(base_url=member.url, timeout=START_SECONDS, trust_env=False) as http:
        return next(iter((await http.get("/v1/dsd/swarm")).json()["peers"]), {})


async def until_peer(member, holds):
    async with time_limit(START_SECONDS):
        while not holds(peer := await own_peer(member)):  # noqa: ASYNC110
            await asyncio.sleep(1)
    return peer


def watch(plan, span, status=None, sessions=None):
    sessions = sessions or SimpleNamespace(admitted=0, is_idle=lambda: True)
    service = SimpleNamespace(sessions=sessions, has_waiting_request=False)
    loaded = SimpleNamespace(plan=plan, scheduler=SimpleNamespace(span=span), service=service)
    watching = shortage.ShortageWatch(loaded, status or SimpleNamespace(lacks_gpu_memory=False), 0.001, may_move=False)
    return asyncio.create_task(watching.until_memory_returns(follows_shortage=False))


async def test_a_node_that_starts_beside_a_game_says_so_and_reloads_once_after_it(rig):
    machine = rig.machine(gaming_pc(8))
    with ExitStack() as game:
        game.enter_context(machine.card.filled(leaving=GIB // 3))
        async with dsd_up(rig, rig.model("Qwen3-0.6B", layers=4), [machine], "--drafter=recall") as [pc]:
            peer = await until_peer(pc, lambda peer: peer.get("problem_code") == "gpu_memory")
            assert "cuda" not in peer["layout"]
            assert "other programs have 7.7 GiB of cuda" in pc.log
            status, doctor = await asyncio.gather(pc.dsd("status"), pc.dsd("doctor"))
            assert SAYS in status.stdout
            [finding] = [line for line in doctor.stdout.splitlines() if SAYS in line]
            assert finding.split()[:2] == ["warning", "GPU"]

            game.close()
            peer = await until_peer(pc, lambda peer: "cuda" in (peer.get("layout") or "") and not peer["problem"])
            assert "cpu" not in peer["layout"]
            with machine.card.filled(leaving=2 * GIB):
                assert (await Conversation(pc.url).turn(10)).completion_tokens
            assert pc.log.count("so the layers are reloaded") == 1


async def test_a_span_that_is_loaded_after_a_game_has_begun_waits_for_its_memory_and_for_an_idle_moment(rig, monkeypatch):
    """So it is after a wake, a move or a long download. The span has a part of the card, which the probes must add back."""
    machine, probes, probe = rig.machine(gaming_pc(8)), [], shared_gpus.probe_beside
    monkeypatch.setattr(shared_gpus, "probe_beside", lambda *given: probes.append(found := probe(*given)) or found)
    status, sessions = SimpleNamespace(lacks_gpu_memory=False), SimpleNamespace(admitted=0, is_idle=lambda: True)

    with machine.entered(), ExitStack() as game:
        source = find_model(str(rig.model("Qwen3-8B", layers=12)))
        plan = plan_runtime(source, source.runtime("cuda"), DEFAULT_SIZING)
        free = machine.card.free_bytes
        game.enter_context(machine.card.filled(leaving=3 * GIB))
        with closing(plan.runtime.load(plan.all_layers)) as span:
            watching = watch(plan, span, status, sessions)
            await eventually(lambda: status.lacks_gpu_memory, START_SECONDS)
            sessions.is_idle = lambda: False
            game.close()
            await asyncio.wait([watching], timeout=3)
            assert (watching.done(), len(probes) <= 2) == (False, True)
            sessions.is_idle = lambda: True
            await eventually(watching.done, START_SECONDS)
            assert (watching.result(), status.lacks_gpu_memory) == (None, False)
            assert abs(shared_gpus.free_gpu_bytes(probes[-1]) - free) < shortage.MIN_RETURNED_BYTES

        probes.clear()
        with closing(plan.runtime.load(plan.all_layers)) as span, machine.card.filled(leaving=GIB // 2):
            watching = watch(plan, span, status, sessions)
            await asyncio.wait([watching], timeout=3)
            assert (watching.done(), probes) == (False, []), "a game that begins later causes no probe and no reload"
            watching.cancel()


@pytest.mark.parametrize("left_bytes", [3 * GIB, 0], ids=["part", "all"])
@pytest.mark.parametrize("spills", [False, True], ids=["linux", "windows"])
async def test_with_nvml_a_shortage_and_its_end_start_no_process(rig, monkeypatch, spills, left_bytes):
    machine, status = rig.machine(MachineSpec((CardSpec(8, spills=spills),))), SimpleNamespace(lacks_gpu_memory=False)
    monkeypatch.setattr(other_processes, "_nvml", lambda: system_tools)
    pauses, wait = [], shortage.ShortageWatch._wait_until_idle
    monkeypatch.setattr(shortage.ShortageWatch, "_wait_until_idle", lambda own, rounds: pauses.append(rounds) or wait(own, 1))
    with machine.entered(), ExitStack() as game:
        game.enter_context(machine.card.filled(leaving=left_bytes))
        source = find_model(str(rig.model("Qwen3-8B", layers=12)))
        plan = plan_runtime(source, source.runtime("auto"), DEFAULT_SIZING)
        with closing(plan.runtime.load(plan.all_layers)) as span:
            monkeypatch.setattr(WorkerProcess, "start", lambda *_, **__: pytest.fail("a worker was started"))
            watching = watch(plan, span, status)
            await eventually(lambda: watching.done() or len(pauses) > 9, START_SECONDS)
            assert (watching.done(), status.lacks_gpu_memory, max(pauses)) == (False, True, 60)
            game.close()
            await eventually(watching.done, START_SECONDS)
            assert (watching.result(), status.lacks_gpu_memory) == (None, False)


def test_a_card_that_nvml_does_not_know_is_left_to_a_probe(rig, monkeypatch):
    monkeypatch.setattr(other_processes, "_nvml", lambda: system_tools)
    with rig.machine(MachineSpec((CardSpec(8, "ROCm"),))).entered():
        assert shared_gpus.read_beside(MachineMemory.probe("auto"), {}) is None


async def test_a_game_that_was_there_for_the_load_but_ends_before_the_first_probe_still_causes_a_reload(rig):
    machine = rig.machine(gaming_pc(8))
    with machine.entered():
        source = find_model(str(rig.model("Qwen3-0.6B", layers=4)))
        plan = plan_runtime(source, source.runtime("auto"), DEFAULT_SIZING)
        with machine.card.filled(leaving=GIB // 3):
            span = plan.runtime.load(plan.all_layers)
        with closing(span):
            assert not span.layout.gpus
            await eventually(watch(plan, span).done, 30)


async def test_a_pc_that_joined_beside_a_game_takes_its_share_of_the_layers_after_it(rig):
    spec = MachineSpec((CardSpec(3.25, bandwidth=1e9, foreign_bytes=3 * GIB // 2),), ram_gib=27, cpu_bandwidth=0.12e9)
    first, second = machines = [rig.machine(spec) for _ in range(2)]
    for machine in machines:
        machine.card.set_time_scale(0)
    with ExitStack() as game:
        game.enter_context(second.card.filled(leaving=GIB // 3))
        async with dsd_up(rig, rig.model("Qwen3-0.6B"), [first, second], "--drafter=recall") as [desk, den]:
            await eventually(lambda: "other programs have" in den.log, START_SECONDS)
            game.close()
            await eventually(lambda: "moving from layers 0:28" in den.log.partition("on cuda")[2], START_SECONDS)
            assert (await Conversation(desk.url).turn(10)).completion_tokens
            assert ("other programs have" in desk.log, den.log.count("so the layers are reloaded")) == (False, 1)
