"""Long prompts through the gateway: one prefill for all choices, and events while it runs."""

import pytest

from dsd_client.gateway.engine import generation
from tests.client.gateway.conftest import served
from tests.client.swarm.session.test_long_prompts import PROMPT, caching, slow_down  # noqa: F401  # a fixture
from tests.swarm_client import swarm_client


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize("max_tokens", [1, 8])
async def test_four_choices_prefill_once(caching, target, max_tokens):  # noqa: F811
    passes = [slow_down(node, 0.0) for node in caching.nodes]
    async with (
        swarm_client(caching.addresses, str(target), "none") as client,
        served(client) as gateway,
        gateway.openai() as openai,
    ):
        said = await openai.completions.create(model=gateway.model, prompt=PROMPT, n=4, max_tokens=max_tokens, temperature=0)
    assert [choice.text for choice in said.choices] == [said.choices[0].text] * 4
    assert all(len(PROMPT) < sum(rows) < len(PROMPT) + 4 * max_tokens for rows in passes)


@pytest.mark.faults("sessions")
async def test_a_response_is_created_before_the_prefill_and_reports_progress(caching, target, monkeypatch):  # noqa: F811
    monkeypatch.setattr(generation, "PROGRESS_SECONDS", 0.0)
    async with (
        swarm_client(caching.addresses, str(target), "none") as client,
        served(client) as gateway,
        gateway.openai() as openai,
    ):
        stream = await openai.responses.create(model=gateway.model, input="0123456789" * 8, max_output_tokens=16, stream=True)
        events = [event async for event in stream]
    assert [event.type for event in events[:5]] == ["response.created", *["response.in_progress"] * 4]
    assert [event.dsd["prefilled_tokens"] for event in events[2:5]] == [16, 32, 48]
    assert [event.sequence_number for event in events] == list(range(len(events)))
