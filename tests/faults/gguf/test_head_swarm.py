"""Failovers, faulty stages and `bench` with draft heads, besides `tests/gguf_swarm/test_heads.py` on more heads."""

import json

import pytest

from dsd_client.cli.commands.bench import Bench, bench
from dsd_client.cli.commands.options import GenerationOptions
from dsd_client.swarm.config import ClientConfig
from dsd_core.activations.formats import Activations
from dsd_core.errors import DsdError
from dsd_core.wire.v1 import stage_pb2
from dsd_node.stage import verdict_outbox
from tests.engine.llama_cpp.heads.tiny_heads import LAYERS, SPANS, TEXT, headed_model
from tests.gguf_swarm.test_heads import *  # noqa: F403
from tests.gguf_swarm.test_heads import FIXED, REQUESTS
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.rotating

PROMPT = TEXT[800:830]
CASES = "mtp-qwen35", "beside-qwen35moe", "mtp-deepseek2", "eagle3-llama", "eagle3-qwen35", "dflash-qwen3", "dspark-deepseek4"


@pytest.fixture(scope="module", params=CASES)
def headed(request, tmp_path_factory):
    with headed_model(request.param, tmp_path_factory.mktemp("headed")) as model:
        yield model


def hide(monkeypatch, client, node):
    """Keep a node out of the client's pipelines until another stage has failed."""
    pipeline = client._swarm.pipeline

    async def without(model, wishes, **options):
        stages = await pipeline(model, wishes, **options)
        if wishes.strikes or str(stages[-1].address) != node.address:
            return stages
        return await pipeline(model, type(wishes)(failed=frozenset([stages[-1].name])), **options)

    monkeypatch.setattr(client._swarm, "pipeline", without)


async def test_tokens_per_round_are_those_of_the_unsplit_model(client, headed, new_swarm):
    whole = await new_swarm.start(headed, range(LAYERS), head=True)
    async with swarm_client([whole.address], str(headed), audit=None) as unsplit:
        one, three = [await each.generate(PROMPT, max_new_tokens=64, **FIXED) for each in (unsplit, client)]
    assert (one.token_ids, one.stats.frames, one.stats.drafts) == (three.token_ids, three.stats.frames, three.stats.drafts)


@pytest.mark.parametrize(
    ("has_head", "mode", "kind"), [(True, FIXED, "schema"), (True, {}, "sampled"), (False, FIXED, "greedy")]
)
async def test_failover_between_stages_with_and_without_a_head_keeps_the_output(
    client, stages, headed, new_swarm, drafted, monkeypatch, has_head, mode, kind
):
    plain = await client.generate(PROMPT, max_new_tokens=64, speculation="off", **REQUESTS[kind])
    first, spare = [await new_swarm.start(headed, SPANS[-1], head=head) for head in (has_head, not has_head)]
    async with swarm_client([*stages.addresses[:2], *new_swarm.addresses], str(headed), audit=None) as failing:
        hide(monkeypatch, failing, spare)
        async with failing.open_request(PROMPT, max_new_tokens=64, **mode, **REQUESTS[kind]) as running:
            assert (await anext(running)).route[-1] == first.address
            while has_head and not drafted:
                await anext(running)
            await first.kill()
            before = len(drafted)
            routes = [chunk.route[-1] async for chunk in running]
    assert running.result.token_ids == plain.token_ids
    assert (routes[-1], running.result.stats.reroutes) == (spare.address, 1)
    assert (before > 0, len(drafted) > before) == (has_head, not has_head)


async def test_malformed_drafts_cause_a_failover_or_a_one_line_error(client, stages, headed, new_swarm, monkeypatch):
    plain = await client.generate(PROMPT, max_new_tokens=16, speculation="off")
    oversized = stage_pb2.HeadDrafts(widths=[1] * 10_000, tokens=[5] * 10_000, confidences=[1.0] * 10_000)
    monkeypatch.setattr(verdict_outbox, "head_drafts_to_wire", lambda drafts: oversized)
    spare = await new_swarm.start(headed, SPANS[-1])
    async with swarm_client([*stages.addresses, spare.address], str(headed), audit=None) as failing:
        hide(monkeypatch, failing, spare)
        result = await failing.generate(PROMPT, max_new_tokens=16, **FIXED)
    assert (result.token_ids, result.stats.drafted) == (plain.token_ids, 0)
    async with swarm_client(stages.addresses, str(headed), audit=None, timeout=2) as alone:
        with pytest.raises(DsdError, match="a head drafts at most 8 steps") as raised:
            await alone.generate(PROMPT, max_new_tokens=16, **FIXED)
    assert "\n" not in str(raised.value)


async def test_bench_compares_with_and_without_the_head(stages, headed, capsys):
    options = GenerationOptions(ClientConfig(join=stages.addresses, model=str(headed)), {"lookahead": 3}, {}, 16, ())
    await bench(options, Bench(None, 1, 1, None, as_json=True))
    figures = json.loads(capsys.readouterr().out)["cells"][""]["figures"]
    assert all(figure["same_text"] for figure in figures.values())
    assert "head" in figures["blocking"]["drafts"]
    assert "head" not in figures["no head"]["drafts"]
    assert set(figures["head alone"]["drafts"]) <= {"head"}


async def test_a_head_drafts_from_rotated_taps(stages, headed, drafted, monkeypatch):
    for node in stages.nodes:
        monkeypatch.setattr(node.service, "_activations", lambda: Activations.ROT8)
    async with swarm_client(stages.addresses, str(headed), audit=None) as coded:
        result = await coded.generate(PROMPT, max_new_tokens=16, **FIXED)
    assert (result.stats.activations, result.stats.reroutes) == (("rot8", "rot8"), 0)
    assert drafted
