"""The prefix cache on disk with recurrent states."""

import asyncio
import time
from contextlib import AsyncExitStack

import numpy as np
import pytest

from dsd_core.system.tasks import cancel_all
from dsd_engine.llama_cpp.context import LlamaContext
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.sizing import recurrent as sizing
from dsd_node.stage.calibration import calibrate
from dsd_node.stage.disk import cache
from tests.engine.llama_cpp.recurrent.tiny_hybrid import tiny_hybrid
from tests.faults.gguf.source_build import library_1_0
from tests.node.stage.disk.restarts import Machines

pytestmark = pytest.mark.rotating

FAMILIES = ("qwen35", "nemotron_h", "lfm2", "mamba2", "kimi-linear", "glm5-next", "deepseek4", "qwen4exp")
TEXT = np.random.default_rng(0).integers(32, 127, 720).tolist()


@pytest.fixture
def positions(monkeypatch):
    """The position of every row that is computed."""
    positions, run = [], LlamaContext.run

    def recorded(context, planned, frames):
        positions.extend(row.position for row in planned.rows)
        run(context, planned, frames)

    monkeypatch.setattr(LlamaContext, "run", recorded)
    return positions


@pytest.mark.parametrize("family", FAMILIES)
async def test_a_hybrid_continues_from_the_disk_without_a_replay_and_writes_only_new_blocks(family, tmp_path, positions):
    with tiny_hybrid(family, tmp_path) as model:
        machines = Machines(model, model.halves, tmp_path)
        await machines.ask(TEXT[:600])
        written_at = {path: path.stat().st_mtime_ns for path in machines.files("*.block")}
        positions.clear()
        result = await machines.ask(TEXT)
        first_computed = min(positions)
        errors = model.log_prob_errors(TEXT, result)
        can_restore = model.source.cutter.family.can_restore
    assert np.median(errors) < 0.02, errors
    assert (result.stats.cached_tokens, first_computed) == ((576, 576) if can_restore else (0, 0))
    assert all(path.stat().st_mtime_ns == mtime for path, mtime in written_at.items() if path.exists())


@pytest.mark.parametrize("family", ["qwen35", "nemotron_h", "glm5-next"])
async def test_a_prefix_on_disk_survives_a_change_of_sequences_and_snapshots(family, tmp_path, positions, monkeypatch):
    monkeypatch.setenv(library.VARIABLE, str(library_1_0()))
    # Each start's sequences and snapshots, and the tokens of its prompt and of those that it finds on the disk.
    starts = [(2, 2, 536, 0), (4, 4, 600, 512), (2, 0, 664, 576), (3, 3, 720, 640)]
    with tiny_hybrid(family, tmp_path) as model:
        machines = Machines(model, model.halves, tmp_path)
        for sequences, snapshots, tokens, cached in starts:
            monkeypatch.setattr(sizing, "SPARE_SEQUENCES", sequences - 1)
            monkeypatch.setattr(sizing, "MAX_SNAPSHOTS", snapshots)
            async with machines.running() as client:
                positions.clear()
                result = await client.generate(TEXT[:tokens], max_new_tokens=4, logprobs=1)
                sizes = [node.engine.span.context.size for node in machines.swarm.nodes]
                assert {(size.sequences, size.snapshots) for size in sizes} == {(sequences, snapshots)}
                assert (result.stats.cached_tokens, min(positions)) == (cached, cached)
            assert np.median(model.log_prob_errors(TEXT[:tokens], result)) < 0.02


@pytest.mark.parametrize("is_open", [False, True], ids=["closed", "open"])
@pytest.mark.parametrize("family", FAMILIES[:-1])
async def test_a_hybrid_in_use_outlasts_a_power_cut(family, is_open, tmp_path, positions, monkeypatch):
    monkeypatch.setattr(cache, "SAVE_AFTER_SECONDS", 0.1)
    with tiny_hybrid(family, tmp_path) as model:
        machines = Machines(model, [range(model.source.shape.num_layers)] if is_open else model.halves, tmp_path)
        async with machines.running() as client, AsyncExitStack() as session:
            conversation = await session.enter_async_context(client.conversation(positions=720))
            async for _ in conversation.ask(TEXT[:600], max_new_tokens=4):
                pass
            if not is_open:
                await session.aclose()
            await machines.until_saved(599)
            restarted = machines.after_a_power_cut()
        positions.clear()
        result = await restarted.ask(TEXT)
        assert (result.stats.cached_tokens, min(positions)) == (576, 576)
        assert np.median(model.log_prob_errors(TEXT, result)) < 0.02


@pytest.mark.parametrize("family", ["qwen35", "mamba2"])
async def test_a_hybrid_keeps_the_part_of_a_prefill_before_a_power_cut(family, tmp_path, monkeypatch):
    with tiny_hybrid(family, tmp_path) as model:
        machines = Machines(model, [range(model.source.shape.num_layers)], tmp_path)
        result = await (await power_cut_in_a_prefill(machines, TEXT, monkeypatch)).ask(TEXT)
        assert 128 <= result.stats.cached_tokens < 700
        assert np.median(model.log_prob_errors(TEXT, result)) < 0.02


async def power_cut_in_a_prefill(machines, prompt, monkeypatch):
    """Return the machines as they are once 200 tokens of a prefill have been written. One slow pass follows the other."""
    run = LlamaContext.run

    def slow(context, planned, frames):
        time.sleep(0.4 * bool(planned.rows))
        run(context, planned, frames)

    async with machines.running() as client:
        with monkeypatch.context() as patch:
            patch.setattr(cache, "SAVE_AFTER_SECONDS", 1.0)
            patch.setattr(cache, "MIN_PREFILL_TOKENS", 64)
            patch.setattr("dsd_node.stage.chunked_prefill.prefill_budget", lambda *_, **__: 50)
            patch.setattr(LlamaContext, "run", slow)
            answer = asyncio.create_task(client.generate(prompt, max_new_tokens=1))
            await machines.until_saved(200)
            restarted = machines.after_a_power_cut()
            await cancel_all([answer])
    return restarted


async def test_a_state_that_cannot_be_restored_outlasts_a_pause(tmp_path, positions, monkeypatch):
    monkeypatch.setattr(cache, "SAVE_AFTER_SECONDS", 0.0)
    with tiny_hybrid("qwen4exp", tmp_path) as model:
        machines = Machines(model, model.halves, tmp_path)
        async with machines.running() as client:
            await client.generate(TEXT[:600], max_new_tokens=4)
            for node in machines.swarm.nodes:
                await node.engine.canary()
                await calibrate(node.engine)
            positions.clear()
            result = await client.generate(TEXT, max_new_tokens=4, logprobs=1)
        assert (result.stats.cached_tokens, min(positions)) == (592, 592)
        assert np.median(model.log_prob_errors(TEXT, result)) < 0.02
