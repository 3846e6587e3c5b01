"""OpenAI's client gets the same results through the gateway as the SDK gets directly."""

import asyncio
from typing import Any

import pytest
from openai import AsyncOpenAI
from openai.types.chat import ChatCompletionChunk

from dsd_client import SamplingParams
from dsd_client.chat.history import ChatHistory
from dsd_client.gateway.config import AdmissionConfig
from dsd_client.gateway.protocol.telemetry import _json_safe
from dsd_client.swarm.client import SwarmClient
from tests.client.gateway.conftest import ServedGateway, served
from tests.conftest import END, LAYERS, POSITIONS, InProcessSwarm, TinyModel
from tests.swarm_client import swarm_client

PROMPT = "question: how many shells does mia have? answer: the quick"
MESSAGES: list[Any] = [{"role": "user", "content": "how many shells does mia have?"}]
CHOSEN: dict[str, Any] = {"temperature": 0.9, "top_p": 0.95, "seed": 7}
SAMPLING = SamplingParams(temperature=0.9, top_p=0.95, seed=7)


async def chunks_of(openai: AsyncOpenAI, **asked: Any) -> list[ChatCompletionChunk]:
    stream = await openai.chat.completions.create(stream=True, messages=MESSAGES, **asked)
    return [chunk async for chunk in stream]


def text_of(chunks: list[Any], index: int = 0) -> str:
    return "".join(choice.delta.content or "" for chunk in chunks for choice in chunk.choices if choice.index == index)


# -- models ------------------------------------------------------------------------------------------------------------


async def test_the_served_model_is_listed_and_can_be_retrieved(openai: AsyncOpenAI, model: str) -> None:
    listed = [one async for one in openai.models.list()]
    assert [one.id for one in listed if one.architecture["output_modalities"] == ["text"]] == [model]
    assert "all-minilm:latest" in [one.id for one in listed[1:]]
    assert (await openai.models.retrieve("all-minilm")).id == "all-minilm"
    assert (await openai.models.retrieve(model)).owned_by == "dsd"


# -- texts -------------------------------------------------------------------------------------------------------------


@pytest.mark.faults("sessions")
async def test_a_completion_equals_the_sdk_result(openai: AsyncOpenAI, client: SwarmClient, model: str) -> None:
    result = await client.generate(PROMPT, max_new_tokens=20, sampling=SAMPLING)
    said = await openai.completions.create(model=model, prompt=PROMPT, max_tokens=20, **CHOSEN)
    assert said.choices[0].text == result.text
    assert said.choices[0].finish_reason == result.finish_reason.value
    assert said.usage is not None
    assert said.usage.prompt_tokens == result.stats.prompt_tokens
    assert said.usage.completion_tokens == result.stats.new_tokens
    assert said.usage.total_tokens == result.stats.prompt_tokens + result.stats.new_tokens


async def test_a_streamed_completion_equals_the_non_streamed_one(openai: AsyncOpenAI, model: str) -> None:
    whole = await openai.completions.create(model=model, prompt=PROMPT, max_tokens=20, **CHOSEN)
    stream = await openai.completions.create(model=model, prompt=PROMPT, max_tokens=20, stream=True, **CHOSEN)
    chunks = [chunk async for chunk in stream]
    assert "".join(chunk.choices[0].text for chunk in chunks) == whole.choices[0].text
    assert [chunk.choices[0].finish_reason for chunk in chunks] == [None] * (len(chunks) - 1) + ["length"]


@pytest.mark.faults("sessions")
async def test_a_chat_completion_equals_the_sdk_result_for_the_rendered_prompt(
    openai: AsyncOpenAI, client: SwarmClient, model: str
) -> None:
    history = ChatHistory(client.target)
    prompt = history.prompt(MESSAGES[0]["content"])
    result = await client.generate(prompt, max_new_tokens=20, sampling=SAMPLING, stop=history.stop)
    said = await openai.chat.completions.create(model=model, messages=MESSAGES, max_completion_tokens=20, **CHOSEN)
    assert said.choices[0].message.content == result.text
    assert said.choices[0].message.role == "assistant"
    assert text_of(await chunks_of(openai, model=model, max_tokens=20, **CHOSEN)) == result.text


