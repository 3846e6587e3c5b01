"""Concurrent turns of shared conversations, some of them cancelled, on two full stages with a disk cache."""

import asyncio
import random
from contextlib import closing, suppress

import numpy as np
import pytest

from dsd_client.swarm.session import prefix_lookup
from dsd_core.system.tasks import cancel_all
from dsd_engine.llama_cpp.sizing.full_attention import Sizing
from dsd_engine.weights.gguf import span_files
from dsd_node.limits.quotas import Limits
from dsd_node.stage import kv_allocator
from dsd_node.stage.disk import cache
from tests.conftest import eventually
from tests.engine.llama_cpp.recurrent.tiny_hybrid import TinyHybrid
from tests.engine.weights.gguf.tiny_models import write
from tests.scale import count
from tests.swarm_client import swarm_client

pytestmark = [pytest.mark.faults("gguf"), pytest.mark.rotating]

AGENTS, TURNS, MAX_HISTORY = 4, 8, 400


@pytest.fixture(params=["llama", "gemma3", "qwen35"])
def model(request, tmp_path, monkeypatch):
    monkeypatch.setattr(span_files, "root", lambda: tmp_path)
    monkeypatch.setattr("dsd_engine.llama_cpp.kv_manager.full_attention.MAX_PIECE_TOKENS", 128)
    monkeypatch.setattr(prefix_lookup, "CACHE_LOOKUP_MIN_TOKENS", 100)
    monkeypatch.setattr(kv_allocator, "LONG_PREFIX_TOKENS", 100)
    monkeypatch.setattr(cache, "SAVE_AFTER_SECONDS", 0.05)
    monkeypatch.setattr("dsd_engine.llama_cpp.sizing.full_attention.INITIAL_CELLS", 512)
    monkeypatch.setattr(Sizing, "may_grow_for", lambda *_: False)  # Prefixes are swapped out instead.
    model = TinyHybrid(write(request.param, tmp_path / "tiny.gguf", chat=True))
    with closing(model.whole):
        yield model


@pytest.mark.parametrize("seed", range(count(1, 2, 20)))
async def test_racing_turns_match_a_cold_prefill_and_leak_no_kv_cache(model, seed, new_swarm, tmp_path):
    histories, answers = [random.Random(seed).choices(range(32, 127), k=250)], []

    async def agent(client, draws):
        for _ in range(TURNS):
            history = draws.choice(histories[-6:])[:MAX_HISTORY]
            prompt = history[: max(150, len(history) - draws.choice([0, 6, 6, 40, 300]))]
            prompt += draws.choices(range(32, 127), k=draws.choice([0, 20, 100]))
            with suppress(TimeoutError):
                async with asyncio.timeout(draws.choice([None, None, draws.random() / 5])):
                    result = await client.generate(prompt, max_new_tokens=6, logprobs=1)
                answers.append((prompt, result))
                histories.append([*prompt, *result.token_ids])

    for sessions, layers in enumerate(model.halves, 3):  # The stages evict at different times.
        await new_swarm.start(
            model,
            layers,
            lambda span, sessions=sessions: Limits(sessions * span.kv_bytes(512), peer_share=1.0, is_private=True),
            keep_seconds=600.0,
            disk_cache=(tmp_path / str(sessions), 1 << 30),
        )
    ticks = [asyncio.create_task(node.service.sessions.close_idle(every=0.05)) for node in new_swarm.nodes]
    workers = [node.engine.span.context.worker for node in new_swarm.nodes]
    try:
        async with swarm_client(new_swarm.addresses, str(model), "ngram", data_dir=tmp_path / "client") as client:
            await asyncio.gather(*(agent(client, random.Random(AGENTS * seed + each)) for each in range(AGENTS)))
        await eventually(lambda: not any(node.service._quotas.sessions for node in new_swarm.nodes), 40.0)
        assert not any(tick.done() for tick in ticks)
    finally:
        await cancel_all(ticks)
    assert not any(worker.ended for worker in workers)
    for node in new_swarm.nodes:
        await node.service._kv_allocator.close()
        assert node.engine.span.pool.resident == node.engine.span.pool.stored == []
    assert max(np.median(model.log_prob_errors(*answer)) for answer in answers) < 0.02
    assert sum(result.stats.cached_tokens > 0 for _, result in answers) > len(answers) / 2
