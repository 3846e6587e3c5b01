"""The toy target's EAGLE-3 head on node processes: it drafts as trained, and never changes the output."""

import json
from dataclasses import replace

import pytest
import pytest_asyncio
import torch

from dsd_client.cli.commands.bench import Bench, bench
from dsd_client.cli.commands.demo import PROMPTS
from dsd_client.cli.commands.options import GenerationOptions
from dsd_client.cli.emulation.local_swarm import LocalSwarm
from dsd_client.swarm.config import ClientConfig
from dsd_client.swarm.session import lane_link
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.schedules.warm_start import WarmStartCache
from dsd_engine.weights import toy_model
from testbed.training.eagle.export import export_head
from testbed.training.eagle.head import EagleHead
from testbed.training.eagle.traces import Trace, generate_traces
from testbed.training.shapes import load_model
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.faults("gguf")

pytest.importorskip("xllamacpp", reason="pip install -e '.[gguf]'")

MODEL, PROMPT, SPANS = "dsd-embedded:F32", PROMPTS[2], ["0:3", "3:6", "6:8"]
WITH_HEAD = ["--draft-head", toy_model.HEAD_NAME]
FIXED = {"speculation": "blocking", "lookahead": 5, "head_drafts": "only"}
MODES = [FIXED, {"head_drafts": "only"}, {"speculation": "blocking"}, {"candidates": 1}, {}]
SCHEMA = {"type": "object", "properties": {"answer": {"type": "string", "maxLength": 60}}, "required": ["answer"]}


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def swarm():
    node = ["--deterministic", "--keep", "10"]
    async with LocalSwarm(MODEL, SPANS, options=[node, node, node + WITH_HEAD]) as started:
        yield started


async def test_llama_cpp_drafts_match_the_training_code(tmp_path, monkeypatch):
    torch.manual_seed(0)
    target, prompt, seen = load_model(toy_model.TARGET), list(range(400, 420)), []
    [trace] = generate_traces(target, [prompt], 16)
    head = EagleHead(target, [trace]).requires_grad_(False)
    for module, scale in ((head.attn_q, 6), (head.attn_output, 6), (head.output_norm, 3)):  # Positions must matter.
        module.weight *= scale
    export_head(head, tmp_path / "head.gguf", "F32")
    decode = lane_link.head_drafts_from_wire
    monkeypatch.setattr(lane_link, "head_drafts_from_wire", lambda *given: seen.append(decode(*given)) or seen[-1])
    options = [[], [], ["--draft-head", str(tmp_path / "head.gguf")]]
    async with LocalSwarm(MODEL, SPANS, options=options) as swarm, swarm_client(swarm.joins, MODEL, "none") as client:
        result = await client.generate(prompt, max_new_tokens=8, **FIXED)
    assert result.token_ids == trace.tokens[20:28].tolist()
    assert sum(len(drafts.steps) for drafts in seen) > 20
    for done, drafts in enumerate(seen):
        drafted = [step[0][0] for step in drafts.steps]
        tokens = torch.tensor([*prompt, *result.token_ids[: done + 1], *drafted[:-1]])
        unrolled = head.draft_logits(Trace(tokens, trace.taps[: len(tokens)], trace.outputs[: len(drafted)]), len(drafted))
        for step, logits in zip(drafts.steps, unrolled, strict=True):
            expected = dict(zip(head.d2t.tolist(), logits[0].softmax(-1).tolist(), strict=True))
            assert dict(step) == pytest.approx({token: expected[token] for token, _ in step}, abs=0.03)


@pytest.mark.parametrize("asked", [{}, {"sampling": SamplingParams(temperature=0.8, seed=3)}, {"schema": SCHEMA}], ids=str)
async def test_the_output_is_unchanged_in_every_mode(swarm, asked):
    async with swarm_client(swarm.joins) as client:
        plain = await client.generate(PROMPT, max_new_tokens=48, speculation="off", **asked)
        assert not plain.stats.drafts
        for mode in MODES:
            result = await client.generate(PROMPT, max_new_tokens=48, **mode, **asked)
            assert result.token_ids == plain.token_ids, mode
            assert "head" in result.stats.drafts or mode is not FIXED


async def test_the_head_is_used_by_default_unless_disabled(swarm):
    for drafter, use, is_used in (("recall", "auto", True), ("recall", "off", False), ("none", "auto", False)):
        async with swarm_client(swarm.joins, MODEL, drafter) as client:
            stats = (await client.generate(PROMPT, max_new_tokens=32, head_drafts=use)).stats
        assert ("head" in stats.drafts) == ("head_depth" in stats.policy) == is_used


async def test_the_prefix_cache_keeps_the_heads_state(swarm):
    async with swarm_client(swarm.joins, MODEL, "none") as client:
        first = (await client.generate(PROMPT * 3, max_new_tokens=48, **FIXED)).stats
        client._shared.warm_starts = WarmStartCache()  # A warm client would choose other drafts.
        again = (await client.generate(PROMPT * 3, max_new_tokens=48, **FIXED)).stats
    assert (first.cached_tokens, again.cached_tokens) == (0, again.prompt_tokens - 1)
    assert again.drafts == first.drafts
    assert first.drafts["head"]["tokens_per_frame"] > 1


async def test_failover_to_a_stage_without_a_head_keeps_the_output(swarm):
    async with swarm_client(swarm.joins, MODEL, "none") as client:
        plain = await client.generate(PROMPT, max_new_tokens=48)
    node = ["--deterministic"]
    async with (
        LocalSwarm(MODEL, SPANS[-1:] * 2, options=[node + WITH_HEAD, node]) as lasts,
        swarm_client([*swarm.joins[:2], *lasts.joins], MODEL, "none", audit=None) as client,
    ):
        headed, pipeline = lasts.nodes[0], client._swarm.pipeline

        async def through_the_head_first(model, wishes, **options):
            stages = await pipeline(model, wishes, **options)
            if wishes.strikes or str(stages[-1].address) == headed.address:
                return stages
            return await pipeline(model, replace(wishes, failed=frozenset([stages[-1].name])), **options)

        client._swarm.pipeline = through_the_head_first
        async with client.open_request(PROMPT, max_new_tokens=48, **FIXED) as request:
            for _ in range(3):
                assert (await anext(request)).route[-1] == headed.address
            headed.process.kill()
            routes = [chunk.route[-1] async for chunk in request]
    assert request.result.token_ids == plain.token_ids
    assert (routes[-1], request.result.stats.reroutes, list(request.result.stats.drafts)) == (lasts.addresses[1], 1, ["head"])


async def test_bench_reports_the_head(swarm, capsys):
    options = GenerationOptions(ClientConfig(join=swarm.joins), {"lookahead": 3}, {}, 24, ())
    await bench(options, Bench(None, 1, 1, None, as_json=True))
    figures = json.loads(capsys.readouterr().out)["cells"][""]["figures"]
    assert list(figures["head alone"]["drafts"]) == ["head"]
    assert "head" not in figures["no head"]["drafts"]
