"""Granite 3.1 (a mixture of experts) and OLMo 2 with their published weights, quantised locally and split over two nodes."""

import random
from contextlib import asynccontextmanager, closing

import pytest
from huggingface_hub import hf_hub_download
from tokenizers import Tokenizer

from dsd_client import SamplingParams
from dsd_client.cli.emulation.local_swarm import LocalSwarm
from dsd_engine.llama_cpp.source import find
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.span_files import root as nodes_root
from tests.client.chats import chat_answer
from tests.faults.gguf.test_makers_model import PARTS, TEXTS
from tests.swarm_client import swarm_client

pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")

GRANITE, OLMO = "ibm-granite/granite-3.1-1b-a400m-instruct", "allenai/OLMo-2-0425-1B-Instruct"
CITY = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}
FUNCTION = {"name": "get_weather", "description": "Tells a city's weather.", "parameters": CITY}
WEATHER = {"type": "function", "function": FUNCTION}
GREEDY = {"sampling": SamplingParams(), "max_new_tokens": 60}


@pytest.fixture(autouse=True)
def spans_where_nodes_find_them(monkeypatch):
    """A session fixture of this folder moves the span files, but only for this process."""
    monkeypatch.setattr(span_files, "root", nodes_root)


@asynccontextmanager
async def served(repository):
    model = find(f"{repository}:Q8_0")
    layers = range(model.shape.num_layers)
    spans = layers[: len(layers) // 2], layers[len(layers) // 2 :]
    for span in spans:  # Nodes have less time to start than it may take to fetch them.
        model.runtime("cpu").download(span)
    names = [f"{span.start}:{span.stop}" for span in spans]
    async with LocalSwarm(model.name, names) as swarm, swarm_client(swarm.joins, model.name, "ngram", timeout=120) as client:
        yield client


@pytest.mark.parametrize("repository", [GRANITE, OLMO])
def test_tokenization_matches_the_original_tokenizer(repository):
    theirs, draw = Tokenizer.from_file(hf_hub_download(repository, "tokenizer.json")), random.Random(7)
    with closing(find(f"{repository}:Q8_0").tokenizer()) as ours:
        for text in TEXTS + ["".join(draw.choices(PARTS, k=draw.randrange(1, 25))) for _ in range(300)]:
            assert ours.encode(text) == theirs.encode(text).ids, text


async def test_granite_calls_tools_unforced_in_its_own_format_and_uses_their_results():
    question = {"role": "user", "content": "What is the weather in Paris and in Rome?"}
    async with served(GRANITE) as client:
        asked = await chat_answer(client, [question], tools=[WEATHER], **GREEDY)
        assert asked.text == ""
        assert [call.name for call in asked.calls] == ["get_weather"] * 2
        assert [call.values for call in asked.calls] == [{"city": "Paris"}, {"city": "Rome"}]

        cut_off = await chat_answer(client, [question], tools=[WEATHER], **GREEDY | {"max_new_tokens": 12})
        assert (cut_off.text, cut_off.calls, cut_off.result.finish_reason.value) == ("", (), "length")

        skies = zip(asked.calls, ("rain, 7 degrees", "sun, 23 degrees"), strict=True)
        results = [{"role": "tool", "tool_call_id": call.id, "content": sky} for call, sky in skies]
        answer = await chat_answer(client, [question, asked.message, *results], tools=[WEATHER], **GREEDY)
        assert not answer.calls
        assert "7" in answer.text
        assert "23" in answer.text


async def test_olmo_answers_and_calls_a_required_tool_in_the_generic_format():
    async with served(OLMO) as client:
        answer = await chat_answer(client, [{"role": "user", "content": "What is the capital of France? One word."}], **GREEDY)
        assert "Paris" in answer.text
        question = {"role": "user", "content": "What is the weather in Oslo?"}
        [call] = (await chat_answer(client, [question], tools=[WEATHER], tool_choice="required", **GREEDY)).calls
        assert (call.name, call.values["city"]) == ("get_weather", "Oslo")
