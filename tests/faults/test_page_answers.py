"""A running answer on the page in Chromium: behind another chat, in another tab, and continued after an interruption."""

import pytest
import pytest_asyncio

from tests.client.gateway.chat_page import (
    IS_IDLE,
    browser,
    exchange,
    last_messages,
    page,
    screenshot,
    script_answers,
    send,
    stream,
)
from tests.client.gateway.conftest import served
from tests.client.gateway.page_storage import saved_turns, until_saved
from tests.client.gateway.reasoner import reasoner, reasoning_swarm
from tests.faults.test_page import FAILURE, OVERFLOWING
from tests.faults.test_page_machines import until_text

pytestmark = pytest.mark.faults("web")

__all__ = ["browser", "page", "reasoner", "reasoning_swarm"]

BREAK = "answer.error(new TypeError('network error'))"


@pytest_asyncio.fixture(loop_scope="session")
async def served_gateway(reasoner):
    async with served(reasoner) as gateway:
        yield gateway


def thought(text):
    return {"choices": [{"delta": {"reasoning_content": text}}], "dsd": {"tokens": [{"origin": "bonus", "text": text}]}}


async def begin(page, message, *events):
    await script_answers(page)
    await send(page, message)
    await stream(page, *events, end=False)


async def test_answers_go_on_behind_another_chat(page):
    await page.resize(390, 844)
    await begin(page, "first", thought("By ferry"))
    await page.evaluate("void (window.first = answer)")
    await page.click("#new-chat")
    await begin(page, "second", "two")
    await page.click("#open-history")
    assert await page.texts("#conversations .running") == ["second", "first"]
    await screenshot(page, "answers-list")
    await page.evaluate("void ([window.second, window.answer] = [answer, first])")
    await stream(page, thought(", at dawn."), "one", end=False)
    assert await page.texts(".reasoning p, .content p") == ["two"]
    await page.click("#conversations a")
    await until_text(page, ".user", "first")
    assert await page.texts(".reasoning p, .content p, #send") == ["By ferry, at dawn.", "one", "Stop"]

    await page.evaluate("void (window.answer = second)")
    await stream(page, " more", end=False)
    await page.click("#send")
    await page.evaluate(r"answer.enqueue('data: [DONE]\n\n')")
    await page.until("!document.querySelector('#conversations .running')")
    await until_saved(page, "one", "two more")


@pytest.mark.parametrize("how", ["stop", "reload", "broken connection"])
@pytest.mark.parametrize("part", ["reasoning", "content"])
async def test_the_gateway_continues_an_interrupted_answer(page, reasoner, how, part):
    await page.resize(390, 844)
    await begin(page, "ferry?", thought("it leaves"), *(["take the"] if part == "content" else []))
    await {"stop": lambda: page.click("#send"), "reload": page.reload, "broken connection": lambda: page.evaluate(BREAK)}[how]()
    await page.until("document.querySelector('.resume')")
    await screenshot(page, f"answers-{part}-{how}")
    assert await page.evaluate(OVERFLOWING) == []
    await page.reload()  # which ends the scripted answers
    closing = reasoner.target.tokenizer.convert_tokens_to_ids("</think>")
    reasoner.script[:] = [[" at dawn", closing, "take the early one"] if part == "reasoning" else " early one"]
    await page.click(".resume")
    await page.until(IS_IDLE)
    begun = "it leaves" if part == "reasoning" else "it leaves</think>take the"
    assert reasoner.prompts[-1].endswith(f"[user]ferry?[assistant]<think>{begun}")
    await until_saved(page, "take the early one")
    [turn] = await saved_turns(page)
    whole = "it leaves at dawn" if part == "reasoning" else "it leaves"
    assert await page.texts(".reasoning p, .content p, .error, .resume") == [whole, "take the early one"]
    assert sum(length for _, length in turn["reasoning"]["origins"]) == len(whole)


async def test_a_running_answer_is_saved_without_an_unload(page):
    await begin(page, "first", "half of")
    await until_saved(page, "half of")
    assert [turn["finish"] for turn in await saved_turns(page)] == ["interrupted"]


async def test_a_failure_to_continue_or_to_try_again_keeps_the_reasoning(page):
    await begin(page, "first", thought("By ferry"))
    await page.evaluate(BREAK)
    for button in ".resume", ".regenerate":
        await page.until(IS_IDLE)
        await page.click(button)
        await stream(page, FAILURE)
        assert await page.texts(".reasoning p, .error, .resume") == ["By ferry", "the swarm is gone", "Continue"]


@pytest.mark.parametrize(("how", "shown"), [("stop", ["one"]), ("reload", ["By train", "Continue"])])
async def test_a_regenerated_answer_returns_after_a_stop_but_not_in_place_of_interrupted_reasoning(page, how, shown):
    await exchange(page, "first", "one")
    await page.click(".regenerate")
    await stream(page, thought("By train"), end=False)
    await (page.click("#send") if how == "stop" else page.reload())
    assert await page.texts(".reasoning p, .content p, .resume") == shown


async def test_deleting_a_conversation_ends_its_answer(page):
    await begin(page, "first", "half of")
    await page.click("#new-chat")
    await page.evaluate("window.confirm = () => true; document.querySelector('#conversations .delete').click()")
    assert await page.evaluate("answer.desiredSize") is None  # The request is aborted.
    await page.until("!document.querySelector('#conversations a')")
    await page.reload()
    assert (await page.texts("#conversations a"), await saved_turns(page)) == ([], [])


async def test_a_fifth_answer_is_refused_and_its_message_stays(page):
    for number in range(4):
        await begin(page, f"chat {number}")
        await page.click("#new-chat")
    await send(page, "fifth")
    assert (await page.texts("#notice"))[0].startswith("4 answers are running")
    assert await page.evaluate("[requests.length, message.value]") == [4, "fifth"]


async def test_another_tab_follows_a_running_answer_and_may_take_over(browser, page):
    await begin(page, "first", "half")
    await until_saved(page, "half")
    other = await browser.tab(await page.evaluate("location.href"), page.context)
    await page.evaluate(r"""answer.enqueue('data: {"choices": [{"delta": {"content": " of"}}]}\n\n')""")
    await until_text(other, ".status", "Running in another tab")
    assert await other.texts(".content p") == ["half of"]
    await exchange(other, "second", "two")
    assert await last_messages(other) == [("user", "first"), ("assistant", "half of"), ("user", "second")]
    await page.until(f"{IS_IDLE} && document.querySelectorAll('.content p').length === 2")
    await until_saved(page, "half of", "two")
    assert other.complaints == []
