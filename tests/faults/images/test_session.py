"""Sessions with images, on tiny random models, against llama.cpp's own evaluation of the whole model."""

import asyncio
import os
import shutil
import signal
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass

import numpy as np
import pytest
import pytest_asyncio
from huggingface_hub import constants

from dsd_client import SamplingParams, image_part
from dsd_client.chat.history import ChatHistory
from dsd_client.processing.images.prompt import tiles_of, without_images
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.peers.stage import Stage
from dsd_core.errors import InvalidWeights, ModelNotFound, PromptTooLong, Refused, UnsupportedModel, UsageError
from dsd_core.speculation.audit import AUDIT_TOLERANCE_NATS, QUANTISED
from dsd_core.wire.activations import Activations
from testbed.pictures import picture
from testbed.processes import run_to_end
from testbed.reference.mtmd_loop import MARKER, MtmdLoop
from tests.client.chats import chat_answer
from tests.client.conftest import far  # noqa: F401
from tests.client.swarm.session import test_auditing as audits
from tests.client.swarm.session import test_failover as failover
from tests.conftest import InProcessSwarm
from tests.engine.llama_cpp.recurrent.tiny_hybrid import TinyHybrid
from tests.faults.images.tiny_projectors import CONTEXT, FAMILIES, write_pair, write_projector
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.rotating

SHAPES, SIGN = picture(0, (96, 64)), picture(1, (64, 96))
NEW = 12
CLOSE_NATS = 0.03
"""How far a log-probability may be from llama.cpp's. The rows are rounded to 16 bits, and batches differ."""
GREEDY = {"sampling": SamplingParams(), "max_new_tokens": NEW, "logprobs": 1}
MODES = (
    {"speculation": "off"},
    {"speculation": "blocking"},
    {"speculation": "blocking", "lookahead": 4},
    {"speculation": "streaming"},
)
TWO_KINDS = pytest.mark.parametrize("family", ["qwen3vl", "gemma3"])
"""Between them, these have a grid, deepstack, and a non-causal image that is longer than a frame."""


def user(*parts):
    content = [{"type": "text", "text": one} if isinstance(one, str) else image_part(one) for one in parts]
    return {"role": "user", "content": content}


def url(file):
    return image_part(file)["image_url"]["url"]


def two_spans(model):
    """Cut a model in two. Qwen3-VL's first span must hold the three deepstack layers."""
    return [range(3), range(3, model.layers.stop)] if model.source.architecture == "qwen3vl" else model.halves


@dataclass
class Rig:
    """A tiny model on two stages, a client of them, and llama.cpp with the whole model."""

    model: TinyHybrid
    swarm: InProcessSwarm
    client: SwarmClient
    llama: MtmdLoop

    async def errors(self, parts, result):
        """Return how far each token's log-probability is from llama.cpp's, and the lead of the tokens that it prefers."""
        text = "".join(one if isinstance(one, str) else MARKER for one in parts)
        prompt, files = f"<|im_start|>user\n{text}<|im_end|>\n<|im_start|>assistant\n", [x for x in parts if type(x) is bytes]
        theirs = await self.llama.evaluate(prompt, files, len(result.tokens), forced=result.token_ids)
        leads = np.array(theirs.margins) * np.not_equal(theirs.tokens, result.token_ids)
        return abs(np.array(theirs.log_probs) - [token.log_prob for token in result.tokens]).max(), leads.max()

    async def assert_as_llama_cpp(self, parts, result, nats=CLOSE_NATS):
        assert max(await self.errors(parts, result)) < nats

    @asynccontextmanager
    async def other_swarm(self, spans):
        swarm = InProcessSwarm()
        try:
            for layers in spans:
                await swarm.start(self.model, layers, keep_seconds=600.0)
            yield swarm
        finally:
            await swarm.stop()


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def rigs(tmp_path_factory):
    pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")
    made = {}
    async with AsyncExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(constants, "HF_HOME", str(tmp_path_factory.mktemp("home")))

        async def rig(family):
            if family not in made:
                path, projector = write_pair(family, tmp_path_factory.mktemp(family))
                model, swarm = TinyHybrid(path), InProcessSwarm()
                model.whole.close()
                stack.push_async_callback(swarm.stop)
                for layers in two_spans(model):
                    await swarm.start(model, layers, keep_seconds=600.0)
                client = await stack.enter_async_context(swarm_client(swarm.addresses, path, audit=None))
                made[family] = Rig(model, swarm, client, await stack.enter_async_context(MtmdLoop(path, projector)))
            return made[family]

        yield rig


