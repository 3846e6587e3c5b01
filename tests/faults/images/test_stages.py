"""Sessions with images on stages behind real sockets, driven by a scripted client."""

from contextlib import asynccontextmanager
from dataclasses import replace

import numpy as np
import pytest
import pytest_asyncio

from dsd_core.errors import ProtocolError, Refused
from dsd_core.speculation.images import FIRST_IMAGE_TOKEN, Image, chunk_ranges, image_tokens
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.wire.activations import Activations, activations_to_wire
from dsd_core.wire.codec import prefix_to_wire
from dsd_core.wire.hidden import hidden_to_wire
from dsd_core.wire.images import image_rows_of, image_support_from_wire, images_to_wire
from dsd_engine.llama_cpp.recurrent import checkpoints
from dsd_node.stage.disk import cache as disk_cache
from dsd_node.stage.scheduler import Scheduler
from tests.conftest import InProcessSwarm, eventually
from tests.engine.llama_cpp.heads.tiny_heads import SPANS, TEXT, headed_model
from tests.faults.images.tiny_vision import CAPACITY, ROUNDING, tiny_models
from tests.faults.images.whole_model import LENGTH, Prompt
from tests.node.conftest import open_raw, refusal
from tests.node.stage.disk.restarts import Machines
from tests.node.stage.test_sessions import describe

pytestmark = pytest.mark.rotating

TOP = ChoiceRule(SamplingParams(seed=0), top_count=8)


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    with tiny_models(tmp_path_factory.mktemp("vision")) as model_of:
        yield model_of


@pytest_asyncio.fixture(scope="module", loop_scope="session", params=["qwen3vl", "qwen35", "gemma3"])
async def stages(request, models):
    model, swarm = models(request.param), InProcessSwarm()
    for layers in model.halves:
        await swarm.start(model, layers, keep_seconds=600.0)
    yield model, swarm.nodes
    await swarm.stop()


@asynccontextmanager
async def opened(nodes, prompt, rule=TOP, **fields):
    async with open_raw(nodes, capacity=CAPACITY, rule=rule, images=images_to_wire(prompt.images), **fields) as session:
        yield session


async def send(session, prompt, positions, **changes):
    """Send the rows at these positions as one frame. The row at position p has the id p + 1."""
    rows = [prompt.embeddings[place] for place in positions if place in prompt.embeddings]
    frame = {
        "nodes": [place + 1 for place in positions],
        "parents": positions,
        "tokens": [prompt.tokens[place] for place in positions],
        "wants_verdict": [place == len(prompt.tokens) - 1 for place in positions],
        "keep": positions[-1] + 1,
        "image_rows": hidden_to_wire(image_rows_of(np.stack(rows))) if rows else None,
    }
    await session.send(**frame | changes)


async def prefill(session, prompt, start=0):
    positions = range(start, len(prompt.tokens))
    for part in chunk_ranges(prompt.images, positions, 512, 512):
        await send(session, prompt, positions[part.start : part.stop])
    return await session.verdict()


def error_of(verdict, logits):
    expected = logits - np.logaddexp.reduce(logits)
    return max(abs(candidate.log_prob - expected[candidate.token]) for candidate in verdict.top)


@pytest.mark.parametrize("name", ["main", "tall"])
@pytest.mark.parametrize(("activations", "tolerance"), [(Activations.FP32, ROUNDING), (Activations.ROT8, 0.1)])
async def test_two_stages_give_llama_cpps_logits_in_small_chunks(stages, monkeypatch, name, activations, tolerance):
    model, nodes = stages
    monkeypatch.setattr(Scheduler, "chunk_tokens_for", lambda *_: 19)
    monkeypatch.setattr("dsd_node.stage.chunked_prefill.prefill_budget", lambda *_: 13)
    async with opened(nodes, model.prompts[name], activations=activations_to_wire(activations)) as session:
        assert error_of(await prefill(session, model.prompts[name]), model.expected[name][-1]) < tolerance


async def test_the_prefix_cache_tells_two_images_apart(stages):
    model, nodes = stages
    main, other = model.prompts["main"], model.prompts["other"]
    async with opened(nodes, main, keep=True) as session:
        await prefill(session, main)
    await eventually(lambda: all(len(node.service._kv_allocator.kept) for node in nodes))
    for name, length in (("main", 15), ("main", 40), ("other", 5)):
        prompt = model.prompts[name]
        beginning = prefix_to_wire(main.tokens[:length], is_expected=True)
        async with opened(nodes, prompt, keep=True, beginning=beginning) as session:
            assert error_of(await prefill(session, prompt, length), model.expected[name][-1]) < ROUNDING
    unseen = [*other.tokens[:5], *image_tokens(b"a third picture", other.images[0])]
    assert await refusal(nodes[-1], capacity=CAPACITY, keep=True, beginning=prefix_to_wire(unseen, is_expected=True))


