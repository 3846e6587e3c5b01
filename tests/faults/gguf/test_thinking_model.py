"""The published SmolLM3 checkpoint, quantised locally and served by two nodes: reasoning and unforced tool calls.

Only `make night` runs this: the download takes 6 GB, and the quantised copy 3 GB more.
"""

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from dsd_client import SamplingParams
from dsd_client.cli.emulation.local_swarm import LocalSwarm
from dsd_client.swarm.client import SwarmClient
from dsd_core.errors import ModelNotFound
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import find
from tests.client.chats import chat_answer
from tests.scale import count
from tests.swarm_client import swarm_client

pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")
pytestmark = pytest.mark.skipif(not count(0, 0, 1), reason="not applicable: make night fetches the model, 6 GB")

MODEL = "HuggingFaceTB/SmolLM3-3B:Q8_0"
SPANS = range(20), range(20, 36)
NO_THOUGHTS = {"enable_thinking": False}
WEATHER = {
    "type": "function",
    "function": {
        "name": "get_weather",
        "description": "Tells the weather of a city.",
        "parameters": {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]},
    },
}
SUM: dict[str, Any] = {"role": "user", "content": "What is 2+3?"}
SKY: dict[str, Any] = {"role": "user", "content": "What is the weather in Paris right now?"}
GREEDY = SamplingParams()


def briefly(flag: str = "") -> dict[str, Any]:
    """A system message. The model's template looks for flags there."""
    return {"role": "system", "content": f"{flag} Be very brief."}


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def client() -> AsyncIterator[SwarmClient]:
    try:
        model = find(MODEL)
    except ModelNotFound as error:
        pytest.skip(str(error))
    assert model is not None
    runtime = model.runtime("cpu")
    assert isinstance(runtime, GgufRuntime)
    for layers in SPANS:  # Nodes have less time to start than it may take to fetch them.
        _, lease = runtime.span_file(layers)
        assert lease is not None
        lease.close()
    names = [f"{layers.start}:{layers.stop}" for layers in SPANS]
    async with LocalSwarm(MODEL, names) as swarm, swarm_client(swarm.joins, MODEL, timeout=300) as opened:
        yield opened


async def test_reasoning_is_returned_separately_from_the_answer(client: SwarmClient) -> None:
    for flag, template in (("", {}), ("/think", NO_THOUGHTS)):
        answer = await chat_answer(client, [briefly(flag), SUM], template=template, max_new_tokens=1000, sampling=GREEDY)
        assert "5" in answer.thoughts
        assert "5" in answer.text
        assert "think>" not in answer.thoughts + answer.text


async def test_reasoning_can_be_switched_off(client: SwarmClient) -> None:
    for flag, template in (("", NO_THOUGHTS), ("/no_think", {})):
        answer = await chat_answer(client, [briefly(flag), SUM], template=template, max_new_tokens=100, sampling=GREEDY)
        assert answer.thoughts == ""
        assert "5" in answer.text


async def test_the_model_calls_a_tool_unforced_and_uses_its_result(client: SwarmClient) -> None:
    options: dict[str, Any] = {"tools": [WEATHER], "max_new_tokens": 1000, "sampling": GREEDY}
    for template in ({}, NO_THOUGHTS):
        asked = await chat_answer(client, [SKY], template=template, **options)
        [call] = asked.calls
        assert (call.name, call.values) == ("get_weather", {"city": "Paris"})
        assert bool(asked.thoughts) != bool(template)
    result = {"role": "tool", "tool_call_id": call.id, "content": '{"sky": "rain", "celsius": 7}'}
    answer = await chat_answer(client, [SKY, asked.message, result], template=NO_THOUGHTS, **options)
    assert not answer.calls
    assert "7" in answer.text
