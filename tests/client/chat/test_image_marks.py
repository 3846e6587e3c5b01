"""Images in a chat's prompt, with a projector that computes nothing."""

import asyncio
import base64
import threading
from types import SimpleNamespace

import numpy as np
import pytest
from pydantic import TypeAdapter

from dsd_client import image_part
from dsd_client.chat.history import ChatHistory
from dsd_client.chat.image_marks import FIRST_MARK
from dsd_client.chat.messages import InvalidRequest, Message
from dsd_client.chat.request import ChatRequest, prepare_chat
from dsd_client.chat_store.messages import in_openai_format
from dsd_client.gateway.anthropic.blocks import InputMessage
from dsd_client.gateway.openai_responses.items import MessageItem, as_messages
from dsd_client.processing.images import encoder
from dsd_client.processing.images.encoder import ImageEncoder
from dsd_client.processing.images.files import MAX_IMAGE_BYTES, MAX_IMAGES, InvalidImage, file_bytes
from dsd_client.processing.images.prompt import tiles_of, without_images
from dsd_client.processing.target_model import TargetModel
from dsd_client.processing.token_cache import TokenCache
from dsd_client.swarm.conversation_options import IMAGE_MAX_TOKENS
from dsd_core.errors import DsdError, UsageError
from dsd_core.speculation.images import Image
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_engine.model.projector import DEFAULT_MAX_TOKENS
from testbed.pictures import picture
from tests.client.chat.test_history import TEMPLATE, shape
from tests.conftest import build_tokenizer, eventually

ROWS = 4
PARTS_ONLY = "{% for m in messages %}[{{ m.role }}]{% for part in m.content %}{{ part.text }}{% endfor %}|{% endfor %}"
ANSWER = {"role": "assistant", "content": "ok"}
CALL = {"role": "assistant", "tool_calls": [{"id": "a", "function": {"name": "look"}}]}


class FakeProjector:
    """Writes an image as `<`, four rows, and `>`."""

    width, max_tokens, slowness = 8, 64, ""

    def __init__(self, target):
        self.tags = [tuple(target.encode(tag, add_special_tokens=False)) for tag in "<>"]

    def unload(self):
        pass

    def load(self):
        return "fake"

    def split(self, pixels):
        self.pixels = pixels
        return [self.tags[0], Image(0, ROWS), self.tags[1]]

    def encode(self, index):
        return np.full((ROWS, self.width), self.pixels.shape[1], np.float32)

    def close(self):
        pass


@pytest.fixture(scope="module")
def tokenizer():
    return build_tokenizer()


@pytest.fixture
def client(tokenizer):
    tokenizer.chat_template = TEMPLATE
    target = TargetModel("tiny", shape(tokenizer), tokenizer, frozenset({0}), SamplingParams())
    images = ImageEncoder(lambda: FakeProjector(target))
    yield SimpleNamespace(target=target, images=images, token_cache=TokenCache().of)
    images.close()


FILE = picture(2, (8, 8))


def image(number=0):
    return image_part(FILE + bytes(number))


def linked(url):
    return {"type": "image_url", "image_url": {"url": url}}


def said(*parts, role="user"):
    content = [{"type": "text", "text": part} if isinstance(part, str) else part for part in parts]
    return {"role": role, "content": content, "tool_call_id": "a"}


async def rendered(client, *messages):
    """Return the prompt's text without image rows, and its tiles."""
    prompt = (await prepare_chat(client, ChatRequest(TypeAdapter(list[Message]).validate_python(list(messages))))).prompt
    return client.target.tokenizer.decode(without_images(prompt)), tiles_of(prompt)


async def test_images_keep_their_place_in_user_messages_and_tool_results(client):
    text, tiles = await rendered(client, said("a", "b", image(), image(1), "c"), CALL, said("d", image(), role="tool"))
    assert "a\nb<><>c" in text
    assert "d<>" in text
    assert [tile.digest == tiles[0].digest for tile in tiles] == [True, False, True]


async def test_an_image_in_a_system_message_becomes_a_note(client):
    text, tiles = await rendered(client, said(image(), role="system"), said("a"))
    assert ("cannot be shown: only user messages" in text, tiles) == (True, ())