@pytest.mark.parametrize("family", ["qwen3vl", "qwen35"])
async def test_a_prefix_with_images_continues_from_the_disk(models, family, tmp_path, monkeypatch):
    """The second session starts inside the text, so a recurrent span replays the first image from its saved rows."""
    monkeypatch.setattr(disk_cache, "MIN_TOKENS", 1)
    # The prompt is shorter than a hashed block, by which the store finds the entries that are worth decrypting.
    monkeypatch.setattr("dsd_node.stage.disk.store._most_usable", lambda header, *_: header.length)
    monkeypatch.setattr(checkpoints, "PROMPT_TAIL", LENGTH - 4)
    model = models(family)
    prompt, machines = model.prompts["main"], Machines(model, model.halves, tmp_path)
    for length in (0, 40):
        beginning = prefix_to_wire(prompt.tokens[:length], is_expected=True)
        async with (
            machines.running(),
            opened(machines.swarm.nodes, prompt, keep=True, disk_key=bytes(32), beginning=beginning) as session,
        ):
            assert error_of(await prefill(session, prompt, length), model.expected["main"][-1]) < ROUNDING


async def test_penalties_ignore_image_rows(stages):
    model, nodes = stages
    prompt, logits = model.prompts["main"], model.expected["main"][-1].copy()
    seen = [token for token in prompt.tokens if token < FIRST_IMAGE_TOKEN]
    logits[seen] *= np.where(logits[seen] < 0, 2.0, 0.5)
    async with opened(nodes, prompt, replace(TOP, params=SamplingParams(seed=0, repetition_penalty=2.0))) as session:
        assert error_of(await prefill(session, prompt), logits) < 2 * ROUNDING


def changed_rows(change):
    def changes(prompt):
        rows = np.stack([prompt.embeddings[place] for place in range(5, 29)])
        return {"image_rows": hidden_to_wire(image_rows_of(change(rows)))}

    return changes


BAD_FRAMES = {
    "NaN": (changed_rows(lambda rows: np.where(rows == rows.max(), np.nan, rows)), "NaN"),
    "huge": (changed_rows(lambda rows: rows * np.float32(1e25)), "beyond"),
    "too narrow": (changed_rows(lambda rows: rows[:, 1:]), "shape"),
    "a row short": (changed_rows(lambda rows: rows[1:]), "shape"),
    "no rows": (lambda prompt: {"image_rows": None}, "shape"),
    "placeholders": (lambda prompt: {"tokens": [0] * 24, "image_rows": None}, "lists an image"),
    "rows for text": (lambda prompt: {"tokens": [0] * 24}, "only for a frame's image tokens"),
    "ids beyond int32": (lambda prompt: {"tokens": [2**31] * 24}, "not in the vocabulary"),
    "misplaced": (lambda prompt: {"parents": [0, *range(6, 29)]}, "lists none"),
}


@pytest.mark.parametrize("case", BAD_FRAMES)
async def test_a_bad_frame_ends_only_its_own_session(stages, case):
    (model, nodes), (changes, cause) = stages, BAD_FRAMES[case]
    prompt = model.prompts["main"]
    async with opened(nodes, prompt) as good, opened(nodes, prompt) as bad:
        await send(good, prompt, range(5))
        await send(bad, prompt, range(5))
        await send(bad, prompt, range(5, 29), **changes(prompt))
        error = await bad.failure()
        assert (type(error), cause in str(error)) == (ProtocolError, True), error
        assert error_of(await prefill(good, prompt, 5), model.expected["main"][-1]) < ROUNDING


async def test_stages_advertise_image_support_and_refuse_invalid_image_layouts(stages):
    model, nodes = stages
    prompt = model.prompts["main"]
    first = prompt.images[0]
    for node in nodes:
        assert image_support_from_wire(await describe(node)).width == len(prompt.embeddings[5])
    too_tall = Image(0, 330, first.columns, is_causal=False)
    for images in ([first, first], [replace(first, start=CAPACITY)], [replace(first, columns=5)], [too_tall]):
        assert type(await refusal(nodes[-1], capacity=CAPACITY, images=images_to_wire(images))) is ProtocolError


async def test_a_pytorch_stage_offers_no_images_and_refuses_them(one_stage):
    [node] = one_stage.nodes
    assert image_support_from_wire(await describe(node)) is None
    error = await refusal(node, images=images_to_wire([Image(1, 4)]))
    assert (type(error), "takes no images" in str(error)) == (Refused, True)


@pytest.mark.parametrize("case", ["mtp-qwen35", "eagle3-llama"])
async def test_a_draft_head_drafts_after_an_image_without_changing_the_verdict(case, new_swarm, tmp_path):
    with headed_model(case, tmp_path) as model:
        nodes = [await new_swarm.start(model, layers, head=layers == SPANS[-1]) for layers in SPANS]
        said = await describe(nodes[-1])
        support = image_support_from_wire(said)
        image = Image(5, 24, 6 * support.has_grid)
        rows = np.random.default_rng(0).standard_normal((image.rows, support.width), np.float32)
        prompt = Prompt([*TEXT[:5], *image_tokens(b"", image), *TEXT[29:LENGTH]], (image,), dict(enumerate(rows, 5)))
        async with opened(nodes, prompt) as session:
            plain = await prefill(session, prompt)
        async with opened(nodes, prompt, head_depth=3, taps=said.head.taps) as session:
            await send(session, prompt, range(LENGTH))
            while not (answer := await session.answers.read()).nodes:
                pass
        assert (answer.choices, answer.margins) == ([plain.choice], [plain.margin])
        assert answer.drafts.node == LENGTH
        assert answer.drafts.tokens
