"""The SDK, the gateway and the terminal run their turns alike, and the terminal keeps its session."""

import asyncio
from unittest.mock import AsyncMock, Mock

import httpx
import pytest
from click.testing import CliRunner

from dsd_client import Client
from dsd_client.__main__ import cli
from dsd_client.chat.history import ChatHistory
from dsd_client.chat.request import ChatRequest, prepare_chat
from dsd_client.chat.reservation import Reservation
from dsd_client.chat_store.saved_chats import OpenChat
from dsd_client.chat_store.store import ChatStore
from dsd_client.swarm.capacity import KvCacheTooSmall
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.peers.swarm import Swarm
from dsd_core.errors import OutOfCapacity, PromptTooLong
from tests.client.gateway.conftest import served
from tests.client.gateway.reasoner import reasoner, reasoning_swarm
from tests.conftest import POSITIONS

__all__ = ["reasoner", "reasoning_swarm"]

SHRUNK = 300
LONG_QUESTION = "1" * (SHRUNK - 50)
"""Each digit is a token."""


@pytest.fixture
def sessions(monkeypatch):
    """The context length of each session that is asked for."""
    asked, conversation = [], SwarmClient.conversation

    def record(client, *, positions, **options):
        asked.append(positions)
        return conversation(client, positions=positions, **options)

    monkeypatch.setattr(SwarmClient, "conversation", record)
    return asked


@pytest.fixture
def terminal(reasoning_swarm, tmp_path):
    async def run(script, *more, exit_code=0):
        """Return the statistics of each saved answer."""
        addresses, model = reasoning_swarm
        options = [*(f"--join={each}" for each in addresses), f"--model={model}", f"--data-dir={tmp_path}", "--drafter=none"]
        done = await asyncio.to_thread(CliRunner().invoke, cli, ["chat", *options, "--logit-bias=0:-100", *more], input=script)
        assert done.exit_code == exit_code, done.stderr
        store = ChatStore(tmp_path)
        return [turn.answer.stats for turn in store.read(store.headers()[0].id).turns]

    return run


@pytest.fixture(params=["SDK", "gateway"])
def ask(request, reasoning_swarm, reasoner):
    """Return a function that answers messages, and returns the numbers of prompt tokens and new tokens."""

    async def with_sdk(messages, **options):
        async with Client(*reasoning_swarm, "none") as client:
            stats = (await client.chat(messages, temperature=0, **options)).stats
        return stats.prompt_tokens, stats.new_tokens

    async def with_gateway(messages, **options):
        async with served(reasoner) as gateway, httpx.AsyncClient(base_url=gateway.url, timeout=60) as http:
            response = await http.post("/v1/chat/completions", json={"messages": messages, "temperature": 0, **options})
        usage = response.raise_for_status().json()["usage"]
        return usage["prompt_tokens"], usage["completion_tokens"]

    return with_sdk if request.param == "SDK" else with_gateway


@pytest.fixture
def shrunk_context(monkeypatch):
    """The client believes in a context that the stages no longer have."""
    monkeypatch.setattr(SwarmClient, "context_length", AsyncMock(return_value=POSITIONS))
    monkeypatch.setattr(Swarm, "context_length", AsyncMock(return_value=SHRUNK))


@pytest.mark.faults("sessions")
async def test_a_request_is_retried_once_with_all_the_kv_cache_that_there_is(ask, sessions, shrunk_context):
    prompt_tokens, _ = await ask([{"role": "user", "content": LONG_QUESTION}], max_tokens=200)
    assert sessions == [prompt_tokens + 200, SHRUNK]


@pytest.mark.faults("sessions")
async def test_a_token_limit_beyond_the_models_context_is_lowered(ask, sessions):
    await ask([{"role": "user", "content": "1" * (POSITIONS - 50)}], max_tokens=200)
    assert sessions == [POSITIONS]


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("max_tokens", [None, 200])
async def test_a_prompt_that_fills_the_models_context_is_refused_for_its_own_length(reasoning_swarm, sessions, max_tokens):
    async with Client(*reasoning_swarm, "none") as client:
        with pytest.raises(PromptTooLong, match=rf"length is {POSITIONS} tokens, but the prompt has \d+; shorten it$"):
            await client.chat("1" * POSITIONS, max_tokens=max_tokens)
    assert not sessions