@pytest_asyncio.fixture(loop_scope="session")
async def rig(rigs, family):
    return await rigs(family)


@pytest.fixture
def family():
    return "qwen3vl"


# -- families ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("family", FAMILIES)
async def test_two_images_give_the_answer_of_llama_cpp_and_a_follow_up_sends_neither_again(rig):
    parts = ("Compare ", SHAPES, " with ", SIGN, "in short.")
    first = await chat_answer(rig.client, [user(*parts)], **GREEDY)
    await rig.assert_as_llama_cpp(parts, first.result)
    other_images = ("Compare ", picture(4, (96, 64)), " with ", picture(2, (64, 96)), "in short.")
    assert (await rig.errors(other_images, first.result))[0] > 2 * CLOSE_NATS, "the answer depends on the images"

    encoded, progress = rig.client.images.encoded_tiles, []
    messages = [user(*parts), first.message, user("And?")]
    second = await chat_answer(rig.client, messages, on_encode=lambda *given: progress.append(given), **GREEDY)
    assert (rig.client.images.encoded_tiles, progress) == (encoded, [])
    assert second.result.stats.cached_tokens >= first.result.stats.prompt_tokens - 1
    assert second.result.stats.bytes_sent < first.result.stats.bytes_sent / 4


@pytest.mark.parametrize(
    ("family", "tags", "tiles"),
    [
        ("llama", "<global-img><fake_token_around_image>", [(16, 0, True)] * 5),
        ("mistral3", "[IMG_END]", [(103, 0, True)]),
        ("lfm2", "<|image_start|><|image_end|>", [(70, 0, True)]),
        ("qwen2vl", "<|vision_start|><|vision_end|>", [(12, 4, True)]),
        ("qwen3vl", "<|vision_start|><|vision_end|>", [(24, 6, True)]),
        ("qwen35", "<|vision_start|><|vision_end|>", [(24, 6, True)]),
        ("gemma3", "<start_of_image><end_of_image>", [(256, 0, False)]),
        ("gemma4", "<|image><image|>", [(96, 0, False)]),
    ],
)
async def test_prompt_has_the_tags_tiles_grid_and_attention_of_its_family(rig, tags, tiles):
    prompt = ChatHistory(rig.client.target, images=rig.client.images).prompt("Hi", [url(SHAPES)])
    assert f"{tags}Hi<|im_end|>" in rig.client.target.tokenizer.decode(without_images(prompt))
    assert [(tile.place.rows, tile.place.columns, tile.place.is_causal) for tile in tiles_of(prompt)] == tiles


@pytest.mark.parametrize("family", ["mistral3", "lfm2", "qwen2vl", "gemma4"])
async def test_large_tiny_and_thin_images_are_encoded_within_the_limit(rig):
    images = rig.client.images
    for size in ((1920, 1080), (1, 1), (4000, 1), (2, 3000)):
        tiles = tiles_of(ChatHistory(rig.client.target, images=images).prompt("Hi", [url(picture(0, size))]))
        assert sum(rows.rows for rows in await images.encode(tiles, None)) <= 1024
        assert all(tile.place.rows <= 280 for tile in tiles if not tile.place.is_causal)


@pytest.mark.parametrize(("family", "most"), [("llama", 32), ("qwen3vl", 64), ("gemma4", 64), ("gemma3", 256)])
async def test_image_max_tokens_lowers_the_rows_unless_the_model_has_one_size(rig, most):
    async with swarm_client(rig.swarm.addresses, str(rig.model), "none", image_max_tokens=64) as client:
        tiles = tiles_of(ChatHistory(client.target, images=client.images).prompt("Hi", [url(picture(0))]))
    assert most / 2 < sum(tile.place.rows for tile in tiles) <= most


