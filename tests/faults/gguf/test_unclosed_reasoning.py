"""Reasoning is closed at an end token or before the limit, while a draft head and late inputs run ahead, also on a hybrid."""

import pytest

from dsd_client.processing.output import answer_reserve
from dsd_client.processing.output.output_format import OutputFormat
from dsd_client.processing.output.output_structure import OutputStructure
from dsd_engine.chat.reasoning_formats import REASONING_TAGS
from tests.client.gateway.test_reasoning import ending_at
from tests.faults.gguf.test_late_inputs import rig, snapshots
from tests.gguf_swarm.linked_swarm import HEAD, PLAIN, PROMPT, SAMPLED, TEXT

__all__ = ["rig", "snapshots"]

TAGS = REASONING_TAGS["<think>"]
ANSWER_TOKENS, LIMIT = 12, 64


@pytest.mark.parametrize("mode", [PLAIN, HEAD, {}], ids=["plain", "head", "default"])
async def test_the_answer_continues_the_closed_reasoning_and_is_cached(rig, mode):
    uncut = list((await rig.ordinary(**PLAIN, **SAMPLED)).token_ids)
    closing = rig.client.target.encode(TAGS.closes)
    structure = OutputStructure(OutputFormat(TAGS, is_thinking=True), reserves_answer=False)
    first_uses = [place for place in range(8, len(uncut)) if uncut[place] not in uncut[:place]]
    for place in first_uses[:4]:  # An end token may be any row of a frame.
        reasoning, caller = uncut[:place] + closing, f"{mode} {place}"
        options = {"max_new_tokens": len(reasoning) + ANSWER_TOKENS, "structure": structure, "caller": caller}
        with ending_at(rig.client, uncut[place]):
            expected = await rig.ordinary([*PROMPT, *reasoning], max_new_tokens=ANSWER_TOKENS, **PLAIN, **SAMPLED)
            async with rig.client.open_request(PROMPT, **options, **mode, **SAMPLED) as request:
                streamed = [token.id async for chunk in request for token in chunk.tokens]
        assert streamed == [*reasoning, *expected.token_ids]
        assert request.result.stats.reroutes == 0
        assert request.result.stats.late_frames or not mode
        next_turn = await rig.generate([*PROMPT, *streamed, *TEXT[:5]], max_new_tokens=1, caller=caller, **mode)
        assert next_turn.stats.cached_tokens >= len(PROMPT) + len(streamed) - 1


@pytest.mark.parametrize("mode", [PLAIN, HEAD, {}], ids=["plain", "head", "default"])
async def test_reasoning_that_is_closed_before_the_limit_has_the_usual_tokens_and_is_cached(rig, mode, monkeypatch):
    monkeypatch.setattr(answer_reserve, "MIN_RESERVE", 16)
    uncut = list((await rig.ordinary(max_new_tokens=LIMIT, **PLAIN, **SAMPLED)).token_ids)
    closing, caller = rig.client.target.encode(TAGS.closes), f"{mode} at the limit"
    structure = OutputStructure(OutputFormat(TAGS, is_thinking=True))
    options = {"max_new_tokens": LIMIT, "structure": structure, "caller": caller}
    async with rig.client.open_request(PROMPT, **options, **mode, **SAMPLED) as request:
        streamed = [token.id async for chunk in request for token in chunk.tokens]
    place = next(place for place in range(LIMIT) if streamed[place : place + len(closing)] == closing)
    reasoning = uncut[:place] + closing
    expected = await rig.ordinary([*PROMPT, *reasoning], max_new_tokens=LIMIT - len(reasoning), **PLAIN, **SAMPLED)
    assert streamed == [*reasoning, *expected.token_ids]
    stats = request.result.stats
    assert (stats.reasoning_closed, stats.reroutes, stats.prompt_tokens) == (True, 0, len(PROMPT))
    next_turn = await rig.generate([*PROMPT, *streamed, *TEXT[:5]], max_new_tokens=1, caller=caller, **mode)
    assert next_turn.stats.cached_tokens >= len(PROMPT) + len(streamed) - 1