async def test_content_parts_are_joined_with_a_newline(openai: AsyncOpenAI, model: str) -> None:
    words = [{"type": "text", "text": "how many"}, {"type": "text", "text": "shells does mia have?"}]
    parts: list[Any] = [{"role": "user", "content": words}]
    joined: list[Any] = [{"role": "user", "content": "how many\nshells does mia have?"}]
    texts = [
        (await openai.chat.completions.create(model=model, messages=asked, max_tokens=8)).choices[0].message.content
        for asked in (joined, parts)
    ]
    assert texts[0] == texts[1]


async def test_a_refusal_in_the_history_is_rendered_as_assistant_content(openai: AsyncOpenAI, model: str) -> None:
    """A client may send a refusal back in any of these forms."""
    words = "I cannot\ncount."
    ways: list[dict[str, Any]] = [
        {"content": words},
        {"content": None, "refusal": words},
        {"refusal": words},
        {"content": [{"type": "refusal", "refusal": words}]},
        {"content": [{"type": "text", "text": "I cannot"}, {"type": "refusal", "refusal": "count."}], "refusal": None},
    ]
    history: list[Any] = [[*MESSAGES, {"role": "assistant", **way}, *MESSAGES] for way in ways]
    said = [await openai.chat.completions.create(model=model, messages=messages, max_tokens=6) for messages in history]
    assert len({one.choices[0].message.content for one in said}) == 1
    assert len({one.usage and one.usage.prompt_tokens for one in said}) == 1


async def test_control_tokens_are_parsed_in_a_raw_prompt_but_not_in_a_message(openai: AsyncOpenAI, model: str) -> None:
    async def prompt_tokens(text: str) -> tuple[int, int]:
        messages: Any = [{"role": "user", "content": text}]
        chat = await openai.chat.completions.create(model=model, messages=messages, max_tokens=1)
        raw = await openai.completions.create(model=model, prompt=text, max_tokens=1)
        assert chat.usage is not None
        assert raw.usage is not None
        return chat.usage.prompt_tokens, raw.usage.prompt_tokens

    (chat, raw), (longer_chat, longer_raw) = await prompt_tokens("mia."), await prompt_tokens(f"mia.{END}")
    assert longer_raw == raw + 1
    assert longer_chat > chat + 1


@pytest.mark.faults("sessions")
async def test_a_prompt_may_be_token_ids_or_a_batch(openai: AsyncOpenAI, client: SwarmClient, model: str) -> None:
    ids = client.target.tokens(PROMPT)
    whole = (await openai.completions.create(model=model, prompt=PROMPT, max_tokens=6)).choices[0].text
    for prompt in (ids, [ids, ids[:5]], [PROMPT, "the lazy dog"]):
        said = await openai.completions.create(model=model, prompt=prompt, max_tokens=6)  # type: ignore[call-overload]
        assert said.choices[0].text == whole
        assert [choice.index for choice in said.choices] == list(range(1 if prompt is ids else 2))


async def test_the_output_ends_before_the_stop_string(openai: AsyncOpenAI, model: str) -> None:
    whole = (await openai.completions.create(model=model, prompt=PROMPT, max_tokens=20)).choices[0].text
    stop = whole[6:9]
    for asked in (stop, ["never", stop]):
        said = await openai.completions.create(model=model, prompt=PROMPT, max_tokens=20, stop=asked)
        assert said.choices[0].text == whole[: whole.find(stop)]
        assert said.choices[0].finish_reason == "stop"


async def test_max_tokens_defaults_to_the_gateways_limit(
    openai: AsyncOpenAI, served_gateway: ServedGateway, model: str
) -> None:
    said = await openai.completions.create(model=model, prompt=PROMPT, **CHOSEN)
    assert said.usage is not None
    assert said.usage.completion_tokens == served_gateway.gateway.config.max_new_tokens


CODE_EDITOR = ["<fim_prefix>", "<fim_suffix>", "<fim_middle>", "<file_sep>", "<|endoftext|>", "</fim_middle>", "</code>"]
CODE_EDITOR += ["\n\n", "\r\n\r\n", "/src/", "#- coding: utf-8", "```", "\nfunction", "\nclass"]
SENT_UNASKED: dict[str, dict[str, Any]] = {
    "an editor that completes code": {"stop": CODE_EDITOR, "max_tokens": 2048, "temperature": 0.01},
    "an agent that sends the largest limit there is": {"max_tokens": 65535},
    "a desktop program without a limit": {"max_tokens": -1, "top_k": 40, "top_p": 0.95, "presence_penalty": 0.0},
    "a form with its switches off": {"top_k": -1, "repetition_penalty": 1.0, "min_p": 0, "logit_bias": {}, "seed": -1},
    "a form that was not filled in": {"stop": "", "user": "", "n": 1, "stream_options": None, "max_tokens": None},
}


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("sent", SENT_UNASKED.values(), ids=SENT_UNASKED.keys())
async def test_the_default_fields_of_common_clients_are_accepted(openai: AsyncOpenAI, model: str, sent: dict[str, Any]) -> None:
    stop = sent.get("stop") or []
    asked: Any = {"model": model, **sent, "stop": [*([stop] if isinstance(stop, str) else stop), "e"]}
    for extra in ({}, {"logprobs": False, "top_logprobs": 0, "max_completion_tokens": sent.get("max_tokens")}):
        said = await openai.chat.completions.create(messages=MESSAGES, extra_body={**asked, **extra}, model=model)
        assert said.choices[0].message.content is not None
    assert (await openai.completions.create(prompt=PROMPT, extra_body=asked, model=model)).choices[0].text is not None


