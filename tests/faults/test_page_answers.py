"""A running answer on the page in Chromium: it belongs to the gateway, and any tab may watch it, or none."""

import pytest
import pytest_asyncio

from tests.client.gateway.answer_script import FAILURE, thought
from tests.client.gateway.chat_page import (
    IS_IDLE,
    ask,
    begin,
    browser,
    change_setting,
    completions,
    delete_chat,
    end_script,
    exchange,
    last_messages,
    last_request,
    open_chat,
    page,
    screenshot,
    script_answers,
    second_tab,
    send,
    stop,
    stream,
    until_listed,
)
from tests.client.gateway.conftest import served
from tests.client.gateway.reasoner import reasoner, reasoning_swarm
from tests.conftest import eventually
from tests.faults.test_page import OVERFLOWING
from tests.faults.test_page_machines import until_text
from tests.faults.test_page_reasoning import choose

pytestmark = pytest.mark.faults("web")

__all__ = ["browser", "page", "reasoner", "reasoning_swarm"]


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def served_gateway(reasoner):
    async with served(reasoner) as gateway:
        yield gateway


async def test_answers_go_on_behind_another_chat(page):
    await page.resize(390, 844)
    await begin(page, "first", thought("By ferry"))
    await page.click("#new-chat")
    await begin(page, "second", "two")
    first, second = await completions(page)
    await page.click("#open-history")
    await until_listed(page, "second", "first")
    assert await page.texts("#conversations .running") == ["second", "first"]
    await screenshot(page, "answers-list")
    await first.send(thought(", at dawn."), "one")
    assert await page.texts(".reasoning p, .content p") == ["two"]
    await open_chat(page, "first")
    assert await page.texts(".reasoning p, .content p, #send") == ["By ferry, at dawn.", "one", "Stop"]

    await stop(page)
    await second.send(" more", finish="stop")
    await page.until("!document.querySelector('#conversations .running')")
    await page.click("#open-history")
    await open_chat(page, "second")
    assert await page.texts(".content p") == ["two more"]


@pytest.mark.parametrize("how", ["reload", "closed tab", "locked phone"])
async def test_an_answer_goes_on_while_no_tab_watches(browser, page, how):
    await begin(page, "first", "half")
    [completion], address = await completions(page), await page.evaluate("location.href")
    match how:
        case "reload":
            await page.reload()
            await completion.send(" of")
        case "closed tab":
            await page.call("Page.close")
            await completion.send(" of")
            page = await browser.tab(address, page.context)
        case _:
            await page.call("Page.setWebLifecycleState", state="frozen")
            await completion.send(" of")
            await page.call("Page.setWebLifecycleState", state="active")
            await page.call("Emulation.setFocusEmulationEnabled", enabled=True)
    await until_text(page, ".content p", "half of")
    assert await page.texts("#send") == ["Stop"]
    await completion.send(" it", finish="stop")
    await page.until(IS_IDLE)
    assert await page.texts(".content p, .error, .resume, .stats span") == ["half of it"]


async def test_hidden_tabs_leave_the_browsers_connections_to_the_visible_one(browser, page):
    await begin(page, "first", "half")
    address = await page.evaluate("location.href")
    for _ in range(7):
        last = await browser.tab(address, page.context)
    await stop(last)
    assert await last.texts(".content p, .stats span") == ["half", "Stopped"]
    await page.call("Page.bringToFront")
    await until_text(page, ".stats span", "Stopped")


@pytest.mark.parametrize("how", ["stop", "failure", "length"])
@pytest.mark.parametrize("part", ["reasoning", "content"])
async def test_the_gateway_continues_an_unfinished_answer(page, reasoner, how, part):
    await page.resize(390, 844)
    await begin(page, "ferry?", thought("it leaves"), *(["take the"] if part == "content" else []))
    await (stop(page) if how == "stop" else stream(page, *([FAILURE] if how == "failure" else []), finish="length"))
    await screenshot(page, f"answers-{part}-{how}")
    assert await page.evaluate(OVERFLOWING) == []
    end_script()
    closing = reasoner.target.tokenizer.convert_tokens_to_ids("</think>")
    reasoner.script[:] = [[" at dawn", closing, "take the early one"] if part == "reasoning" else " early one"]
    await page.click(".resume")
    await page.until(IS_IDLE)
    begun = "it leaves" if part == "reasoning" else "it leaves</think>take the"
    assert reasoner.prompts[-1].endswith(f"[user]ferry?[assistant]<think>{begun}")
    await page.reload()
    whole = "it leaves at dawn" if part == "reasoning" else "it leaves"
    assert await page.texts(".reasoning p, .content p, .error, .resume") == [whole, "take the early one"]
    await page.evaluate("document.getElementById('colours').click()")  # The swarm's panel may still move it from under a mouse.
    assert "".join(await page.texts(".reasoning :is(.bonus, .accepted, .recovered)")) == whole


