"""Requests that name a stored model switch two real `dsd up`, each with a cache of its own, on loopback."""

import asyncio
import json
import time
from itertools import groupby

import httpx
import ollama

from testbed.machines.homes import printed, up, url_once_serving
from tests.client.gateway.model_lists import chat_models
from tests.faults.home.machines import MEMORY_GIB, MODEL
from tests.faults.weights.test_switch_commands import SMALL, dsd, light_install

__all__ = ["light_install"]

HELLO = [{"role": "user", "content": "What is 2 + 3?"}]
APIS = "/v1/chat/completions", "/v1/messages", "/api/chat"


async def listed(http):
    return {model["id"]: model["status"]["value"] for model in await chat_models(http)}


async def answering(http, model, path=APIS[0]):
    """Return the model that answers, or the status and the `error` of the refusal."""
    body = {"model": model, "messages": HELLO, "max_tokens": 8, "stream": False, "options": {"num_predict": 8}}
    response = await http.post(path, json=body)
    return response.json()["model"] if response.is_success else (response.status_code, response.json()["error"])


async def until_listed(http, expected):
    async with asyncio.timeout(30):
        while not (await http.get("/v1/models")).is_success or await listed(http) != expected:  # noqa: ASYNC110
            await asyncio.sleep(0.2)


def span_files(directory):
    return {path: path.stat().st_mtime_ns for path in directory.glob("*/dsd/spans/*/*.gguf*")}


async def test_requests_to_either_gateway_switch_between_the_stored_models(tmp_path, monkeypatch):
    founder, other, options = tmp_path / "founder", tmp_path / "other", (f"--memory={MEMORY_GIB}", "--drafter=none")
    monkeypatch.setenv("DSD_SESSIONS", "4")
    async with up(founder, *options, SMALL) as output:
        code = await printed(output, r" +dsd up --join (\S+@\S+)")
        monkeypatch.setenv("HF_HOME", str(tmp_path / "other-hf"))
        async with (
            up(other, *options, "--join", code),
            httpx.AsyncClient(base_url=await url_once_serving(founder), timeout=120, trust_env=False) as near,
            httpx.AsyncClient(base_url=await url_once_serving(other), timeout=120, trust_env=False) as far,
        ):
            assert await listed(far) == {SMALL: "loaded"}
            assert (await answering(far, MODEL))[0] == 404
            assert (await dsd(founder, "use", MODEL)).returncode == 0
            await until_listed(far, {MODEL: "loaded", SMALL: "unloaded"})
            stored = span_files(tmp_path)
            assert len({path.parts[-5] for path in stored}) == 2

            # A description switches nothing, and a request to the follower's gateway switches both machines.
            async with ollama.AsyncClient(str(far.base_url), trust_env=False) as api:
                assert [model.model.removesuffix(":latest") for model in (await api.list()).models[:2]] == [MODEL, SMALL]
                assert (await api.show(SMALL)).details.quantization_level == "F16"
                assert (await far.get(f"/v1/models/{SMALL}")).json()["context_length"] > 0
                assert [model.model.removesuffix(":latest") for model in (await api.ps()).models] == [MODEL]
                assert (await api.chat(SMALL, HELLO, options={"num_predict": 4})).model == SMALL
            await until_listed(near, {SMALL: "loaded", MODEL: "unloaded"})
            assert json.loads((founder / "setup.json").read_text())["model"] == SMALL
            assert "the last switch was asked for by ollama-python/" in (await dsd(founder, "status")).stdout
            status, error = await answering(far, "unknown")
            assert (status, error["code"]) == (404, "model_not_found")
            assert all(name in error["message"] for name in (SMALL, MODEL))

            # Two apps ask without a pause. Each gets only its own model, in long turns.
            answers = []

            async def keep_asking(http, model):
                while len(list(groupby(answers, key=lambda each: each[0]))) < 3:
                    assert await answering(http, model) == model
                    answers.append((model, time.monotonic()))

            await asyncio.gather(keep_asking(near, SMALL), keep_asking(far, MODEL))
            turns = [[at for _, at in turn] for _, turn in groupby(answers, key=lambda each: each[0])]
            print("turns:", [(len(turn), round(turn[0] - turns[0][0], 1), round(turn[-1] - turn[0], 1)) for turn in turns])
            assert turns[1][-1] - turns[1][0] > 20
            assert len(turns) <= 4
            assert await answering(far, SMALL) == SMALL
            assert span_files(tmp_path) == stored

            # Without it, the name of the earlier model is refused.
            assert (await dsd(other, "up", "--auto-switch=off")).returncode == 2
            assert (await dsd(founder, "up", "--auto-switch=off")).returncode == 0
            await until_listed(far, {SMALL: "loaded"})
            assert (await answering(far, MODEL))[0] == 404
            assert (await dsd(founder, "up", "--auto-switch=on")).returncode == 0
            await until_listed(far, {SMALL: "loaded", MODEL: "unloaded"})

            # A model of which one machine has deleted its half is not listed, and no request fetches that.
            for path in (tmp_path / "other-hf").glob("dsd/spans/*/name"):
                if path.read_text().strip() == MODEL:
                    for file in path.parent.glob("*.gguf"):
                        file.unlink()
            await until_listed(near, {SMALL: "loaded"})
            left = span_files(tmp_path)
            (first, openai), (second, anthropic), (third, ollamas) = [await answering(near, MODEL, path) for path in APIS]
            assert (first, second, third) == (404, 404, 404)
            assert (openai["code"], anthropic["type"]) == ("model_not_found", "not_found_error")
            assert all("only partly stored" in text for text in (openai["message"], anthropic["message"], ollamas))
            assert (await answering(far, None), span_files(tmp_path)) == (SMALL, left)