# -- everything else still holds ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(("family", "drafter"), [("qwen3vl", "recall"), ("qwen3vl", "ngram"), ("gemma3", "model")])
async def test_every_mode_is_exact_with_drafters_that_cannot_see_the_image(rig, drafter):
    parts = (SHAPES, "a", SHAPES, f"Read {drafter}")
    async with swarm_client(
        rig.swarm.addresses, str(rig.model), drafter.replace("model", str(rig.model)), audit=None
    ) as client:
        results = [(await chat_answer(client, [user(*parts)], **GREEDY, **mode)).result for mode in MODES]
        # A text that ends like the one before an image, so that prompt lookup finds the image's rows.
        prompt = ChatHistory(client.target, images=client.images).prompt("", [url(SHAPES)])
        await client.generate(prompt[: prompt.tiles[0].place.start - 1], max_new_tokens=4, speculation="blocking", lookahead=4)
        await client.generate(prompt[: prompt.tiles[0].place.start], max_new_tokens=4, speculation="blocking", lookahead=4)
    for result in results:
        await rig.assert_as_llama_cpp(parts, result)
    assert drafter == "ngram" or sum(result.stats.drafted for result in results) > 0


@TWO_KINDS
async def test_output_follows_a_schema(rig):
    schema = {"type": "object", "properties": {"red": {"type": "boolean"}}, "required": ["red"], "additionalProperties": False}
    for mode in MODES:
        answer = await chat_answer(rig.client, [user(SHAPES, "Red?")], schema=schema, max_new_tokens=60, **mode)
        assert answer.value in ({"red": True}, {"red": False})


@TWO_KINDS
async def test_images_are_batched_beside_text_sessions(rig):
    asked = [("One", SHAPES), ("Only text, and a little more of it.",), (SIGN, "Two"), ("Other text.",)]
    options = GREEDY | {"max_new_tokens": 40}
    answers = await asyncio.gather(*(chat_answer(rig.client, [user(*parts)], **options) for parts in asked))
    for parts, answer in zip(asked, answers, strict=True):
        await rig.assert_as_llama_cpp(parts, answer.result)


@TWO_KINDS
async def test_prefix_cache_tells_two_images_apart(rig):
    first, second = ("Same words ", SHAPES, "around"), ("Same words ", picture(4, (96, 64)), "around")
    await chat_answer(rig.client, [user(*first)], **GREEDY)
    other, again = [(await chat_answer(rig.client, [user(*parts)], **GREEDY)).result for parts in (second, first)]
    await rig.assert_as_llama_cpp(second, other)
    await rig.assert_as_llama_cpp(first, again)
    assert other.stats.cached_tokens < 40 < again.stats.cached_tokens


@pytest.mark.parametrize(("family", "standby"), [("qwen3vl", 0), ("gemma3", 1)])
async def test_failover_sends_the_image_to_the_next_lane(rig, standby):
    parts, spans = (SHAPES, "Go on"), two_spans(rig.model) * 2
    async with rig.other_swarm(spans) as swarm, swarm_client(swarm.addresses, str(rig.model), audit=None) as client:
        prompt = ChatHistory(client.target, images=client.images).prompt("Go on", [url(SHAPES)])
        for node in swarm.nodes:
            failover.slow_down(node, 0.005)
        async with client.open_request(prompt, standby=standby, **GREEDY | {"max_new_tokens": 60}) as request:
            async for chunk in request:
                if len(request._answers._tokens) > 20 and not any(node.stopped for node in swarm.nodes):
                    await failover.serving(swarm, chunk.route)[standby].kill()
        assert (request.result.stats.reroutes, client.images.encoded_tiles) == (1, 1)
    await rig.assert_as_llama_cpp(parts, request.result)