@pytest.mark.faults("sessions")
async def test_preparing_a_kept_history_takes_one_trip_to_a_thread(reasoner, monkeypatch):
    history = ChatHistory(reasoner.target)
    history.prompt("1")
    monkeypatch.setattr(asyncio, "to_thread", to_thread := AsyncMock(wraps=asyncio.to_thread))
    await prepare_chat(reasoner, ChatRequest(history, truncation="reasoning"))
    assert to_thread.await_count == 1


@pytest.mark.faults("commands")
async def test_the_terminal_saves_an_answer_that_is_interrupted_in_its_first_chunk(terminal, monkeypatch):
    monkeypatch.setattr(OpenChat, "extend", Mock(side_effect=KeyboardInterrupt))
    [stats] = await terminal("1\n", "--max-new-tokens=8", "--reasoning=off", exit_code=1)
    assert stats["new_tokens"] > 0


@pytest.mark.faults("commands")
async def test_the_terminal_retries_once_with_all_the_kv_cache_that_there_is(terminal, sessions, shrunk_context):
    [stats] = await terminal(f"{LONG_QUESTION}\n", "--max-new-tokens=200")
    assert (sessions, stats["prompt_tokens"] + stats["new_tokens"]) == ([POSITIONS, SHRUNK], SHRUNK)


@pytest.mark.faults("sessions")
async def test_truncation_of_reasoning_drops_old_reasoning_and_no_turn(ask):
    def chat(reasoning):
        earlier = {"role": "assistant", "content": "22", **reasoning}
        return [{"role": "user", "content": "11"}, earlier, {"role": "user", "content": "33"}]

    full = chat({"reasoning_content": "7" * (POSITIONS - 100)})
    kept, _ = await ask(full, max_tokens=1)
    dropped, _ = await ask(full, max_tokens=POSITIONS // 2, truncation="reasoning")
    bare, _ = await ask(chat({}), max_tokens=1)
    assert dropped == bare < kept


@pytest.mark.faults("commands")
@pytest.mark.parametrize("length", [POSITIONS // 20, POSITIONS // 2], ids=["short", "ten times longer"])
async def test_the_terminals_second_turn_opens_no_session_and_prefills_only_its_message(terminal, sessions, length):
    """Without the prefix cache, only the open session can have the first turn."""
    _, second = await terminal(f"{'1' * length}\n22\n", "--max-new-tokens=4", "--reasoning=off", "--no-keep")
    assert len(sessions) == 1
    assert second["cached_tokens"] > length
    assert second["prompt_tokens"] - second["cached_tokens"] < 50, "the first answer, the second message and their tags"


@pytest.mark.faults("commands")
async def test_the_terminal_opens_another_session_only_for_other_options(terminal, sessions):
    await terminal("1\n/set temperature 2\n2\n/set temperature 2\n3\n/accept late\n4\n", "--max-new-tokens=2")
    assert len(sessions) == 3


@pytest.mark.faults("commands")
async def test_the_terminal_enforces_a_reasoning_budget_in_every_turn(terminal, sessions, tmp_path):
    await terminal("1\n2\n", "--max-new-tokens=24", "--reasoning=3")
    store = ChatStore(tmp_path)
    answers = [turn.answer for turn in store.read(store.headers()[0].id).turns]
    assert [len(answer.content.text) > len(answer.reasoning.text) for answer in answers] == [True, True]
    assert len(sessions) == 2, "a grammar covers one completion"


def test_a_refusal_without_a_limit_halves_the_reservation_down_to_its_least():
    refusal = OutOfCapacity("the node is full")
    half = Reservation(1000, 300).after(refusal, 10, 4096)
    least = half.after(refusal, 10, 4096)
    assert (half.tokens, least.tokens) == (500, 300)
    with pytest.raises(OutOfCapacity):
        least.after(refusal, 10, 4096)


def test_a_refusal_with_a_retry_hint_or_after_output_is_not_retried():
    after_output = KvCacheTooSmall.of_session(1010, 500, 10)
    after_output.token_ids = (1,)
    for refusal in (OutOfCapacity("the node is full", retry_after=1.0), after_output):
        with pytest.raises(OutOfCapacity):
            Reservation(1000, 300).after(refusal, 10, 4096)


def test_a_prompt_that_fills_the_kv_cache_is_too_long():
    with pytest.raises(PromptTooLong) as raised:
        Reservation(1000, 300).after(KvCacheTooSmall.of_session(1500, 500, 500), 500, 4096)
    assert (raised.value.prompt_tokens, raised.value.limit, raised.value.exit_code) == (500, 500, PromptTooLong.exit_code)