async def test_top_p_0_is_greedy(openai: AsyncOpenAI, model: str) -> None:
    asked: Any = {"model": model, "prompt": PROMPT, "max_tokens": 20, "seed": 7}
    coldest = await openai.completions.create(**asked, temperature=0)
    assert (await openai.completions.create(**asked, temperature=1.5, top_p=0)).choices[0].text == coldest.choices[0].text


async def test_max_tokens_is_clamped_to_the_context_length(openai: AsyncOpenAI, model: str) -> None:
    said = await openai.completions.create(model=model, prompt=[5] * (POSITIONS - 20), max_tokens=65535, seed=1)
    assert said.usage is not None
    assert said.usage.completion_tokens == 20


@pytest.mark.faults("sessions")
async def test_max_tokens_is_clamped_to_the_nodes_kv_cache_quota(target: TinyModel, new_swarm: InProcessSwarm) -> None:
    positions = 200
    node = await new_swarm.start(target, range(LAYERS))
    node.service._quotas.grant(node.engine.span.kv_bytes(positions))
    async with (
        swarm_client([node.address], str(target), "none") as client,
        served(client, max_new_tokens=16, admission=AdmissionConfig(running=1)) as gateway,
        gateway.openai() as openai,
    ):
        said = await openai.completions.create(model=gateway.model, prompt="the", max_tokens=-1, temperature=1.5, seed=1)
        assert said.usage is not None
        assert 16 < said.usage.completion_tokens < positions, "some of it is kept for others"


# -- several answers, seeds --------------------------------------------------------------------------------------------


@pytest.mark.faults("sessions")
async def test_n_choices_differ_and_are_reproducible_with_a_seed(openai: AsyncOpenAI, client: SwarmClient, model: str) -> None:
    asked: dict[str, Any] = {"model": model, "prompt": PROMPT, "max_tokens": 12, "n": 3, **CHOSEN}
    first = [choice.text for choice in (await openai.completions.create(**asked)).choices]
    again = [choice.text for choice in (await openai.completions.create(**asked)).choices]
    assert first == again
    assert len(set(first)) == 3
    options: dict[str, Any] = {"max_new_tokens": 12, "sampling": SAMPLING}
    assert first == [(await client.generate(PROMPT, choice_index=index, **options)).text for index in range(3)]


@pytest.mark.faults("sessions")
async def test_n_streamed_choices_equal_the_non_streamed_ones(openai: AsyncOpenAI, model: str) -> None:
    whole = await openai.chat.completions.create(model=model, messages=MESSAGES, max_tokens=12, n=3, **CHOSEN)
    chunks = await chunks_of(openai, model=model, max_tokens=12, n=3, stream_options={"include_usage": True}, **CHOSEN)
    assert [text_of(chunks, index) for index in range(3)] == [choice.message.content for choice in whole.choices]
    assert chunks[-1].choices == []
    assert chunks[-1].usage == whole.usage
    assert all(chunk.usage is None for chunk in chunks[:-1])
    one = await openai.chat.completions.create(model=model, messages=MESSAGES, max_tokens=12, **CHOSEN)
    assert whole.usage is not None
    assert one.usage is not None
    assert whole.usage.prompt_tokens == one.usage.prompt_tokens
    assert whole.usage.completion_tokens > one.usage.completion_tokens


@pytest.mark.faults("sessions")
async def test_a_negative_seed_wraps_to_64_bits(openai: AsyncOpenAI, model: str) -> None:
    asked: dict[str, Any] = {"model": model, "prompt": PROMPT, "max_tokens": 12, "temperature": 1.0}
    said = [await openai.completions.create(**asked, seed=seed) for seed in (-3, -3, 2**64 - 3)]
    assert len({one.choices[0].text for one in said}) == 1


