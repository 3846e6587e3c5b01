"""A node survives the death of its llama.cpp process: sessions are reopened on a new one."""

import asyncio
import os
import signal

import pytest

from dsd_core.address import Address
from dsd_core.system.tasks import cancel_all
from dsd_engine.llama_cpp.context import LlamaContext
from dsd_engine.llama_cpp.ipc import process
from dsd_engine.llama_cpp.span import LlamaSpan
from dsd_node.commands.start import serve
from dsd_node.node_config import NodeConfig
from dsd_node.rpc.health import HealthService
from dsd_node.stage.scheduler import Scheduler
from tests.conftest import LAYERS, InProcessNode, InProcessSwarm, eventually
from tests.engine.weights.gguf.twin import Twin
from tests.ports import free_port
from tests.swarm_client import swarm_client

PROMPT = [5, 6, 7, 40, 41]
TOKENS = 60


def kill(node: InProcessNode) -> None:
    assert isinstance(node.engine.span, LlamaSpan)
    os.kill(node.engine.span.context.worker.pid, signal.SIGKILL)


async def test_sessions_recover_on_the_same_node_after_the_worker_is_killed(
    new_swarm: InProcessSwarm, target: Twin, caplog: pytest.LogCaptureFixture
) -> None:
    node = await new_swarm.start(target, range(LAYERS))
    async with (
        swarm_client(new_swarm.addresses, str(target), "none", timeout=20) as client,
        client.conversation(positions=200, speculation="off") as idle,
        client.conversation(positions=200, speculation="off") as answers,
    ):
        async for _ in idle.ask(PROMPT[:2], max_new_tokens=3):
            pass
        beside = asyncio.create_task(client.generate(PROMPT[::-1], max_new_tokens=TOKENS, speculation="off"))
        chunks = 0
        async for _ in answers.ask(PROMPT, max_new_tokens=TOKENS):
            chunks += 1
            if chunks == 20:
                kill(node)
        target.greedy(PROMPT, TOKENS).assert_same(answers.result.token_ids)
        assert answers.result.stats.reroutes == 1
        target.greedy(PROMPT[::-1], TOKENS).assert_same((await beside).token_ids)
        said = idle.result.token_ids
        async for _ in idle.ask([*PROMPT[:2], *said, 9], max_new_tokens=10):
            pass
        target.greedy([*PROMPT[:2], *said, 9], 10).assert_same(idle.result.token_ids)
    await new_swarm.is_free()
    [told] = [record.getMessage() for record in caplog.records if record.name == "dsd_node.stage.scheduler"]
    assert told.startswith("the backend failed, ending every session in the batch: llama.cpp ended (it was killed, ")


@pytest.mark.faults("gguf")
async def test_an_idle_session_is_freed_after_the_worker_is_killed(new_swarm: InProcessSwarm, target: Twin) -> None:
    """The session gets no frames, so no failed pass would reveal the loss."""
    node = await new_swarm.start(target, range(LAYERS))
    tidying = asyncio.create_task(node.service.sessions.close_idle(every=0.01))
    async with (
        swarm_client(new_swarm.addresses, str(target), "none") as client,
        client.conversation(positions=200, speculation="off") as waiting,
    ):
        async for _ in waiting.ask(PROMPT, max_new_tokens=3):
            pass
        kill(node)
        await eventually(lambda: node.engine.span.context.worker.ended)  # type: ignore[attr-defined]
        await node.engine.canary()
        await eventually(lambda: node.sessions == 0)
    tidying.cancel()
    await asyncio.wait([tidying])


@pytest.mark.faults("gguf")
async def test_health_recovers_after_the_worker_is_killed(new_swarm: InProcessSwarm, target: Twin) -> None:
    node = await new_swarm.start(target, range(LAYERS))
    health, said = HealthService(node.engine), list[int]()

    async def note(status: int) -> None:
        said.append(status)

    health._set_status = note  # type: ignore[method-assign]
    watching = asyncio.create_task(health.watch(every=0.05))
    await eventually(lambda: said[-1:] == [1])
    kill(node)
    seen = len(said)
    await eventually(lambda: len(said) >= seen + 3)
    watching.cancel()
    await asyncio.wait([watching])
    assert said[-1] == 1
    assert said[seen:].count(2) <= 1


@pytest.mark.faults("gguf")
@pytest.mark.parametrize("fate", ["dies", "hangs"])
async def test_all_sessions_go_on_after_the_worker_fails_in_mid_pass(new_swarm, target, monkeypatch, fate):
    node = await new_swarm.start(target, range(LAYERS))
    await node.engine.probe(1)  # A pass's timeout derives from earlier ones, such as those of a real node's calibration.
    worker, shared_passes, read = node.engine.span.context.worker, [], process.read
    run = LlamaContext.run

    def run_and_freeze(context, planned, frames):
        if len(frames) > 1 and not shared_passes:
            shared_passes.append(planned)
            os.kill(worker.pid, signal.SIGSTOP)
            with monkeypatch.context() as patch:
                if fate == "dies":  # once the request has been sent
                    patch.setattr(process, "read", lambda stream: os.kill(worker.pid, signal.SIGKILL) or read(stream))
                else:
                    patch.setattr(process, "PASS_GRACE_SECONDS", 0.3)  # Its earlier passes give the rest of the timeout.
                return run(context, planned, frames)
        return run(context, planned, frames)

    monkeypatch.setattr(LlamaContext, "run", run_and_freeze)
    prompts = [PROMPT, PROMPT[::-1], PROMPT[1:], PROMPT[:3]]
    async with swarm_client(new_swarm.addresses, str(target), "none", timeout=20) as client:
        results = await asyncio.gather(*(client.generate(each, max_new_tokens=20, speculation="off") for each in prompts))
    for prompt, result in zip(prompts, results, strict=True):
        target.greedy(prompt, 20).assert_same(result.token_ids)
    assert shared_passes
    assert worker.ended
    assert sum(result.stats.reroutes for result in results) >= 2


@pytest.mark.faults("gguf")
@pytest.mark.parametrize("has_session", [True, False])
async def test_a_node_with_a_hung_worker_stops_long_before_the_watchdog_would_end_it(target, monkeypatch, has_session):
    monkeypatch.setattr("dsd_node.node.stop_signal", asyncio.Event)
    monkeypatch.setattr(process, "PASS_GRACE_SECONDS", 600.0)
    address, schedulers, run = Address("127.0.0.1", free_port()), [], Scheduler.canary
    monkeypatch.setattr(Scheduler, "canary", lambda self, **options: schedulers.append(self) or run(self, **options))
    serving = asyncio.create_task(serve(NodeConfig(str(target), f"0:{LAYERS}", address, device="cpu")))
    await eventually(lambda: schedulers)
    async with swarm_client([str(address)], str(target), "none") as client:
        await client.generate(PROMPT, max_new_tokens=2)
        scheduler, worker = schedulers[0], schedulers[0].span.context.worker
        os.kill(worker.pid, signal.SIGSTOP)
        job = client.generate(PROMPT[::-1], max_new_tokens=2) if has_session else scheduler.run(lambda: worker.ask("devices"))
        hanging = asyncio.create_task(job)
        await asyncio.sleep(0.5)
        assert not hanging.done()
        if has_session:
            monkeypatch.setattr("dsd_node.stage.scheduler.STALL_SECONDS", 1.0)
        serving.cancel()  # as a second SIGTERM does
        await eventually(serving.done)
        assert worker.ended
        await cancel_all([hanging])
