"""/v1/responses through OpenAI's client: the same output as chat completions, and stored responses."""

import json
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import openai as sdk
import pytest
from openai import AsyncOpenAI

from dsd_client.chat.turn import TurnDelta
from dsd_client.gateway.openai.log_probabilities import LogProbabilities
from dsd_client.gateway.openai_responses import store as response_store
from dsd_client.gateway.openai_responses.items import Item, MessageItem, OutputItem
from dsd_client.gateway.openai_responses.requests import LOGPROBS, ResponseRequest
from dsd_client.gateway.openai_responses.store import ResponseStore
from dsd_client.gateway.openai_responses.writer import OutputItemsWriter
from dsd_client.gateway.protocol.events import ChunkEvent
from dsd_client.processing.output.output_format import OutputFormat
from dsd_client.processing.output.output_parser import OutputParser
from dsd_client.processing.results import Chunk, Token
from dsd_client.swarm.client import SwarmClient
from dsd_core.speculation.events import Origin
from dsd_engine.chat.reasoning_formats import ReasoningTags
from tests.client.gateway.conftest import ServedGateway, served
from tests.client.gateway.test_structured import SHELLS, Shells

ASKED: dict[str, Any] = {"input": "how many shells does mia have?", "max_output_tokens": 12}
HURRY = {"role": "system", "content": "Hurry."}


@pytest.mark.faults("sessions")
async def test_a_response_equals_the_chat_completion(openai: AsyncOpenAI, model: str) -> None:
    asked: Any = [{"role": "system", "content": "Count."}, {"role": "user", "content": ASKED["input"]}]
    chat = await openai.chat.completions.create(model=model, messages=asked, max_tokens=12)
    response = await openai.responses.create(model=model, instructions="Count.", **ASKED)
    assert response.output_text == chat.choices[0].message.content
    assert response.usage is not None
    assert response.usage.total_tokens == (chat.usage and chat.usage.total_tokens)
    led = await openai.responses.create(model=model, instructions="Count.", **{**ASKED, "input": [HURRY, *asked[1:]]})
    asked[0]["content"] = "Count.\n\nHurry."
    chat = await openai.chat.completions.create(model=model, messages=asked, max_tokens=12)
    assert led.output_text == chat.choices[0].message.content


@pytest.mark.faults("sessions")
async def test_stream_events_come_in_openais_order(openai: AsyncOpenAI, model: str) -> None:
    whole = await openai.responses.create(model=model, **ASKED)
    async with openai.responses.stream(model=model, **ASKED) as stream:
        events: Sequence[Any] = [event async for event in stream]
    kinds = [event.type for event in events]
    assert kinds[:4] == [
        "response.created",
        "response.in_progress",
        "response.output_item.added",
        "response.content_part.added",
    ]
    assert kinds[-4:-1] == ["response.output_text.done", "response.content_part.done", "response.output_item.done"]
    assert kinds[-1] == ("response.completed" if whole.status == "completed" else "response.incomplete")
    assert [event.sequence_number for event in events] == sorted({event.sequence_number for event in events})
    assert events[-1].response.output_text == whole.output_text
    assert "".join(event.delta for event in events if event.type == "response.output_text.delta") == whole.output_text


@pytest.mark.faults("sessions")
async def test_logprobs_match_those_of_a_chat_completion(openai: AsyncOpenAI, model: str) -> None:
    asked: Any = [{"role": "user", "content": ASKED["input"]}]
    chat = await openai.chat.completions.create(model=model, messages=asked, max_tokens=12, logprobs=True, top_logprobs=2)
    said = chat.choices[0].logprobs
    expected = (said and said.content) or []
    whole: Any = await openai.responses.create(model=model, top_logprobs=2, **ASKED)
    logprobs = whole.output[0].content[0].logprobs
    assert [(one.token, len(one.top_logprobs)) for one in logprobs] == [(one.token, 2) for one in expected]
    assert [one.logprob for one in logprobs] == pytest.approx([one.logprob for one in expected], abs=1e-4)
    events: Any = await openai.responses.create(model=model, include=[LOGPROBS], stream=True, **ASKED)
    told = [one async for event in events if event.type == "response.output_text.delta" for one in event.logprobs]
    assert [one.token for one in told] == [one.token for one in logprobs]
    assert not any(one.top_logprobs for one in told)


def test_reasoning_and_its_tags_have_no_logprobs() -> None:
    texts = ["<think>", "hm", "</think>", "\n\n", "Sev", "", "en é"]
    tokens = [Token(number, text, Origin.ACCEPTED, log_prob=-1.0) for number, text in enumerate(texts)]
    tokenizer = SimpleNamespace(decode=lambda ids, **_: texts[ids[0]])
    reader = OutputParser(OutputFormat(ReasoningTags("<think>", "</think>")))
    form = OutputItemsWriter(ResponseRequest(), "tiny", lambda _: None, LogProbabilities(tokenizer, 0))
    written = form.write(ChunkEvent(0, TurnDelta.parse(Chunk(tuple(tokens), ()), reader))).decode()
    events = [json.loads(line.removeprefix("data: ")) for line in written.splitlines() if line.startswith("data: ")]
    told = [(event["delta"], [one["token"] for one in event["logprobs"]]) for event in events if "logprobs" in event]
    assert told == [("Sev", ["Sev"]), ("en é", ["", "en é"])]