async def test_reasoning_that_goes_on_after_its_budget_is_not_kept_as_the_answer(page, reasoner):
    closing = reasoner.target.tokenizer.convert_tokens_to_ids("</think>")
    reasoner.script[:] = [["it leaves", closing, " at dawn", closing, "the early one"]]
    await change_setting(page, "reasoning-budget", "2")
    await ask(page, "ferry?")
    assert await page.texts(".reasoning p, .content p") == ["it leaves\nat dawn", "the early one"]


async def test_a_failure_to_continue_or_to_try_again_keeps_the_reasoning(page):
    await exchange(page, "first", thought("By ferry"), FAILURE)
    for button in ".resume", ".regenerate":
        await page.click(button)
        await stream(page, FAILURE)
        assert await page.texts(".reasoning p, .error, .resume") == ["By ferry", "the swarm is gone", "Continue"]


async def test_a_fifth_answer_is_refused_and_its_message_stays(page):
    for number in range(4):
        await begin(page, f"chat {number}")
        await page.click("#new-chat")
    await send(page, "fifth")
    assert (len(await completions(page)), await page.evaluate("message.value")) == (4, "fifth")
    assert (await page.texts("#notice"))[0].startswith("The message is not sent: 4 answers are running")
    assert ["429" in complaint for complaint in page.complaints] == [True]
    page.complaints.clear()


async def test_a_double_click_sends_one_message_and_does_not_stop_it(page):
    await script_answers(page)
    await page.click("#message")
    await page.type("first")
    await page.click("#send", times=2)
    await stream(page, "one")
    # However quickly the button has become Stop, a second click within half a second is part of the first.
    await page.evaluate("Object.defineProperty(Event.prototype, 'timeStamp', {get: () => window.clock}); window.clock = 1e9")
    await page.click("#message")
    await page.type("second")
    await page.click("#send")
    await stream(page, "t", end=False)
    await page.evaluate("clock += 400")
    await page.click("#send")
    await stream(page, "wo")
    assert await page.texts(".user, .content p, .stats span") == ["first", "one", "second", "two"]


# -- two tabs ------------------------------------------------------------------------------------------------------------


async def test_two_tabs_share_their_conversations(browser, page):
    await exchange(page, "first", "one")
    other = await second_tab(browser, page)
    await exchange(other, "second", "two")
    await page.until(f"{IS_IDLE} && document.querySelectorAll('.content p').length === 2")
    await other.click("#new-chat")
    await exchange(other, "third", "three")
    await until_listed(page, "third", "first")
    assert await page.texts(".user") == ["first", "second"]


async def test_a_second_tab_watches_an_answer_and_does_not_end_it(browser, page):
    await begin(page, "first")
    other = await second_tab(browser, page)
    assert await other.texts(".status, #send") == ["Waiting for the first token", "Stop"]
    await stream(other, "half", end=False)
    await other.click("#system summary")
    await other.click("#system-prompt")
    for word in "Be", " brief.":
        await other.type(word)
    await send(other, "second")
    await until_text(page, "#system-preview", "Be brief.")
    await stream(other, " of it")
    await page.until(IS_IDLE)
    assert [await each.texts(".user, .content p, .stats span") for each in (page, other)] == [["first", "half of it"]] * 2
    await other.press_enter()
    assert await last_messages(other) == [
        ("system", "Be brief."),
        ("user", "first"),
        ("assistant", "half of it"),
        ("user", "second"),
    ]
    assert other.complaints == []


@pytest.mark.parametrize("has_left", [False, True], ids=["while it watches", "before it comes back"])
async def test_a_chat_that_another_tab_deletes_in_mid_answer_stays_deleted(browser, page, served_gateway, has_left):
    await begin(page, "first", "half of")
    [completion], other = await completions(page), await second_tab(browser, page)
    if has_left:
        await page.call("Page.navigate", url=f"{served_gateway.url}/page/icon.svg")
        await page.until("location.pathname.endsWith('svg')")
    await delete_chat(other, "first")
    await eventually(completion.is_closed.is_set)
    if has_left:
        await page.evaluate("history.back()")
    await until_text(page, "#notice", "This conversation has been deleted, or belongs to somebody else.")
    for each in page, other:
        await each.reload()
        assert await each.texts("#conversations a, .turn") == []
    page.complaints[:] = [each for each in page.complaints if "404" not in each]  # The icon has no icon of its own.


async def test_settings_from_another_tab_reach_the_request(browser, page):
    other = await second_tab(browser, page)
    for field, value in (("temperature", "0.25"), ("max-tokens", "900"), ("seed", "7"), ("reasoning-budget", "300")):
        await change_setting(other, field, value)
    await choose(other, "low")
    await until_text(page, "#reasoning-level", "Low")
    await send(page, "first")
    expected = {"temperature": 0.25, "max_tokens": 900, "seed": 7, "reasoning_budget_tokens": 300, "reasoning_effort": "low"}
    assert (await last_request(page)).items() >= expected.items()
