"""Every API shows the model the descriptions in a request's schema."""

import pytest

SCHEMA = {"properties": {"n": {"const": 1, "description": "the count of shells"}}, "description": "a tally"}
WRAPPED = {"name": "tally", "description": "for the ledger", "schema": SCHEMA}
MESSAGES = {"messages": [{"role": "user", "content": "hi"}]}
FORMAT = {"type": "json_schema", "json_schema": WRAPPED}


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/chat/completions", {**MESSAGES, "response_format": FORMAT}),
        ("/v1/chat/completions", {**MESSAGES, "response_format": FORMAT | {"schema": SCHEMA}, "guided_json": SCHEMA}),
        ("/v1/responses", {"input": "hi", "text": {"format": {"type": "json_schema", **WRAPPED}}}),
        ("/v1/messages", {**MESSAGES, "max_tokens": 9, "output_config": {"format": {"type": "json_schema", "schema": SCHEMA}}}),
        ("/api/chat", {**MESSAGES, "stream": False, "format": SCHEMA}),
        ("/api/generate", {"prompt": "hi", "stream": False, "format": SCHEMA}),
    ],
)
async def test_the_prompt_has_the_descriptions_within_and_beside_the_schema(scripted, path, body):
    scripted.will_write('{"n": 1}')
    await scripted.post(path, model=scripted.gateway.model, **body)
    assert "the count of shells" in scripted.prompt
    assert "a tally" in scripted.prompt
    assert ("for the ledger" in scripted.prompt) == ("for the ledger" in str(body))
