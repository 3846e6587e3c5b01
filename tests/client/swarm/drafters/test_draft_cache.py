"""Clients that draft from a draft cache (`--drafter recall`)."""

from pathlib import Path
from typing import Any

import pytest

from dsd_client import SamplingParams
from dsd_client.cli.commands.remember import remember
from dsd_client.swarm.config import ClientConfig
from dsd_client.swarm.drafters.choice import draft_model_in
from dsd_client.swarm.drafters.draft_cache import MAX_CALLERS, DraftCaches
from dsd_core.errors import UsageError
from dsd_core.speculation.schedules.plan import Measurements
from dsd_core.speculation.tree import TokenTree
from tests.client.conftest import Clients
from tests.conftest import InProcessSwarm, TinyModel
from tests.swarm_client import swarm_client

PROMPT = "the quick brown fox jumps"
MODES: list[dict[str, Any]] = [
    {"speculation": "streaming"},
    {"speculation": "blocking"},
    {"speculation": "blocking", "lookahead": 8},
]


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("params", [SamplingParams(), SamplingParams(temperature=0.8, seed=4)])
async def test_output_equals_plain_decoding(clients: Clients, params: SamplingParams) -> None:
    client = await clients(2, "recall")
    plain = await client.generate(PROMPT, max_new_tokens=40, sampling=params, speculation="off")
    for mode in MODES * 2:
        result = await client.generate(PROMPT, max_new_tokens=40, sampling=params, **mode)
        assert result.token_ids == plain.token_ids


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("params", [SamplingParams(), SamplingParams(temperature=0.8, seed=4)])
async def test_a_draft_model_that_continues_guesses_changes_no_token(
    clients: Clients, params: SamplingParams, monkeypatch: pytest.MonkeyPatch
) -> None:
    guessed, guess = [], TokenTree.guess
    monkeypatch.setattr(TokenTree, "guess", lambda *given: guessed.append(given) or guess(*given))
    monkeypatch.setattr(Measurements, "is_latency_bound", True)
    client = await clients(2)
    plain = await client.generate(PROMPT, max_new_tokens=40, sampling=params, speculation="off")
    for _ in range(2):
        result = await client.generate(PROMPT, max_new_tokens=40, sampling=params, schedule="pipelined trees")
        assert result.token_ids == plain.token_ids
    assert guessed


@pytest.mark.faults("sessions")
async def test_a_repeated_request_needs_fewer_frames_for_the_same_caller_only(clients: Clients) -> None:
    client = await clients(2, "recall")

    async def frames(caller: str) -> int:
        result = await client.generate(PROMPT, max_new_tokens=40, speculation="blocking", lookahead=16, caller=caller)
        return result.stats.frames

    first = await frames("alice")
    assert await frames("alice") < first / 2
    assert await frames("bob") == first


@pytest.mark.faults("sessions")
async def test_a_repeated_request_needs_as_many_frames_without_memory_of_answers(
    swarms: dict[int, InProcessSwarm], target: TinyModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A caller's acceptance rates are kept in any case, and would shape the second request's trees.
    monkeypatch.setattr("dsd_core.speculation.schedules.warm_start.WarmStartCache.give_back", lambda *_: None)
    async with swarm_client(swarms[2].addresses, str(target), "recall", memory_of_answers=False) as client:
        results = [await client.generate(PROMPT, max_new_tokens=40, speculation="blocking", lookahead=16) for _ in range(2)]
    assert results[0].stats.frames == results[1].stats.frames


@pytest.mark.parametrize("keep", [True, False])
async def test_a_local_draft_model_keeps_prefixes_if_the_stages_do(
    swarms: dict[int, InProcessSwarm], target: TinyModel, drafter: TinyModel, keep: bool
) -> None:
    async with swarm_client(swarms[2].addresses, str(target), str(drafter), keep=keep, memory_of_answers=not keep) as client:
        await client.generate(PROMPT, max_new_tokens=8, speculation="blocking", lookahead=2, caller="alice")
        prefix = draft_model_in(client._drafter)._memory.best_prefix("alice", client.target.tokens(PROMPT))
    assert (prefix is not None) == keep


async def test_recall_is_the_default_drafter(swarms: dict[int, InProcessSwarm], target: TinyModel) -> None:
    async with swarm_client(swarms[2].addresses, str(target)) as client:
        assert (await client.generate(PROMPT, max_new_tokens=4)).stats.drafter == "recall"


async def test_a_missing_draft_cache_file_is_refused(clients: Clients) -> None:
    with pytest.raises(UsageError, match="cannot be read"):
        await clients(2, "recall:/nowhere.memory")


def test_the_oldest_callers_draft_cache_is_evicted() -> None:
    memories = DraftCaches()
    first = memories.of("first")
    assert memories.of("first") is first
    for number in range(MAX_CALLERS):
        memories.of(str(number))
    assert memories.of("first") is not first


@pytest.mark.faults("sessions")
async def test_remember_writes_a_draft_cache_that_another_client_can_load(
    swarms: dict[int, InProcessSwarm], target: TinyModel, tmp_path: Path
) -> None:
    file = tmp_path / "tiny.memory"
    await remember(ClientConfig(join=swarms[2].addresses, model=str(target)), file, minutes=0.02)
    async with swarm_client(swarms[2].addresses, str(target), f"recall:{file}") as client:
        result = await client.generate(PROMPT, max_new_tokens=20)
    target.greedy(list(target.tokenizer(PROMPT)["input_ids"]), 20).assert_same(result.token_ids)
    assert result.stats.drafted > 0