async def test_an_omitted_seed_is_random_and_reported(openai: AsyncOpenAI, model: str) -> None:
    asked: dict[str, Any] = {"model": model, "prompt": PROMPT, "max_tokens": 12, "temperature": 1.0}
    said = await openai.completions.create(**asked)
    other = await openai.completions.create(**asked)
    assert said.choices[0].text != other.choices[0].text
    told: Any = said.model_extra
    again = await openai.completions.create(**asked, seed=told["dsd"]["seed"])
    assert again.choices[0].text == said.choices[0].text


# -- log-probabilities -------------------------------------------------------------------------------------------------


async def test_chat_logprobs_are_the_same_streamed_and_non_streamed(openai: AsyncOpenAI, model: str) -> None:
    said = await openai.chat.completions.create(
        model=model, messages=MESSAGES, max_tokens=10, temperature=0, logprobs=True, top_logprobs=3
    )
    assert said.choices[0].logprobs is not None
    content = said.choices[0].logprobs.content
    assert content is not None
    assert len(content) == 10
    for token in content:
        assert len(token.top_logprobs) == 3
        assert token.logprob == token.top_logprobs[0].logprob == max(top.logprob for top in token.top_logprobs) <= 0
        assert bytes(token.bytes).decode(errors="replace") == token.token
    chunks = await chunks_of(openai, model=model, max_tokens=10, temperature=0, logprobs=True, top_logprobs=3)
    parts = [choice.logprobs.content or [] for chunk in chunks for choice in chunk.choices if choice.logprobs]
    streamed = [token for part in parts for token in part]
    assert [one.token for one in streamed] == [one.token for one in content]
    assert [one.logprob for one in streamed] == pytest.approx([one.logprob for one in content], abs=1e-4)


async def test_top_logprobs_are_empty_unless_requested(openai: AsyncOpenAI, model: str) -> None:
    said = await openai.chat.completions.create(model=model, messages=MESSAGES, max_tokens=3, logprobs=True, **CHOSEN)
    assert said.choices[0].logprobs is not None
    assert [token.top_logprobs for token in said.choices[0].logprobs.content or []] == [[], [], []]


async def test_completion_logprobs_and_offsets_match_the_sdk(openai: AsyncOpenAI, client: SwarmClient, model: str) -> None:
    said = await openai.completions.create(model=model, prompt=PROMPT, max_tokens=10, logprobs=2, temperature=0)
    logprobs = said.choices[0].logprobs
    assert logprobs is not None
    result = await client.generate(PROMPT, max_new_tokens=10, logprobs=2)
    assert logprobs.token_logprobs == pytest.approx([token.log_prob for token in result.tokens], abs=1e-4)
    assert logprobs.text_offset is not None
    ends = [*logprobs.text_offset[1:], len(said.choices[0].text)]
    cut = [said.choices[0].text[a:b] for a, b in zip(logprobs.text_offset, ends, strict=True)]
    assert cut == [token.text for token in result.tokens]


# -- telemetry ---------------------------------------------------------------------------------------------------------


async def test_the_dsd_field_reports_statistics_and_token_origins(openai: AsyncOpenAI, client: SwarmClient, model: str) -> None:
    result = await client.generate(PROMPT, max_new_tokens=20, sampling=SAMPLING)
    said: Any = await openai.completions.create(
        model=model, prompt=PROMPT, max_tokens=20, extra_body={"dsd": {"tokens": True}}, **CHOSEN
    )
    told = said.model_extra["dsd"]
    assert told["seed"] == 7
    assert told["new_tokens"] == 20 == told["accepted"] + told["recovered"] + told["bonus"]
    assert len(told["route"]) == 2
    assert "".join(token["text"] for token in told["tokens"]) == result.text
    assert {token["origin"] for token in told["tokens"]} <= {"accepted", "recovered", "bonus"}


async def test_the_last_chunk_of_a_stream_carries_the_statistics(openai: AsyncOpenAI, model: str) -> None:
    chunks: list[Any] = await chunks_of(openai, model=model, max_tokens=9, extra_body={"dsd": {"tokens": True}})
    *parts, last = [chunk.model_extra.get("dsd") for chunk in chunks]
    assert last["new_tokens"] == 9
    assert "".join(token["text"] for part in parts for token in part["tokens"]) == text_of(chunks)
    silent: list[Any] = await chunks_of(openai, model=model, max_tokens=9)
    assert [chunk for chunk in silent[:-1] if "dsd" in chunk.model_extra] == []


