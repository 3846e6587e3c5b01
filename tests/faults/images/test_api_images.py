"""Images through the three HTTP APIs and `chat`, with a tiny random model and its projector on two nodes."""

import asyncio
import base64
import gc
import io
import json
import subprocess
import threading
import tracemalloc

import httpx
import numpy as np
import ollama
import pytest
import pytest_asyncio
from PIL import Image

from dsd_client.cli.emulation.local_swarm import LocalSwarm
from dsd_client.gateway.engine import generation
from dsd_client.processing.images.files import MAX_IMAGES
from dsd_engine.llama_cpp.projector.projector import GgufProjector
from tests.client.gateway.conftest import served
from tests.client.gateway.model_lists import chat_models
from tests.client.processing.images.test_decoding import BAD_FILES, BLUE, RED, picture, saved
from tests.end_to_end.conftest import SECONDS, commands
from tests.faults.images.tiny_projectors import write_pair
from tests.swarm_client import swarm_client

__all__ = ["commands"]

CHAT, RESPONSES, MESSAGES = APIS = "/v1/chat/completions", "/v1/responses", "/v1/messages"
COUNTING = {CHAT: "/tokenize", RESPONSES: "/v1/responses/input_tokens", MESSAGES: "/v1/messages/count_tokens"}
ONE, OTHER = saved(picture(), "PNG"), saved(picture(left=BLUE, right=RED), "PNG")


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def swarm(tmp_path_factory):
    model, _ = write_pair("llama", tmp_path_factory.mktemp("seeing"))
    # Tests compare a cold answer with a cached one. The random model has near ties, which rounding would decide.
    async with LocalSwarm(model, ["0:2", "2:5"], threads=1, options=[["--keep", "30", "--deterministic"]] * 2) as nodes:
        yield nodes.joins, str(model)


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def gateway(swarm):
    async with swarm_client(*swarm, "none") as client, served(client, max_new_tokens=16) as serving:
        yield serving


@pytest_asyncio.fixture(loop_scope="session")
async def http(gateway):
    async with httpx.AsyncClient(base_url=gateway.url, timeout=120) as opened:
        yield opened


def part(api, content):
    """Return an API's part for an image file, or for a URL."""
    data = base64.b64encode(content).decode() if isinstance(content, bytes) else None
    url = content if data is None else f"data:image/png;base64,{data}"
    source = {"type": "url", "url": url} if data is None else {"type": "base64", "media_type": "image/png", "data": data}
    return {
        CHAT: {"type": "image_url", "image_url": {"url": url}},
        RESPONSES: {"type": "input_image", "image_url": url},
        MESSAGES: {"type": "image", "source": source},
    }[api]


def question(api, *images):
    text = {"type": "input_text" if api == RESPONSES else "text", "text": "What?"}
    return [{"role": "user", "content": [*(part(api, image) for image in images), text]}]


