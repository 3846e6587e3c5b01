"""Schemas, tool calls and stop strings from HTTP to the last stage, for each tokenizer family and backend."""

import json

import pytest
from openai import APIError

from dsd_client import SamplingParams
from dsd_core.errors import ProtocolError, UsageError
from dsd_engine.grammar.matcher import Matcher
from tests.client.gateway.conftest import served
from tests.conftest import swarm_of
from tests.swarm_client import swarm_client
from tests.tokenizer_families import family_model  # noqa: F401

NOTE = {
    "type": "object",
    "properties": {"name": {"const": "the END fox"}, "n": {"type": "integer", "minimum": 5, "maximum": 9}},
    "required": ["name", "n"],
    "additionalProperties": False,
}
VALID = [{"name": "the END fox", "n": n} for n in range(5, 10)]
FORMAT = {"type": "json_schema", "json_schema": {"name": "note", "schema": NOTE, "strict": True}}
ASKED = {"messages": [{"role": "user", "content": "fox"}], "max_tokens": 200, "temperature": 0, "stop": ["END", "\n", "}"]}


@pytest.mark.faults("grammars")
async def test_schemas_and_calls_are_obeyed_and_never_cut(family_model):  # noqa: F811
    async with (
        swarm_of(family_model) as swarm,
        swarm_client(swarm.addresses, str(family_model), "ngram") as client,
        served(client) as gateway,
        gateway.openai() as openai,
    ):
        answer = await openai.chat.completions.create(model=gateway.model, response_format=FORMAT, **ASKED)
        assert json.loads(answer.choices[0].message.content) in VALID
        for function, valid in (({"parameters": {**NOTE, "not": {"type": "null"}}}, VALID), ({}, [{}])):
            tools = [{"type": "function", "function": {"name": "note", **function}}]
            answer = await openai.chat.completions.create(model=gateway.model, tools=tools, tool_choice="required", **ASKED)
            assert answer.choices[0].finish_reason == "tool_calls"
            assert json.loads(answer.choices[0].message.tool_calls[0].function.arguments) in valid
        assert json.loads((await client.generate("fox", schema=NOTE, stop=["END"], speculation="off")).text) in VALID


async def test_a_stage_that_violates_the_grammar_fails_the_request(client, openai, model, monkeypatch):
    monkeypatch.setattr(Matcher, "mask", lambda self, path: None)  # The stage masks nothing.
    for speculation in ("off", "streaming"):
        with pytest.raises(ProtocolError, match="breaks the grammar") as failure:
            await client.generate("fox", schema=NOTE, speculation=speculation)
        assert '{"name": "'.startswith(failure.value.text)
        assert "upgrade" not in failure.value.remedy
    with pytest.raises(APIError, match="breaks the grammar"):
        await openai.chat.completions.create(model=model, response_format=FORMAT, **ASKED)


async def test_a_schema_violation_found_in_the_finished_output_fails_the_request(client, tokenizer):
    """The model repeats the empty key, so its object has one property."""
    schema = {"type": "object", "additionalProperties": {"const": 1}, "minProperties": 2, "maxProperties": 2}
    sampling = SamplingParams(logit_bias=((tokenizer.encode('"')[0], 100.0),))
    with pytest.raises(UsageError, match="does not match its schema") as failure:
        await client.generate("fox", schema=schema, sampling=sampling)
    assert failure.value.text == '{"": 1, "": 1}'
