"""Clients whose drafts come from memory."""

from pathlib import Path
from typing import Any

import pytest

from dsd_client import Client, SamplingParams
from dsd_client.commands.remember import remember
from dsd_client.drafters.recall import MAX_CALLERS, DraftCaches
from dsd_core.errors import UsageError
from tests.client.conftest import Clients
from tests.conftest import InProcessSwarm, TinyModel

PROMPT = "the quick brown fox jumps"
MODES: list[dict[str, Any]] = [
    {"speculation": "streaming"},
    {"speculation": "blocking"},
    {"speculation": "blocking", "lookahead": 8},
]


@pytest.mark.parametrize("params", [SamplingParams(), SamplingParams(temperature=0.8, seed=4)])
async def test_the_text_is_that_of_plain_decoding(clients: Clients, params: SamplingParams) -> None:
    client = await clients(2, "recall")
    plain = await client.generate(PROMPT, max_new_tokens=40, sampling=params, speculation="off")
    for mode in MODES * 2:
        result = await client.generate(PROMPT, max_new_tokens=40, sampling=params, **mode)
        assert result.token_ids == plain.token_ids


async def test_what_a_caller_was_answered_comes_faster_the_second_time_and_to_nobody_else(clients: Clients) -> None:
    client = await clients(2, "recall")

    async def frames(caller: str) -> int:
        result = await client.generate(PROMPT, max_new_tokens=40, speculation="blocking", lookahead=16, caller=caller)
        return result.stats.frames

    first = await frames("alice")
    assert await frames("alice") < first / 2
    assert await frames("bob") == first


async def test_without_memory_of_answers_nothing_is_faster_the_second_time(
    swarms: dict[int, InProcessSwarm], target: TinyModel
) -> None:
    async with Client(swarms[2].addresses, str(target), "recall", memory_of_answers=False) as client:
        results = [await client.generate(PROMPT, max_new_tokens=40, speculation="blocking", lookahead=16) for _ in range(2)]
    assert results[0].stats.frames == results[1].stats.frames


async def test_it_drafts_for_models_that_no_drafter_was_named_for(swarms: dict[int, InProcessSwarm], target: TinyModel) -> None:
    async with Client(swarms[2].addresses, str(target)) as client:
        assert (await client.generate(PROMPT, max_new_tokens=4)).stats.drafter == "recall"


async def test_a_memory_that_is_not_there_is_named(clients: Clients) -> None:
    with pytest.raises(UsageError, match="cannot be read"):
        await clients(2, "recall:/nowhere.memory")


def test_who_asked_longest_ago_is_forgotten_first() -> None:
    memories = DraftCaches()
    first = memories.of("first")
    assert memories.of("first") is first
    for number in range(MAX_CALLERS):
        memories.of(str(number))
    assert memories.of("first") is not first


async def test_a_model_fills_a_memory_for_others_to_begin_with(
    swarms: dict[int, InProcessSwarm], target: TinyModel, tmp_path: Path
) -> None:
    file = tmp_path / "tiny.memory"
    await remember({"join": swarms[2].addresses, "model": str(target)}, file, minutes=0.02)
    async with Client(swarms[2].addresses, str(target), f"recall:{file}") as client:
        result = await client.generate(PROMPT, max_new_tokens=20)
    target.greedy(list(target.tokenizer(PROMPT)["input_ids"]), 20).assert_same(result.token_ids)
    assert result.stats.drafted > 0
