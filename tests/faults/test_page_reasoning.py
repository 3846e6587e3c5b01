"""The page's reasoning control, and the turns without an answer, in Chromium."""

import json
from pathlib import Path

import pytest
import pytest_asyncio

from tests.client.gateway.answer_script import FAILURE
from tests.client.gateway.chat_page import (
    ask,
    browser,
    change_setting,
    exchange,
    last_messages,
    last_request,
    page,
    ready_page,
    screenshot,
    script_answers,
    send,
    stop,
    stream,
)
from tests.client.gateway.conftest import client, served
from tests.client.gateway.reasoner import reasoner, reasoning_swarm
from tests.faults.test_page import OVERFLOWING
from tests.faults.test_page_documents import attach, until_text, written

pytestmark = pytest.mark.faults("web")

__all__ = ["browser", "client", "page", "reasoner", "reasoning_swarm"]

FROZEN = Path(__file__).parents[1] / "stored_formats" / "reasoning" / "browser.json"
THOUGHT = {"choices": [{"delta": {"reasoning_content": "By ferry? Or by train, which is faster."}}]}


@pytest_asyncio.fixture(loop_scope="session")
async def served_gateway(reasoner):
    async with served(reasoner, max_new_tokens=8) as gateway:
        yield gateway


async def choose(page, value):
    await page.evaluate(f"Object.assign(reasoning, {{value: {value!r}}}).dispatchEvent(new Event('change'))")


async def reload_with(page, settings):
    await page.evaluate(f"localStorage.setItem('dsd.settings', {settings!r})")
    await page.reload()
    await page.until("document.querySelector('#ready.yes')")


async def reasoning_fields(page):
    """Send a message, and return the fields of its request that concern reasoning."""
    await exchange(page, "Hi", "Hello")
    request = await last_request(page)
    return {name: value for name, value in request.items() if name not in ("messages", "stream", "truncation", "dsd")}


async def test_the_control_offers_the_templates_efforts_and_they_reach_the_prompt(page, reasoner):
    reasoner.script[:] = [["hm", reasoner.target.tokenizer.convert_tokens_to_ids("</think>"), "yes"], "no"]
    await change_setting(page, "max-tokens", "400")  # A lower limit is all kept for the answer.
    assert await page.texts("#reasoning option") == ["Default (extra high)", "Off", "Low", "Medium", "Extra high"]
    await choose(page, "low")
    await ask(page, "one")
    assert reasoner.prompts[-1] == "Effort: low.[user]one[assistant]<think>"
    await choose(page, "off")
    await page.reload()
    await page.until("document.getElementById('reasoning-level').textContent === 'Off'")
    await ask(page, "two")
    assert reasoner.prompts[-1] == "[user]one[assistant]<think>hm</think>yes[user]two[assistant]<think></think>"


async def test_the_gateways_default_is_shown_and_not_sent(browser, reasoner):
    async with served(reasoner, reasoning=lambda: "off") as gateway, ready_page(browser, gateway) as page:
        await change_setting(page, "reasoning-budget", "300")
        assert await page.texts("#reasoning-level, #reasoning option:checked") == ["Off", "Default (off)"]
        assert await reasoning_fields(page) == {}
        await choose(page, "medium")
        assert await reasoning_fields(page) == {"reasoning_effort": "medium", "reasoning_budget_tokens": 300}


async def test_stored_settings_open_and_an_effort_that_the_model_lacks_becomes_the_nearest(page):
    await reload_with(page, json.loads(FROZEN.read_text())["localStorage"]["dsd.settings"])
    assert await page.texts("#reasoning-level") == ["Extra high"]
    assert await reasoning_fields(page) == {"reasoning_effort": "xhigh", "reasoning_budget_tokens": 2000}
    await reload_with(page, '{"reasoning": "constructor", "reasoning_budget": ["many"]}')
    assert await reasoning_fields(page) == {}


async def test_a_model_that_does_not_reason_has_no_control_and_gets_no_effort(browser, client):
    async with served(client) as gateway, ready_page(browser, gateway) as page:
        await reload_with(page, '{"reasoning": "low", "reasoning_budget": "9"}')
        assert not await page.evaluate("reasoning.checkVisibility()")
        assert await reasoning_fields(page) == {}


@pytest.mark.parametrize(("ending", "explanation"), [("Stop", None), ("length", "Max tokens"), ("stop", "an answer")])
async def test_a_turn_that_ends_within_its_reasoning_is_sent_with_its_file(page, tmp_path, ending, explanation):
    await script_answers(page)
    await attach(page, written(tmp_path / "ports.txt", b"Oban"))
    await until_text(page, "#attachments .hint", "Text")
    await send(page, "Plan a trip.")
    await stream(page, THOUGHT, end=False)
    await (stop(page) if ending == "Stop" else stream(page, finish=ending))
    assert [explanation in text for text in await page.texts(".no-answer")] == ([True] if explanation else [])
    await send(page, "Briefly, please.")
    assert (await last_request(page))["messages"] == [
        {"role": "user", "content": "[File: ports.txt]\nOban\n[End of file]\nPlan a trip."},
        {"role": "assistant", "content": "", **THOUGHT["choices"][0]["delta"]},
        {"role": "user", "content": "Briefly, please."},
    ]


async def test_a_message_stopped_before_its_first_token_is_sent_and_a_failed_one_is_marked(page):
    await exchange(page, "failed", FAILURE)
    await send(page, "stopped")
    await stop(page)
    await exchange(page, "next", "Yes.")
    assert await last_messages(page) == [("user", "stopped"), ("user", "next")]
    assert await page.texts(".user:has(+ .left-out:not([hidden]))") == ["failed"]


async def test_an_empty_answer_without_reasoning_says_so(page):
    await exchange(page, "Hello?", " ")
    assert await page.texts(".no-answer") == ["The model ended its turn without an answer. Try again."]


@pytest.mark.parametrize(("width", "height", "scheme"), [(1366, 850, "light"), (390, 844, "dark"), (320, 568, "light")])
async def test_the_control_can_be_reached_on_every_screen(page, width, height, scheme):
    await page.resize(width, height)
    await page.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
    await exchange(page, "Hello?", FAILURE)
    await send(page, "Plan a trip.")
    await stream(page, THOUGHT, end=False)
    await stream(page, finish="length")
    await screenshot(page, f"reasoning-{width}")
    assert await page.evaluate(OVERFLOWING) == []
    await page.click("#open-settings")
    await screenshot(page, f"reasoning-{width}-settings")
    await page.click("#settings button")
    await page.click("#reasoning")
    assert await page.evaluate("document.activeElement.id") == "reasoning"