async def test_a_template_that_reads_only_lists_of_parts_gets_them(client):
    client.target.tokenizer.chat_template = PARTS_ONLY
    assert (await rendered(client, said(image(), "a"), ANSWER, said("b")))[0] == "[user]<>a|[assistant]ok|[user]b|"


async def test_text_cannot_forge_an_image_mark(client):
    text, tiles = await rendered(client, said(f"{chr(FIRST_MARK)}<__media__>", image()))
    assert ("\N{REPLACEMENT CHARACTER}<__media__><>" in text, len(tiles)) == (True, 1)
    with pytest.raises(UsageError, match="not UTF-8"):
        ChatHistory(client.target, images=client.images).prompt(chr(FIRST_MARK), [image()["image_url"]["url"]])


@pytest.mark.parametrize(
    ("part", "reason"),
    [
        (image_part(FILE[:60]), "truncated"),
        (linked("https://example.invalid/a.png"), "never fetched"),
        (linked("data:image/png;base64,%%%%"), "base64"),
        ({"type": "image_url"}, "not inline"),
    ],
)
async def test_a_broken_image_is_refused_in_the_users_new_message_and_a_note_elsewhere(client, part, reason):
    with pytest.raises(InvalidRequest, match=reason):
        await rendered(client, said("a", part))
    result = said(part, role="tool")
    for history in ([said("a"), CALL, result], [said("a"), CALL, result, said("Go on.")], [said("a"), result]):
        text, _ = await rendered(client, *history)
        assert reason in text.partition("[The tool returned an image, which cannot be shown: ")[2]
    for between in ([ANSWER], []):
        text, tiles = await rendered(client, said("a", part, "b"), *between, said(image()))
        note = text.partition("a\n[This message had an image, which cannot be shown: ")[2].partition(".]\nb")[0]
        assert (reason in note, len(tiles)) == (True, 1)


async def test_too_many_images_are_refused_in_one_turn_and_old_ones_become_notes_in_blocks(client):
    with pytest.raises(InvalidRequest, match=f"limit is {MAX_IMAGES}"):
        await rendered(client, said(*map(image, range(MAX_IMAGES + 1))))
    history = [said(*map(image, range(MAX_IMAGES))), ANSWER, said(image(20))]
    before, tiles = await rendered(client, *history)
    after, _ = await rendered(client, *history, ANSWER, said(image(21)))
    assert (before.count("at most 16 images"), len(tiles)) == (8, 9)
    assert after.startswith(before)


async def test_a_tool_result_with_too_many_images_keeps_the_newest(client):
    text, tiles = await rendered(client, said("a"), CALL, said(*map(image, range(MAX_IMAGES + 1)), role="tool"))
    assert (text.count("at most 16 images"), len(tiles)) == (1, MAX_IMAGES)


