"""A llama.cpp node that decodes ahead gives the text of plain decoding: with a head, with a draft model, and on a hybrid."""

import pytest
import pytest_asyncio

from dsd_client.cli.emulation.local_swarm import LocalSwarm
from dsd_client.processing.output import answer_reserve
from dsd_client.processing.output.output_format import OutputFormat
from dsd_client.processing.output.output_structure import OutputStructure
from dsd_core.speculation.schedules import ahead_choice
from dsd_engine.chat.reasoning_formats import REASONING_TAGS
from dsd_engine.loader.find import find_model
from dsd_engine.weights import toy_model
from tests.conftest import time_limit
from tests.engine.llama_cpp.heads.tiny_heads import LAYERS
from tests.faults.gguf.test_late_inputs import snapshots
from tests.gguf_swarm.linked_swarm import CALL, PENALISED, PROMPT, SAMPLED, TEXT, linked
from tests.swarm_client import swarm_client

__all__ = ["snapshots"]

STEP_BY_STEP = {"schedule": "plain"}
MODES = pytest.mark.parametrize("mode", [{"speculation": "off"}, {"head_drafts": "off"}, {}], ids=["plain", "lookups", "head"])


@pytest.fixture(autouse=True)
def far(monkeypatch):
    """Decode ahead although the node is on this machine."""
    monkeypatch.setattr(ahead_choice.AheadChoice, "_margin", lambda *_: 0.0)


@pytest_asyncio.fixture(scope="module", loop_scope="session", params=["mtp-qwen35", "mtp-glm4moe"])
async def rig(request, snapshots, tmp_path_factory):
    async with linked(request.param, (range(LAYERS),), tmp_path_factory.mktemp("ahead")) as opened:
        await opened.swarm.nodes[0].engine.probe(1)  # Without a cost curve, a client first times a few frames.
        yield opened


@MODES
@pytest.mark.parametrize("asked", [CALL, PENALISED, {"logprobs": 3, **SAMPLED}], ids=["grammar", "penalties", "logprobs"])
async def test_the_answer_is_that_of_plain_decoding(rig, mode, asked):
    expected, result = await rig.generate(**STEP_BY_STEP, **asked), await rig.generate(**mode, **asked)
    assert (expected.stats.schedule, result.stats.schedule, result.stats.reroutes) == ("plain", "decoding ahead", 0)
    assert result.token_ids == expected.token_ids
    for token, plain in zip(result.tokens, expected.tokens, strict=True):
        assert token.log_prob == (plain.log_prob and pytest.approx(plain.log_prob, abs=0.01))
    assert mode or result.stats.drafts.keys() & {"head", "copy"}  # Lookups take over while a text repeats.


@MODES
async def test_the_next_turn_is_right_after_a_stop_text_that_the_node_has_passed(rig, mode):
    whole = await rig.generate(**STEP_BY_STEP, **SAMPLED)
    stop, options = "".join(token.text for token in whole.tokens[8:12]), {**mode, **SAMPLED, "caller": f"stop {mode}"}
    expected = await rig.generate(stop=[stop], **STEP_BY_STEP, **SAMPLED)
    first = await rig.generate(stop=[stop], **options)
    assert (first.text, first.stop_string) == (expected.text, stop)
    longer = [*PROMPT, *first.token_ids, *TEXT[:5]]
    second = await rig.generate(longer, max_new_tokens=8, **options)
    assert second.token_ids == (await rig.generate(longer, max_new_tokens=8, **STEP_BY_STEP, **SAMPLED)).token_ids
    assert second.stats.cached_tokens >= len(PROMPT) - 8


@MODES
async def test_a_conversation_goes_on_after_a_cancelled_answer(rig, mode):
    async with rig.client.conversation(positions=200, **mode, **SAMPLED) as answers:
        chunks = answers.ask(PROMPT, max_new_tokens=60)
        begun = []
        for _ in range(3):
            begun += [token.id for token in (await anext(chunks)).tokens]
        await chunks.aclose()
        longer = [*PROMPT, *begun, *TEXT[:5]]
        second = [token.id async for chunk in answers.ask(longer, max_new_tokens=8) for token in chunk.tokens]
    assert answers.result.stats.reroutes == 0
    assert second == (await rig.generate(longer, max_new_tokens=8, **STEP_BY_STEP, **SAMPLED)).token_ids


@MODES
async def test_reasoning_is_closed_at_the_same_token(rig, mode, monkeypatch):
    monkeypatch.setattr(answer_reserve, "MIN_RESERVE", 16)
    texts = []
    for each in (STEP_BY_STEP, mode):
        structure = OutputStructure(OutputFormat(REASONING_TAGS["<think>"], is_thinking=True))
        async with rig.client.open_request(PROMPT, max_new_tokens=64, structure=structure, **each, **SAMPLED) as request:
            texts.append([token.id async for chunk in request for token in chunk.tokens])
        assert request.result.stats.reasoning_closed
    assert texts[0] == texts[1]


async def test_a_node_drafts_with_its_own_model_for_a_client_that_has_none():
    target, drafter = (f"{name}:F16" for name in (toy_model.TARGET_NAME, toy_model.DRAFTER_NAME))
    layers, options = f"0:{find_model(target).shape.num_layers}", [[f"--reserve-for-drafter={drafter}"]]
    async with (
        LocalSwarm(target, [layers], threads=1, options=options) as swarm,
        swarm_client(swarm.joins, target, "recall", trust=swarm.peers, data_dir=None) as client,
        time_limit(60),
    ):
        expected = await client.generate("Q:", max_new_tokens=100, **STEP_BY_STEP, **SAMPLED)
        while "model" not in (result := await client.generate("Q:", max_new_tokens=100, **SAMPLED)).stats.drafts:
            assert result.token_ids == expected.token_ids  # It answers while its draft model loads.
    assert (result.token_ids, result.stats.schedule) == (expected.token_ids, "decoding ahead")