async def test_text_format_constrains_the_output_to_its_schema(openai: AsyncOpenAI, model: str) -> None:
    parsed = await openai.responses.parse(model=model, input=ASKED["input"], text_format=Shells)
    assert isinstance(parsed.output_parsed, Shells)
    form: Any = {"format": {"type": "json_schema", "name": "shells", "schema": SHELLS}}
    said = await openai.responses.create(model=model, input=ASKED["input"], text=form)
    assert 0 <= json.loads(said.output_text)["shells"] <= 99
    form = {"format": {"type": "json_schema", "name": "shells", "schema": {"not": {"type": "null"}}}}
    with pytest.raises(sdk.BadRequestError, match="at #/not") as refused:
        await openai.responses.create(model=model, input=ASKED["input"], text=form)
    assert refused.value.param == "text.format"


@pytest.mark.faults("sessions")
async def test_a_stored_response_can_be_continued_retrieved_and_deleted(openai: AsyncOpenAI, model: str) -> None:
    """A response id, an item reference and the full history give the same prompt. Instructions are not carried over."""
    first = await openai.responses.create(model=model, instructions="Count.", **ASKED)
    question: Any = {"role": "user", "content": "and tom?"}
    asked: Any = {"role": "user", "content": ASKED["input"]}
    ways: list[dict[str, Any]] = [
        {"previous_response_id": first.id, "input": [question]},
        {"input": [asked, {"type": "item_reference", "id": first.output[0].id}, question]},
        {"input": [asked, first.output[0].model_dump(), question], "store": False},
    ]
    answers = [await openai.responses.create(model=model, max_output_tokens=12, **way) for way in ways]
    assert len({answer.output_text for answer in answers}) == 1
    assert len({answer.usage and answer.usage.input_tokens for answer in answers}) == 1
    assert (await openai.responses.retrieve(answers[0].id)).output_text == answers[0].output_text
    with pytest.raises(sdk.NotFoundError):
        await openai.responses.retrieve(answers[2].id)
    await openai.responses.delete(first.id)
    with pytest.raises(sdk.NotFoundError, match="no such response here any more") as lost:
        await openai.responses.create(model=model, input="and tom?", previous_response_id=first.id)
    assert lost.value.param == "previous_response_id"


@pytest.mark.faults("sessions")
async def test_stored_responses_are_private_to_their_api_key(
    client: SwarmClient, served_gateway: ServedGateway, model: str
) -> None:
    async with (
        served(client, api_keys=["one", "other"], max_new_tokens=4) as gateway,
        gateway.openai("one") as one,
        gateway.openai("other") as other,
    ):
        first = await one.responses.create(model=model, input="hi")
        assert (await one.responses.create(model=model, input="hi", previous_response_id=first.id)).id
        reference = {"type": "item_reference", "id": first.output[0].id}
        for asked in ({"previous_response_id": first.id}, {"input": [reference]}):
            with pytest.raises(sdk.NotFoundError):
                await other.responses.create(**{"model": model, "input": "hi", **asked})
        with pytest.raises(sdk.NotFoundError):
            await other.responses.delete(first.id)
        assert (await one.responses.retrieve(first.id)).id == first.id


def test_the_response_store_evicts_by_count_size_and_age(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(response_store, "MAX_RESPONSES", 3)
    now = 0.0
    kept = ResponseStore(lambda: now)

    def keep(caller: str, name: str, characters: int = 1) -> None:
        said: list[Item] = [MessageItem(role="user", content="x" * characters)]
        kept.put(caller, {"id": name}, said)

    def held(caller: str) -> list[str]:
        kept._drop_expired()
        return list(kept._of_caller.get(caller, {}))

    for name in "abcd":
        keep("mia", name)
    keep("tom", "t")
    assert (held("mia"), held("tom")) == (["b", "c", "d"], ["t"])
    monkeypatch.setattr(response_store, "MAX_CHARACTERS_PER_CALLER", 2000)
    keep("mia", "e", 1900)
    assert (held("mia"), held("tom")) == (["e"], ["t"])
    monkeypatch.setattr(response_store, "MAX_TOTAL_CHARACTERS", 2000)
    keep("tom", "u", 1000)
    assert (held("mia"), held("tom")) == ([], ["u"])
    now = response_store.RESPONSE_TTL_SECONDS
    assert held("tom") == []


def test_stored_images_have_limits_of_their_own_and_count_once_in_a_chain(monkeypatch):
    monkeypatch.setattr(response_store, "MAX_CHARACTERS_PER_CALLER", 5000)
    monkeypatch.setattr(response_store, "MAX_RESPONSE_MEDIA_BYTES", 25_000)
    monkeypatch.setattr(response_store, "MAX_MEDIA_BYTES_PER_CALLER", 35_000)
    store, items = ResponseStore(), []
    for name in "abcd":
        image = [{"type": "input_image", "image_url": name * 10_000}]
        message, result = MessageItem(role="user", content=image), OutputItem(type="function_call_output", output=image)
        store.put("mia", {"id": name}, [*items, message if name in "ac" else result])
        items = store.find("mia", name).items
    kept = {name: [url[0] for url in response.media] for name, response in store._of_caller["mia"].items()}
    assert kept == {"c": ["c"], "d": ["c", "d"]}


@pytest.mark.parametrize(
    ("asked", "param"),
    [
        ({"input": []}, "input"),
        ({"input": [{"type": "reasoning"}], "instructions": "Count."}, "input"),
        ({"tools": [{"type": "web_search"}], "tool_choice": {"type": "web_search"}}, "tool_choice"),
        ({"background": True}, "background"),
        ({"top_logprobs": 21}, "top_logprobs"),
    ],
)
async def test_an_invalid_or_unsupported_field_is_refused_by_name(
    openai: AsyncOpenAI, model: str, asked: Any, param: str
) -> None:
    with pytest.raises(sdk.BadRequestError) as refused:
        await openai.responses.create(**{"model": model, **ASKED, **asked})
    assert refused.value.param == param