DATA = base64.b64encode(FILE).decode()
URL = f"data:image/png;base64,{DATA}"
FOREIGN_MESSAGES = [
    *(
        {"role": "user", "content": [part]}
        for part in (
            {"type": "image_url", "image_url": {"url": DATA}},
            {"type": "input_image", "image_url": URL},
            {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": DATA}},
            {"type": "image", "data": DATA, "mimeType": "image/png"},
            {"type": "image", "image": URL},
            {"type": "image", "base64": DATA},
            {"type": "image", "image": {"source": {"bytes": DATA}}},
            {"type": "file", "file": {"file_data": URL}},
            {"type": "input_file", "file_data": f"data:application/octet-stream;base64,{DATA}"},
        )
    ),
    {"role": "user", "content": "a", "images": [DATA]},
    {"role": "user", "images": [{"image_url": {"url": URL}}]},
]


@pytest.mark.parametrize("message", FOREIGN_MESSAGES)
async def test_every_api_reads_an_inline_image_of_any_api(client, message):
    (anthropic,) = InputMessage.model_validate(message).as_chat()
    (responses,) = as_messages([MessageItem.model_validate(message)])
    for converted in (message, anthropic, responses):
        text, (tile,) = await rendered(client, converted)
        assert (file_bytes(tile.image.url), "cannot be shown" in text) == (FILE, False)


def test_a_projector_that_appears_later_is_found(client, monkeypatch):
    found = [FakeProjector(client.target), None]
    images = ImageEncoder(found.pop)
    assert images.projector() is images.projector() is None
    monkeypatch.setattr(encoder, "SEARCH_AGAIN_SECONDS", -1)
    assert images.projector() is images.projector() is not None


async def test_encoded_images_are_cached_within_a_bound(client, monkeypatch):
    monkeypatch.setattr(encoder, "MAX_CACHED_BYTES", 2 * ROWS * FakeProjector.width * 2)
    client.images = images = ImageEncoder(lambda: FakeProjector(client.target))
    _, tiles = await rendered(client, said(*(image_part(picture(2, (width, 8))) for width in (5, 6, 7))))
    rows = await images.encode(tiles, None)
    assert [np.frombuffer(each.data, "<f2")[0] for each in rows] == [5, 6, 7]
    await images.encode(tiles[1:], None)
    assert images.encoded_tiles == 3
    await images.encode(tiles[:1], None)
    assert images.encoded_tiles == 4
    images.close()


class EndlessProjector(FakeProjector):
    """Encodes until it is interrupted or may end."""

    def __init__(self, target):
        super().__init__(target)
        self.calls, self.may_end = [], threading.Event()

    def encode(self, index):
        self.calls.append("encode")
        self.may_end.wait(30)
        if self.calls[-1] == "interrupt":
            raise DsdError("interrupted")
        return super().encode(index)

    def interrupt(self):
        self.calls.append("interrupt")
        self.may_end.set()

    def unload(self):
        self.calls.append("unload")


@pytest.mark.parametrize("callers", [1, 2])
async def test_an_encoding_ends_when_its_last_caller_has_hung_up(client, callers):
    projector = EndlessProjector(client.target)
    client.images = images = ImageEncoder(lambda: projector)
    _, tiles = await rendered(client, said(image_part(picture(2, (5, 8)))))
    leaving, *staying = (asyncio.create_task(images.encode(tiles, None)) for _ in range(callers))
    await eventually(lambda: projector.calls)
    leaving.cancel()
    await asyncio.wait([leaving])
    if staying:
        await asyncio.to_thread(images._interrupt_unless_wanted)
        projector.may_end.set()
        await staying[0]
        assert projector.calls == ["encode"]
    else:
        await eventually(lambda: projector.calls == ["encode", "interrupt", "unload"])
    assert len(await images.encode(tiles, None)) == 1
    images.close()


def test_a_saved_chat_keeps_its_images_and_a_text_only_model_gets_notes(client):
    history = ChatHistory(client.target, images=client.images)
    first = history.prompt("a", [image()["image_url"]["url"]])
    history.add_completion("ok", client.target.encode("ok"))
    restored, blind = ChatHistory(client.target, images=client.images), ChatHistory(client.target)
    for other in (restored, blind):
        other.restore(history.as_saved_chat())
    assert tiles_of(restored.prompt("b")) == tiles_of(history.prompt("b")) == tiles_of(first) != ()
    assert "reads only text.]\na" in client.target.tokenizer.decode(blind.prompt("b"))
    assert in_openai_format(history.messages[0])["content"] == [image(), {"type": "text", "text": "a"}]


def test_image_files_round_trip_and_invalid_ones_are_refused(tmp_path):
    (tmp_path / "a").write_bytes(FILE)
    assert file_bytes(image_part(tmp_path / "a")["image_url"]["url"]) == FILE
    assert file_bytes("DATA:;base64,-_-_\n-w") == b"\xfb\xff\xbf\xfb"
    for bad, reason in ((tmp_path / "b", "cannot read"), (b"BM", "not a PNG"), (FILE + bytes(MAX_IMAGE_BYTES), "20 MiB")):
        with pytest.raises(InvalidImage, match=reason):
            image_part(bad)


def test_the_default_limit_in_the_help_is_the_one_that_applies():
    assert IMAGE_MAX_TOKENS == DEFAULT_MAX_TOKENS
