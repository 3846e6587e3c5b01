"""Reasoning that meets a limit or fills the context, on the page in Chromium at a phone's size."""

import pytest
import pytest_asyncio

from dsd_client.processing.output import answer_reserve
from tests.client.gateway.answer_script import thought
from tests.client.gateway.chat_page import (
    ask,
    begin,
    browser,
    change_setting,
    end_script,
    exchange,
    last_request,
    page,
    screenshot,
    stream,
)
from tests.client.gateway.conftest import served
from tests.client.gateway.reasoner import reasoner, reasoning_swarm
from tests.faults.test_page import OVERFLOWING
from tests.faults.test_page_reasoning import choose

pytestmark = pytest.mark.faults("web")

__all__ = ["browser", "page", "reasoner", "reasoning_swarm"]

LAST_TURN = """import('./page/chats.js').then(async ({watchChat}) => {
    const {value} = await watchChat(location.hash.slice(1), new AbortController().signal).next();
    return value.chat.turns.at(-1);
})"""


@pytest_asyncio.fixture(loop_scope="session")
async def served_gateway(reasoner):
    async with served(reasoner) as gateway:
        yield gateway


async def ask_for(page, reasoner, message):
    """Send a message that the swarm answers after a short thought, and return the turn that the gateway has saved."""
    reasoner.script[:] = [["hm", reasoner.target.tokenizer.convert_tokens_to_ids("</think>"), "yes"]]
    await ask(page, message)
    await page.reload()
    return await page.evaluate(LAST_TURN)


async def test_old_reasoning_leaves_a_full_context_and_the_next_turn_is_cached(page, reasoner):
    await page.resize(390, 844)
    await exchange(page, "which ferry?", thought("7" * (await reasoner.context_length() - 60)), "the early one")
    end_script()
    second = await ask_for(page, reasoner, "and back?")
    assert reasoner.prompts[-1].endswith("[user]which ferry?[assistant]the early one[user]and back?[assistant]<think>")
    assert await page.texts(".content p, .error") == ["the early one", "yes"]
    assert "without the reasoning of 1\xa0earlier turn" in await page.texts(".stats span")

    third = await ask_for(page, reasoner, "sure?")
    assert reasoner.prompts[-1].startswith(f"{reasoner.prompts[-2]}hm</think>yes")
    assert third["stats"]["cached_tokens"] >= second["stats"]["prompt_tokens"]
    await screenshot(page, "context-old-reasoning")
    assert await page.evaluate(OVERFLOWING) == []


async def test_an_answer_that_the_context_cuts_costs_the_earlier_reasoning_before_any_turn(page, reasoner):
    await page.resize(390, 844)
    context = await reasoner.context_length()
    await exchange(page, "first", thought("7" * (context // 3)), "one")
    stats = {"prompt_tokens": context // 2, "new_tokens": context - context // 2}
    await begin(page, "second", "half of", {"choices": [], "dsd": stats})
    await stream(page, finish="length")
    await page.until("document.querySelector('.truncate')")
    assert await page.texts(".truncate") == ["Forget its earlier reasoning and ask again"]
    await screenshot(page, "context-offer")
    await page.click(".truncate")
    await stream(page, "half of", {"choices": [], "dsd": stats}, end=False)
    assert [list(message.values()) for message in (await last_request(page))["messages"]] == [
        ["user", "first"],
        ["assistant", "one"],
        ["user", "second"],
    ]
    await stream(page, finish="length")
    await page.until("document.querySelector('.truncate')")
    assert await page.texts(".truncate") == ["Forget its oldest turn and ask again"]
    await page.reload()
    assert (await page.texts(".reasoning summary"))[0] == "Reasoning (the model no longer sees it)"


async def test_reasoning_that_meets_max_tokens_ends_in_an_answer_and_says_so(page, monkeypatch):
    monkeypatch.setattr(answer_reserve, "MIN_RESERVE", 16)
    await page.resize(390, 844)
    await change_setting(page, "max-tokens", "64")
    await change_setting(page, "temperature", "0")
    await ask(page, "which ferry?")
    await page.reload()
    [note] = await page.texts(".reasoning-closed, .no-answer")
    assert note.startswith("The reasoning was ended early")
    assert await page.texts(".content") != [""]
    await screenshot(page, "context-closed")


async def test_a_change_of_effort_is_named_as_the_cause_of_a_cache_miss(page, reasoner):
    await ask_for(page, reasoner, "7" * (await reasoner.context_length() // 2))
    await page.until("document.querySelector('#ready.yes')")
    await choose(page, "low")
    await ask_for(page, reasoner, "sure?")
    assert "cache miss: the reasoning effort changed" in await page.texts(".stats span")
