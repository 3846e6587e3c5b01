"""Fixtures and actions for tests of the web page in Chromium."""

import json
import os
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import pytest
import pytest_asyncio

from tests.client.gateway.answer_script import scripted_answers
from tests.client.gateway.browser import CHROMIUM, LISTS_ARE_LOADED, Browser

SCREENSHOTS = os.environ.get("DSD_SCREENSHOTS")
"""A directory in which to save screenshots."""
IS_DRAWN = "document.getElementById('composer').ariaBusy !== 'true'"
"""The page has the outcome of all that it has asked the gateway for."""
IS_IDLE = f"{IS_DRAWN} && document.getElementById('send').textContent === 'Send'"

NOTE_DELIVERIES = """{
    const parse = JSON.parse;
    JSON.parse = (text) => {
        const value = parse(text);
        window.deliveries = value?.deliveries ?? window.deliveries;
        return value;
    };
}"""

_scripting = ExitStack()
_scripts = []


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def browser(tmp_path_factory):
    if CHROMIUM is None:
        pytest.skip("chromium is not installed")
    async with Browser(tmp_path_factory.mktemp("chromium")) as opened:
        yield opened


@pytest_asyncio.fixture(loop_scope="session")
async def page(browser, served_gateway):
    async with ready_page(browser, served_gateway) as opened:
        yield opened
        assert opened.complaints == []


@asynccontextmanager
async def ready_page(browser, gateway):
    async with browser.page(gateway.page_url) as opened:
        await opened.until("document.querySelector('#ready.yes') && document.querySelector('#peers li')")
        try:
            yield opened
        finally:
            end_script()


async def send(page, message):
    await page.click("#message")
    await page.type(message)
    await page.press_enter()


async def ask(page, message):
    """Send a message, and wait until its answer has ended."""
    await send(page, message)
    await page.until(IS_IDLE)


async def script_answers(page):
    """Make the gateway's answers wait for `stream`, until `end_script` or the end of `ready_page`. Return the script."""
    if not _scripts:
        _scripts.append(_scripting.enter_context(scripted_answers()))
        _scripting.callback(_scripts.clear)
    if not await page.evaluate("'deliveries' in window"):
        await page.call("Page.addScriptToEvaluateOnNewDocument", source=f"window.deliveries = 0; {NOTE_DELIVERIES}")
        await page.evaluate(f"window.deliveries = 0; {NOTE_DELIVERIES}")
    return _scripts[0]


def end_script():
    """Let the swarm answer again."""
    _scripting.close()


async def completions(page):
    """Return the scripted completions that have begun, oldest first."""
    await page.until(IS_DRAWN)
    return _scripts[0].completions


async def last_request(page):
    return await (await completions(page))[-1].request()


async def stream(page, *events, end=True, finish="stop"):
    """Send events to the newest scripted completion, as `Completion.send` takes them, and wait until the page shows them."""
    await (await completions(page))[-1].send(*events, finish=finish if end else None)
    await page.until(IS_IDLE if end else f"deliveries >= {_scripts[0].deliveries}")
    await next_frames(page)


async def begin(page, message, *events):
    """Send a message whose scripted answer goes on after these events."""
    await script_answers(page)
    await send(page, message)
    await stream(page, *events, end=False)


async def stop(page):
    await page.until(f"{IS_DRAWN} && document.getElementById('send').textContent === 'Stop'")
    await page.click("#send")
    await page.until(IS_IDLE)


async def until_listed(page, *titles):
    await page.until(
        f"JSON.stringify([...conversations.children].map(item => item.firstChild.title)) === JSON.stringify({list(titles)})"
    )


async def open_chat(page, title):
    selector = f"#conversations a[title={json.dumps(title)}]"
    await page.until(f"document.querySelector({selector!r})")
    await page.click(selector)
    await page.until(f"document.querySelector({selector!r}).ariaCurrent && {LISTS_ARE_LOADED}")


async def delete_chat(page, title):
    selector = f"#conversations a[title={json.dumps(title)}]"
    await page.until(f"document.querySelector({selector!r})")
    await page.evaluate(f"window.confirm = () => true; document.querySelector({selector + ' ~ .delete'!r}).click()")
    await page.until(f"!document.querySelector({selector!r}) && {LISTS_ARE_LOADED}")


async def second_tab(browser, page):
    """Open the page's address in another window of its browser. Both stay visible."""
    other = await browser.tab(await page.evaluate("location.href"), page.context)
    for each in page, other:
        await each.call("Emulation.setFocusEmulationEnabled", enabled=True)
    await other.until("document.querySelector('#ready.yes')")
    await script_answers(other)
    return other


async def next_frames(page):
    await page.evaluate("new Promise(done => requestAnimationFrame(() => requestAnimationFrame(() => setTimeout(done))))")


async def exchange(page, message, *answer):
    """Send a message that gets a scripted answer."""
    await script_answers(page)
    await send(page, message)
    await stream(page, *answer)


async def last_messages(page):
    """Return the last scripted request's messages as (role, content)."""
    return [(message["role"], message["content"]) for message in (await last_request(page))["messages"]]


async def change_setting(page, field, value):
    await page.click("#open-settings")
    await page.click(f"#{field}")
    await page.type(value)
    await page.click("#settings button")


async def screenshot(page, name):
    if SCREENSHOTS:
        save(Path(SCREENSHOTS) / f"{name}.png", await page.screenshot())


def save(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