@pytest.mark.parametrize("family", ["gemma3"])
async def test_audits_recompute_the_image_and_pass_honest_stages(rig, monkeypatch):
    monkeypatch.setitem(AUDIT_TOLERANCE_NATS, QUANTISED, 0.1)  # Random logits are so flat that no lie would be gross.
    async with rig.other_swarm([rig.model.layers] * 3) as swarm, audits.auditing(swarm.nodes, rig.model, audit=1.0) as both:
        client, auditor = both
        honest = (await chat_answer(client, [user(SHAPES, "What?")], **GREEDY)).result
        await audits.heard(auditor, 30)
        assert auditor.blocks_passed == auditor.blocks_checked == auditor.blocks_heard > 0
        assert audits.strikes(auditor, swarm.nodes) == [0, 0, 0]
    await rig.assert_as_llama_cpp((SHAPES, "What?"), honest)


async def test_compressed_activations_keep_the_answer(rig, monkeypatch):
    parts, activations = (SIGN, "Compressed"), Activations.ROT8
    monkeypatch.setattr("dsd_client.swarm.session.lane_link.image_format", lambda _: activations)
    for node in rig.swarm.nodes:
        monkeypatch.setattr(node.service, "_activations", lambda: activations)
    async with swarm_client(rig.swarm.addresses, str(rig.model), audit=None) as client:
        compressed = (await chat_answer(client, [user(*parts)], **GREEDY)).result
    monkeypatch.undo()
    await rig.assert_as_llama_cpp(parts, compressed, nats=5 * CLOSE_NATS)


@pytest.mark.parametrize("family", ["gemma3"])
async def test_image_rows_count_as_tokens_and_a_long_prompt_is_refused_before_encoding(rig):
    progress = []
    options = {"max_new_tokens": 1, "on_encode": lambda *given: progress.append(given)}
    without = await chat_answer(rig.client, [user("Count")], **options)
    with_image = await chat_answer(rig.client, [user(picture(3, (50, 50)), "Count")], **options)
    tags = len("<start_of_image><end_of_image>")
    assert with_image.result.stats.prompt_tokens == without.result.stats.prompt_tokens + 256 + tags
    with pytest.raises(PromptTooLong, match=str(CONTEXT)):
        await chat_answer(rig.client, [user(*(picture(3, (20 + number, 20)) for number in range(8)))], **options)
    assert progress == [(0, 1), (1, 1)]


async def test_a_conversation_continues_after_its_image_and_refuses_another(rig):
    history = ChatHistory(rig.client.target, images=rig.client.images)
    prompt = history.prompt("One", [url(SHAPES)])
    async with rig.client.conversation(positions=500, beginning=prompt, sampling=SamplingParams()) as answers:
        for said in ("Two", "Three"):
            async for _ in answers.ask(prompt, max_new_tokens=4):
                pass
            history.add_completion(answers.result.text, answers.result.token_ids)
            prompt = history.prompt(said)
        assert answers.result.stats.cached_tokens > prompt.tiles[0].place.stop
        with pytest.raises(UsageError, match="other images"):
            await anext(answers.ask(history.prompt("Four", [url(SIGN)]), max_new_tokens=4))
    with pytest.raises(UsageError, match="outside the vocabulary"):
        await rig.client.generate(list(prompt))


async def test_stages_that_cannot_see_images_are_never_asked(rig, monkeypatch):
    describe = Stage.at

    async def disguised(address, *given):
        stage = await describe(address, *given)
        if str(address) == rig.swarm.nodes[1].address:
            stage.description.ClearField("images")
        return stage

    monkeypatch.setattr(Stage, "at", disguised)
    async with swarm_client(rig.swarm.addresses, str(rig.model), audit=None) as client:
        await chat_answer(client, [user("Text works")], **GREEDY)
        with pytest.raises(Refused, match="takes no images"):
            await chat_answer(client, [user(SHAPES)], **GREEDY)
        assert client.images.encoded_tiles == 0
    async with rig.other_swarm(two_spans(rig.model)[1:]) as spare:
        async with swarm_client(rig.swarm.addresses + spare.addresses, str(rig.model), audit=None) as client:
            prompt = ChatHistory(client.target, images=client.images).prompt("", [url(SHAPES)])
            routes = {chunk.route async for chunk in client.stream(prompt, max_new_tokens=4, standby=1)}
        assert routes == {(rig.swarm.nodes[0].address, spare.nodes[0].address)}


