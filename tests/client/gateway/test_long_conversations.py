"""Multi-turn chats over HTTP: each request resends the history, and the prefix cache avoids prefilling it again."""

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from openai import AsyncOpenAI

from tests.client.gateway.conftest import ServedGateway, served
from tests.conftest import TinyModel, swarm_of
from tests.swarm_client import swarm_client

FIRST = [{"role": "user", "content": "the quick brown fox jumps over the lazy dog"}]


@pytest_asyncio.fixture(loop_scope="session")
async def keeping(target: TinyModel) -> AsyncIterator[ServedGateway]:
    """Before two stages that keep what they read."""
    async with (
        swarm_of(target, 2, keep_seconds=600.0) as swarm,
        swarm_client(swarm.addresses, str(target), "none") as client,
        served(client, max_new_tokens=12, api_key="mia", api_keys=["tom"]) as gateway,
    ):
        yield gateway


async def say(openai: AsyncOpenAI, gateway: ServedGateway, messages: list[dict[str, str]]) -> tuple[str, int, int]:
    """The answer, how many tokens were asked, and how many of them were not read again."""
    said = await openai.chat.completions.create(
        model=gateway.model,
        messages=messages,  # type: ignore[arg-type]
        temperature=0,
    )
    assert said.usage is not None
    assert said.usage.prompt_tokens_details is not None
    cached = said.usage.prompt_tokens_details.cached_tokens
    return said.choices[0].message.content or "", said.usage.prompt_tokens, cached or 0


async def test_a_later_turn_hits_the_prefix_cache_for_the_same_caller_only(keeping: ServedGateway) -> None:
    async with keeping.openai("mia") as mia, keeping.openai("tom") as tom:
        answer, asked, cached = await say(mia, keeping, FIRST)
        assert cached == 0
        talk = [*FIRST, {"role": "assistant", "content": answer}, {"role": "user", "content": "and then?"}]
        second, _, cached = await say(mia, keeping, talk)
        assert cached >= asked - 1
        assert await say(tom, keeping, talk) == (second, _, 0), "what is kept of one caller serves no other"


@pytest.mark.faults("sessions")
async def test_concurrent_continuations_of_one_chat_match_sequential_ones(keeping: ServedGateway) -> None:
    async with keeping.openai("mia") as mia:
        answer, asked, _ = await say(mia, keeping, FIRST)
        before = [*FIRST, {"role": "assistant", "content": answer}]
        talks = [[*before, {"role": "user", "content": said}] for said in ("and then?", "why?")]
        at_once = await asyncio.gather(*(say(mia, keeping, talk) for talk in talks))
        assert [said[0] for said in at_once] == [(await say(mia, keeping, talk))[0] for talk in talks]
        assert max(cached for _, _, cached in at_once) >= asked - 1


@pytest.mark.faults("sessions")
async def test_regenerating_either_branch_of_a_chat_hits_the_prefix_cache(keeping: ServedGateway) -> None:
    """Chat front ends do this when the user regenerates a reply or edits a message."""
    async with keeping.openai("mia") as mia:
        answer, _, _ = await say(mia, keeping, FIRST)
        before = [*FIRST, {"role": "assistant", "content": answer}]
        questions = [[*before, {"role": "user", "content": said}] for said in ("and then?", "why?")]
        answers = [(await say(mia, keeping, question))[0] for question in questions]
        for _ in range(2):
            for question, first in zip(questions, answers, strict=True):
                again, asked, cached = await say(mia, keeping, question)
                assert (again, cached) == (first, asked - 1)
