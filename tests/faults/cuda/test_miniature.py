"""The README's model in miniature, on two stages with emulated CUDA cards and all that the README's PCs use."""

import asyncio
from contextlib import asynccontextmanager, closing
from dataclasses import replace

import numpy as np
import pytest

from dsd_core.planning.memory.layout import GpuShare, MemoryLayout
from dsd_core.speculation.drafting import vocabulary_ranges
from dsd_engine.llama_cpp.head_source import find_head
from dsd_engine.model.memory_options import MemoryOptions
from dsd_node.uplink import links
from testbed.emulation.cuda.miniature import LIKELY_TOKENS, MODEL
from tests.conftest import InProcessSwarm
from tests.engine.llama_cpp.recurrent.random_trees import prefill
from tests.faults.gguf.test_rollback import rollbacks  # noqa: F401  # a fixture
from tests.gguf_swarm.linked_swarm import HEAD, Rig
from tests.swarm_client import swarm_client

HALVES = range(4), range(4, 8)
PROMPT_TOKENS, NEW_TOKENS = 24, 24
TRUE_KERNELS = {"mul_mat_q", "mul_mat_vec_q", "flash_attn_ext_f16", "gated_delta_net_cuda"}
NEAR_TIE = 0.2
"""How far below the CPU's best logit a token may lie. The logits spread by 3, and both sides quantise their activations."""


class Stage:
    """The model as one stage loads it, for `InProcessSwarm.start`."""

    def __init__(self, source, layers, kv_cache_type, host_ffn):
        self.source = source
        gpus = (GpuShare("cuda", len(layers), 0),)
        layout = MemoryLayout(layers, gpus, 0, 0, 512, tokens=2048, host_bytes=0, relative_time=1.0, spills=bool(host_ffn))
        self._options = MemoryOptions(kv_cache_type, layout=replace(layout, host_ffn=host_ffn, snapshots=3))

    def runtime(self):
        runtime = self.source.runtime("cuda").with_memory(self._options)
        return runtime.with_head(find_head(None, self.source, runtime.cutter))


@pytest.fixture(autouse=True)
def small_vocabulary_on_a_lan(monkeypatch):
    async def time_lan(_):
        return 0.0, False

    monkeypatch.setattr(vocabulary_ranges, "PREFIXES", (LIKELY_TOKENS,))
    monkeypatch.setattr(links, "_time_link", time_lan)


@asynccontextmanager
async def two_stages(source, kv_cache_type, host_ffn):
    swarm = InProcessSwarm()
    try:
        for layers in HALVES:
            await swarm.start(Stage(source, layers, kv_cache_type, host_ffn), layers, keep_seconds=600.0, links=True)
        async with swarm_client(swarm.addresses, source.name, audit=None, timeout=600) as client:
            await (rig := Rig(swarm, client)).link()
            yield rig
    finally:
        await swarm.stop()


def text(seed):
    return np.random.default_rng(seed).integers(256, LIKELY_TOKENS, PROMPT_TOKENS).tolist()


def largest_loss(whole, prompt, answer):
    """Return the most by which one of the answer's tokens lies below the best logit."""
    logits = prefill(whole, [*prompt, *answer[:-1]], len(answer))
    return (logits.max(axis=1) - logits[np.arange(len(answer)), answer]).max()


@pytest.mark.parametrize(("kv_cache_type", "host_ffn"), [("f16", 0), ("q8_0", 2)], ids=["f16", "q8_0 and spilled weights"])
async def test_turns_and_sessions_get_the_cpus_tokens(backend, card, miniature, rollbacks, kv_cache_type, host_ffn):  # noqa: F811
    options = {"max_new_tokens": NEW_TOKENS, "temperature": 0, **HEAD}
    async with two_stages(miniature, kv_cache_type, host_ffn) as rig:
        head = rig.swarm.nodes[-1].engine.span.draft_head
        assert head.step_fault == ""
        rollbacks.clear()
        card.take_counts()

        first = await rig.generate(text(0), caller="agent", **options)
        counts = card.take_counts()
        assert 0 < first.stats.accepted < first.stats.drafted
        assert first.stats.late_frames
        assert LIKELY_TOKENS <= first.stats.policy["head_range"] < MODEL.vocabulary.size, "its steps are trimmed"
        assert rollbacks
        assert all(rollbacks)
        assert counts.graph_launches > counts.captures, "no graph was replayed"
        assert set(counts.kernel_names(backend)) > TRUE_KERNELS

        history = [*text(0), *first.token_ids]
        second = await rig.generate(history + text(1), caller="agent", **options)
        assert second.stats.cached_tokens >= len(history) - 1

        together = await asyncio.gather(*(rig.generate(text(seed), **options) for seed in (2, 3)))
        assert not counts.errors + card.take_counts().errors

    prompts, results = [text(0), history + text(1), text(2), text(3)], [first, second, *together]
    with closing(miniature.runtime("cpu").load(range(MODEL.layers))) as whole:
        losses = [largest_loss(whole, prompt, result.token_ids) for prompt, result in zip(prompts, results, strict=True)]
    print(f"a token lies at most {max(losses):.2f} below the CPU's best")
    assert max(losses) < NEAR_TIE