# -- projectors that fail ----------------------------------------------------------------------------------------------


async def test_a_projector_for_another_model_is_refused_when_the_client_opens(rig, tmp_path):
    for wrong in (write_projector("qwen35", tmp_path / "narrow.gguf"), write_projector("gemma3", tmp_path / "gemma.gguf")):
        with pytest.raises(UnsupportedModel, match="for another model"):
            await swarm_client(rig.swarm.addresses, str(rig.model), mmproj=wrong).__aenter__()
    with pytest.raises(UnsupportedModel, match="not a projector"):
        await swarm_client(rig.swarm.addresses, str(rig.model), mmproj=str(rig.model)).__aenter__()
    with pytest.raises(ModelNotFound, match="no projector"):
        await swarm_client(rig.swarm.addresses, str(rig.model), mmproj=tmp_path / "missing.gguf").__aenter__()


@pytest.mark.parametrize(
    ("written", "error", "reason"),
    [
        ({"family": "qwen35", "projection_dim": 96}, UnsupportedModel, "for another model"),
        ({"family": "qwen3vl", "scale": np.nan}, InvalidWeights, "NaN"),
    ],
)
async def test_rows_of_the_wrong_width_or_with_nan_fail_one_request(rig, tmp_path, written, error, reason):
    projector = write_projector(path=tmp_path / "wrong.gguf", **written)
    async with swarm_client(rig.swarm.addresses, str(rig.model), mmproj=projector, audit=None) as client:
        with pytest.raises(error, match=reason):
            await chat_answer(client, [user(SHAPES)], **GREEDY)
        await chat_answer(client, [user("Text works")], **GREEDY)


@pytest.mark.parametrize("family", ["llama"])
async def test_the_encoder_is_restarted_after_it_dies_between_two_tiles(rig):
    parts, killed = (picture(2, (80, 80)), "Dying"), []

    def kill(done, total):
        if done == 2:
            killed.append(rig.client.images.projector()._worker.pid)
            os.kill(killed[0], signal.SIGKILL)

    answer = await chat_answer(rig.client, [user(*parts)], on_encode=kill, **GREEDY)
    assert rig.client.images.projector()._worker.pid != killed[0]
    await rig.assert_as_llama_cpp(parts, answer.result)


async def test_without_a_projector_a_note_takes_the_place_of_an_image(rig, tmp_path):
    alone = shutil.copy(str(rig.model), tmp_path)
    note = "[This message had an image, which cannot be shown: this model reads only text.]\nWhat?"
    assert await rig.client.takes_images()
    for options in ({"model": alone}, {"model": str(rig.model), "mmproj": "none"}):
        async with swarm_client(rig.swarm.addresses, **options, audit=None) as client:
            assert not await client.takes_images()
            await rig.assert_as_llama_cpp([note], (await chat_answer(client, [user(SHAPES, "What?")], **GREEDY)).result)


TEXT_ONLY = """
import sys
from dsd_client import SyncClient
with SyncClient(sys.argv[2:], sys.argv[1]) as client:
    client.chat([{"role": "user", "content": "Hi"}], max_new_tokens=2)
    print([name for name in sys.modules if name.startswith("PIL") or "cpp.projector" in name or "mtmd" in name])
    images = client._client._connection.swarm.current.images
    print(client.takes_images(), images.projector()._worker, "PIL" in sys.modules)
"""


async def test_a_client_that_sends_no_image_loads_neither_pillow_nor_the_projector(rig):
    command = sys.executable, "-c", TEXT_ONLY, str(rig.model), *rig.swarm.addresses
    assert (await run_to_end(*command)).stdout.splitlines() == ["[]", "True None False"]
