"""Autocomplete with the default settings of llama.vscode and Continue."""

import json

import pytest

from dsd_client.gateway.models.served_model import is_name_of
from dsd_engine.weights.hub.names import SHORT_NAMES
from tests.client.gateway import editors

PROMPT = "<|fim_prefix|>def f(x):\n    return<|fim_suffix|>\n<|fim_middle|>"


async def test_llama_vscode_warms_the_cache_up_and_gets_three_completions(scripted):
    extra = editors.chunks("import os\n" * 8, "a = 1\n")
    assert (await scripted.post("/infill", **editors.llama_vscode_warm_up(extra)))["content"] == ""
    scripted.will_write(" x", " 1", " 2")
    answers = await scripted.post("/infill", **editors.llama_vscode("def f(x):\n", "\n", "    return", extra))
    assert [answer["index"] for answer in answers] == [0, 1, 2]
    assert sorted(answer["content"] for answer in answers) == [" 1", " 2", " x"]
    assert scripted.prompt.endswith(PROMPT)
    assert all(answer["tokens_cached"] > answer["timings"]["prompt_n"] for answer in answers)


async def test_each_streamed_completion_has_its_index(scripted):
    scripted.will_write("a", "b")
    events = await scripted.events("/completion", prompt="x", n_cmpl=2)
    assert sorted("".join(event["content"] for event in events if event["index"] == index) for index in (0, 1)) == ["a", "b"]
    assert sorted(event["index"] for event in events if event["stop"]) == [0, 1]


@pytest.mark.parametrize("count", [0, -1, 10**6, "three"])
async def test_an_impossible_number_of_completions_is_refused(scripted, count):
    assert (await scripted.post("/completion", 400, prompt="x", n_cmpl=count))["error"]["param"] == "n_cmpl"


@pytest.mark.parametrize("knows_suffix", [False, True])
async def test_continue_completes_through_ollamas_api(scripted, knows_suffix):
    model = scripted.gateway.model
    assert ".Suffix" in (await scripted.post("/api/show", name=model))["template"]
    scripted.will_write(" x")
    body = editors.continue_ollama(model, "def f(x):\n    return", "\n", knows_suffix=knows_suffix)
    lines = (await scripted.http.post("/api/generate", json=body)).text.splitlines()
    assert ("".join(json.loads(line)["response"] for line in lines), scripted.prompt) == (" x", PROMPT)


async def test_continue_completes_through_llama_cpps_api(scripted):
    scripted.will_write(" x")
    events = await scripted.events("/completion", **editors.continue_llama_cpp("def f(x):\n    return", "\n"))
    assert ("".join(event["content"] for event in events), scripted.prompt) == (" x", PROMPT)


def test_the_name_to_which_continue_rewrites_the_catalogues_code_model_means_it():
    served = SHORT_NAMES["qwen2.5-coder-1.5b"]
    assert all(is_name_of(name, served) for name in ("qwen2.5-coder-1.5b", "qwen2.5-coder:1.5b"))
    assert not is_name_of("qwen2.5-coder:7b", served)
