"""Every list and nesting of a request has a bound, and a request beyond it is refused before it is validated."""

import json
import random

import pytest
from pydantic import ValidationError

from dsd_client.chat.messages import InvalidRequest
from dsd_client.gateway.anthropic.requests import MessagesRequest
from dsd_client.gateway.llama_cpp.tokenization import DetokenizeRequest
from dsd_client.gateway.openai.requests import ChatRequest, CompletionRequest
from dsd_client.gateway.openai_responses.requests import ResponseRequest
from dsd_client.gateway.protocol.bounds import MAX_DEPTH, MAX_MEMBERS, USUAL, require_bounded

HI = [{"role": "user", "content": "Hi"}]


def nested(depth, draw):
    value = draw.choice([[], {}])
    for _ in range(depth - 1):
        value = draw.choice([[0, value, []], {"a": "]", "b": value}])
    return value


@pytest.mark.parametrize(
    ("build", "limit", "cause"),
    [
        (lambda count: {"a": {"b": [0] * count}}, USUAL.items, "a has a list of 32769 items, but the limit is 32768; send"),
        (lambda count: {"a": [dict.fromkeys(range(count))]}, MAX_MEMBERS, "a has an object of 8193 members"),
        (lambda count: dict.fromkeys(map(str, range(count))), MAX_MEMBERS, "the request has 8193 fields"),
        (lambda count: {"a": nested(count, random.Random(count))}, MAX_DEPTH, "a has more than 128 levels.*; make it flatter"),
        (lambda count: {str(n): [0] * (USUAL.values // 64) for n in range(count)}, 64, "64 takes the request beyond 262144"),
    ],
)
def test_each_bound_is_exact_and_names_its_field(build, limit, cause):
    require_bounded(build(limit))
    with pytest.raises(InvalidRequest, match=cause):
        require_bounded(build(limit + 1))


def test_token_ids_have_a_bound_of_their_own():
    require_bounded({"Context": [0] * (USUAL.values + 1), "stop": []}, ["context"])


def test_a_schema_within_a_string_is_bounded_too():
    with pytest.raises(InvalidRequest, match="guided_json has more than 128 levels"):
        ChatRequest.model_validate({"messages": HI, "guided_json": json.dumps({"a": nested(MAX_DEPTH, random.Random(0))})})


@pytest.mark.parametrize(
    ("model", "body"),
    [
        (CompletionRequest, {"prompt": [["a"] * 99] * 99}),
        (DetokenizeRequest, {"tokens": ["a"] * 99}),
        (ChatRequest, {"messages": [{"role": "user", "content": [{}] * 99}] * 99}),
        (MessagesRequest, {"messages": [{"role": "user", "content": [{"type": "text"}] * 99}] * 99, "max_tokens": 1}),
        (ResponseRequest, {"input": [{}] * 99, "include": [0] * 99}),
    ],
)
def test_a_list_makes_errors_only_for_its_first_wrong_item(model, body):
    with pytest.raises(ValidationError) as raised:
        model.model_validate(body)
    assert raised.value.error_count() <= 4