def tool_loop(api, *images):
    parts = [part(api, image) for image in images]
    call = {"name": "look", "arguments": "{}"}
    return [{"role": "user", "content": "Look."}] + {
        CHAT: [
            {"role": "assistant", "tool_calls": [{"id": "c", "function": call}]},
            {"role": "tool", "tool_call_id": "c", "content": parts},
        ],
        RESPONSES: [
            {"type": "function_call", "call_id": "c", **call},
            {"type": "function_call_output", "call_id": "c", "output": parts},
        ],
        MESSAGES: [
            {"role": "assistant", "content": [{"type": "tool_use", "id": "c", "name": "look", "input": {}}]},
            {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c", "content": parts}]},
        ],
    }[api]


async def post(http, api, history, *, path=None, status=200, **fields):
    body = {"input" if api == RESPONSES else "messages": history} | ({} if path else {"max_tokens": 16, "temperature": 0})
    response = await http.post(path or api, json=body | fields)
    assert response.status_code == status, response.text
    return response.json()


async def answer(http, api, history, **fields):
    """Return the answer's text and the number of prompt tokens."""
    body = await post(http, api, history, **fields)
    usage = body["usage"]
    if api == CHAT:
        return body["choices"][0]["message"]["content"], usage["prompt_tokens"]
    if api == RESPONSES:
        return body["output"][-1]["content"][0]["text"], usage["input_tokens"]
    return body["content"][0]["text"], usage["input_tokens"] + usage["cache_read_input_tokens"]


async def count(http, api, history):
    body = await post(http, api, history, path=COUNTING[api])
    return body.get("input_tokens") or body["count"]


@pytest.mark.parametrize("history", [question, tool_loop])
async def test_all_apis_show_the_model_the_same_image_and_count_its_tokens(http, history):
    answers = [await answer(http, api, history(api, ONE)) for api in APIS]
    assert answers == [answers[0]] * 3
    assert [await count(http, api, history(api, ONE)) for api in APIS] == [answers[0][1]] * 3
    scores = [await post(http, CHAT, history(CHAT, image), logprobs=True) for image in (ONE, OTHER)]
    assert scores[0]["usage"]["prompt_tokens"] == scores[1]["usage"]["prompt_tokens"]
    one, other = (body["choices"][0]["logprobs"]["content"][0]["logprob"] for body in scores)
    assert one != pytest.approx(other, abs=1e-4)


async def test_a_stored_response_keeps_its_image(http):
    first = await post(http, RESPONSES, question(RESPONSES, ONE))
    more = [{"role": "user", "content": "More."}]
    resent = await answer(http, RESPONSES, [*question(RESPONSES, ONE), *first["output"], *more])
    assert await answer(http, RESPONSES, more, previous_response_id=first["id"]) == resent


@pytest.mark.parametrize("api", APIS)
async def test_a_bad_image_gets_an_api_error_and_becomes_a_note_in_tool_results_and_later_turns(http, api):
    connections = []
    async with await asyncio.start_server(lambda _, writer: connections.append(writer.close()), "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/a.png"
        cases = [([url], "never fetched"), ([ONE] * (MAX_IMAGES + 1), "the limit is 16")]
        for images, cause in cases + [([data], cause) for data, cause in map(BAD_FILES.get, ("half PNG", "png bomb", "svg"))]:
            await post(http, api, tool_loop(api, *images))
            body = await post(http, api, question(api, *images), status=400, stream=True)
            assert cause in body["error"]["message"]
            assert body["error"]["type"] == "invalid_request_error"
            assert body.get("type") == "error" if api == MESSAGES else body["error"]["param"] in ("messages", "input")
        later = [{"role": "assistant", "content": "Broken."}, {"role": "user", "content": "Go on."}]
        await post(http, api, [*question(api, url, BAD_FILES["half PNG"][0]), *later])
    assert connections == []


async def test_a_phones_photo_fits_the_body_limit(http):
    noise = np.random.default_rng(0).integers(0, 256, (3000, 4000, 3), np.uint8)
    photo = io.BytesIO()
    Image.fromarray(noise).save(photo, "JPEG", quality=85)
    assert photo.tell() > 8 << 20
    counts = {await count(http, api, question(api, photo.getvalue())) for api in APIS}
    assert counts == {(await answer(http, CHAT, question(CHAT, photo.getvalue())))[1]}


@pytest.mark.parametrize("api", APIS)
async def test_a_history_of_twenty_photos_shows_the_newest(http, api):
    def history(padding):
        photos = [ONE + bytes(padding + number) for number in range(20)]
        return [turn for photo in photos for turn in (*question(api, photo), {"role": "assistant", "content": "OK."})][:-1]

    assert await answer(http, api, history(5_000_000)) == await answer(http, api, history(0))


@pytest.mark.parametrize(("text", "status"), [("What?", 200), ("7" * 5000, 400)], ids=["answered", "too long"])
async def test_a_requests_images_are_freed_without_a_garbage_collection(http, text, status):
    history = [*question(CHAT, ONE + bytes(5_000_000)), {"role": "user", "content": text}]
    content = json.dumps({"messages": history, "max_tokens": 1}).encode()
    gc.disable()
    tracemalloc.start()
    try:
        for _ in range(4):
            assert (await http.post(CHAT, content=content, headers={"Content-Type": "application/json"})).status_code == status
        await http.get("/health")
        held = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
        gc.enable()
    assert held < 2 * len(content)


async def test_the_page_gets_the_progress_of_encoding(http):
    body = {"messages": question(CHAT, saved(picture(left=(1, 2, 3)), "PNG")), "stream": True, "dsd": {"tokens": True}}
    assert (await http.post(CHAT, json=body)).text.startswith(": encode 0/1\n: llama.cpp has no GPU on this machine, so")


@pytest.mark.parametrize("api", APIS)
async def test_every_api_is_told_why_the_cpu_encodes_and_what_helps(http, monkeypatch, api):
    encode, has_waited = GgufProjector.encode, threading.Event()
    monkeypatch.setattr(generation, "KEEP_ALIVE_SECONDS", 0.05)
    monkeypatch.setattr(GgufProjector, "encode", lambda *given: has_waited.wait(SECONDS) and encode(*given))
    history = question(api, saved(picture(left=(7, 7, APIS.index(api))), "PNG"))
    body = {"input" if api == RESPONSES else "messages": history, "max_tokens": 2, "stream": True}
    async with http.stream("POST", api, json=body) as response:
        told = []
        async for line in response.aiter_lines():
            if "so the CPU encodes images" in line and "--image-max-tokens" in line:
                told.append(line)
                has_waited.set()
    assert "waiting" in told[0]
    assert '"warnings"' in told[-1]


async def test_image_tokens_have_no_text(http):
    body = await post(http, CHAT, question(CHAT, ONE), path="/tokenize", return_token_strs=True)
    assert "" in body["token_strs"]


@pytest.mark.parametrize(("mmproj", "takes_images"), [(None, True), ("none", False)])
async def test_the_model_list_reports_image_support(swarm, mmproj, takes_images):
    async with (
        swarm_client(*swarm, "none", mmproj=mmproj) as client,
        served(client) as gateway,
        httpx.AsyncClient(base_url=gateway.url) as http,
    ):
        [model] = await chat_models(http)
        assert model["architecture"]["input_modalities"] == ["text", "image"][: 1 + takes_images]
        assert model["capabilities"] == {"vision": takes_images, "image_input": {"supported": takes_images}}
        assert (await http.get("/v1/dsd/swarm")).json()["takes_images"] is takes_images


def run_chat(commands, swarm, lines, *options, code=0):
    joins, model = swarm
    arguments = [*(f"--join={join}" for join in joins), f"--model={model}", "--drafter=none", "--max-new-tokens=16", *options]
    process = commands.start("dsd-client", "chat", *arguments, "--temperature=0", stdin=subprocess.PIPE)
    out, err = process.communicate("\n".join(lines), timeout=SECONDS)
    assert process.returncode == code, err
    return out, err


def test_chat_attaches_images_and_resumes_with_them(commands, swarm, tmp_path):
    good, bad, exported = tmp_path / "my picture.png", tmp_path / "bad.png", tmp_path / "chat.json"
    good.write_bytes(ONE)
    bad.write_bytes(BAD_FILES["half PNG"][0])
    lines = ["/image missing.png", f"/image {bad} What?", "Hi", f'/image "{good}"', "What?", f"'{good}' And this?"]
    _, err = run_chat(commands, swarm, lines, "--image-max-tokens=64", code=2)
    assert all(note in err for note in ("There is no file missing.png", "truncated or damaged", "Attached my picture.png"))
    _, err = run_chat(commands, swarm, ["More.", f"/save {exported}"], "--resume")
    assert "> [image] And this?" in err
    said = [message["content"] for message in json.loads(exported.read_text())["messages"] if message["role"] == "user"]
    image = part(CHAT, ONE)
    assert said == ["Hi", *([image, {"type": "text", "text": text}] for text in ("What?", "And this?")), "More."]


def test_chat_says_that_a_model_reads_only_text(commands, swarm, tmp_path):
    (tmp_path / "a.png").write_bytes(ONE)
    out, err = run_chat(commands, swarm, [f"/image {tmp_path / 'a.png'} What?"], "--mmproj=none", code=2)
    assert (out, "reads only text" in err) == ("", True)


async def test_ollama_s_client_shows_images_as_openai_s_does(gateway, http):
    async with ollama.AsyncClient(gateway.url, trust_env=False) as api:
        assert "vision" in (await api.show(gateway.model)).capabilities
        for image in (ONE, OTHER):
            message, options = {"role": "user", "content": "What?", "images": [image]}, {"temperature": 0}
            chatted = await api.chat(gateway.model, [message], options=options)
            generated = await api.generate(gateway.model, "What?", images=[image], options=options)
            expected = await answer(http, CHAT, question(CHAT, image))
            assert (chatted.message.content, chatted.prompt_eval_count) == (generated.response, generated.prompt_eval_count)
            assert (chatted.message.content, chatted.prompt_eval_count) == expected