@pytest.mark.usefixtures("random_text_is_prose")
@pytest.mark.faults("sessions")
async def test_adaptive_acceptance_reports_relaxed_tokens_and_drift(client: SwarmClient) -> None:
    """The totals cover all choices."""
    lax: Any = {"acceptance": "adaptive", "tolerance": 20.0, "latency_factor": 1.0, "speculation": "blocking", "lookahead": 4}
    async with served(client, options=lax) as gateway, gateway.openai() as openai:
        asked: Any = {"model": gateway.model, "prompt": PROMPT, "max_tokens": 40, "n": 4, "temperature": 0.9, "seed": 7}
        said: Any = await openai.completions.create(**asked, extra_body={"dsd": {"tokens": True}})
    told = said.model_extra["dsd"]
    assert (told["acceptance_mode"], told["tolerance"], told["latency_factor"]) == ("adaptive", 20.0, 1.0)
    assert told["relaxed"] == [token["origin"] for token in told["tokens"]].count("relaxed") > 0
    assert told["drift_nats"] >= told["drift_max_nats"] > 0
    assert told["kl_bound_nats"] > 0


# -- many --------------------------------------------------------------------------------------------------------------


@pytest.mark.faults("load")
async def test_32_concurrent_streams_match_the_sdk(openai: AsyncOpenAI, client: SwarmClient, model: str) -> None:
    async def text(seed: int) -> str:
        return text_of(await chunks_of(openai, model=model, max_tokens=12, temperature=1.0, seed=seed))

    streamed = await asyncio.gather(*map(text, range(32)))
    history = ChatHistory(client.target)
    prompt = history.prompt(MESSAGES[0]["content"])
    for seed, said in enumerate(streamed):
        if seed % 8 == 0:
            sampling = SamplingParams(temperature=1.0, seed=seed)
            assert said == (await client.generate(prompt, max_new_tokens=12, sampling=sampling, stop=history.stop)).text
    assert len(set(streamed)) > 28


def test_infinite_and_nan_statistics_become_null() -> None:
    assert _json_safe({"p": float("inf"), "plan": {"q": float("nan")}, "k": 4}) == {"p": None, "plan": {"q": None}, "k": 4}


# -- what else shapes an answer ------------------------------------------------------------------------------------------


@pytest.mark.faults("sessions")
async def test_penalties_and_biases_are_obeyed(openai: AsyncOpenAI, client: SwarmClient, model: str) -> None:
    asked: dict[str, Any] = {"model": model, "prompt": PROMPT, "max_tokens": 16}
    token = client.target.tokens(" dog")[-1]
    said = await openai.completions.create(logit_bias={str(token): 100}, **asked)
    assert said.choices[0].text == client.target.tokenizer.decode([token] * 16)
    varied = await openai.completions.create(logit_bias={str(token): 20}, frequency_penalty=2, presence_penalty=2, **asked)
    assert varied.choices[0].text != said.choices[0].text
    warm = await openai.completions.create(temperature=2, seed=3, extra_body={"min_p": 1}, **asked)
    assert warm.choices[0].text == (await openai.completions.create(**asked)).choices[0].text, "the best token alone"


async def test_top_logprobs_20_returns_twenty_candidates(openai: AsyncOpenAI, model: str) -> None:
    said = await openai.chat.completions.create(model=model, messages=MESSAGES, max_tokens=3, logprobs=True, top_logprobs=20)
    assert said.choices[0].logprobs is not None
    assert [len(token.top_logprobs) for token in said.choices[0].logprobs.content or ()] == [20] * 3


async def test_echo_prepends_the_prompt(openai: AsyncOpenAI, model: str) -> None:
    asked: dict[str, Any] = {"model": model, "prompt": [PROMPT, "the lazy"], "max_tokens": 4}
    bare = await openai.completions.create(**asked)
    echoed = await openai.completions.create(echo=True, **asked)
    expected = [prompt + choice.text for prompt, choice in zip(asked["prompt"], bare.choices, strict=True)]
    assert [choice.text for choice in echoed.choices] == expected
    chunks = [chunk async for chunk in await openai.completions.create(echo=True, stream=True, **asked)]
    for index in range(2):
        assert "".join(chunk.choices[0].text for chunk in chunks if chunk.choices[0].index == index) == expected[index]
