"""Fixtures and actions for tests of the web page in Chromium."""

import json
import os
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import pytest_asyncio

from tests.client.gateway.browser import CHROMIUM, Browser

SCREENSHOTS = os.environ.get("DSD_SCREENSHOTS")
"""A directory in which to save screenshots."""
IS_IDLE = "document.getElementById('send').textContent === 'Send'"

SCRIPTED_ANSWERS = """{
    const realFetch = fetch;
    window.requests = [];
    window.fetch = async (path, options) => {
        if (path !== 'v1/chat/completions') return realFetch(path, options);
        requests.push(JSON.parse(options.body));
        const events = new ReadableStream({start: (controller) => (window.answer = controller)});
        options.signal.onabort = answer.error.bind(answer);
        return new Response(events.pipeThrough(new TextEncoderStream()));
    };
}"""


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
        yield opened


async def send(page, message):
    await page.click("#message")
    await page.type(message)
    await page.press_enter()


async def ask(page, message):
    """Send a message, and wait until its answer has ended."""
    await send(page, message)
    await page.until(IS_IDLE)


async def script_answers(page):
    """Make the page's completions wait for `stream`, since the test model writes no Markdown and cannot be paused."""
    await page.evaluate(f"if (!window.requests) {SCRIPTED_ANSWERS}")


async def stream(page, *events, end=True):
    """Send server-sent events to the running scripted completion. A string stands for a chunk of content."""
    chunks = [{"choices": [{"delta": {"content": event}}]} if isinstance(event, str) else event for event in events]
    chunks += [{"choices": [{"delta": {}, "finish_reason": "stop"}]}] * end
    lines = [f"data: {json.dumps(chunk)}\n\n" for chunk in chunks] + ["data: [DONE]\n\n"] * end
    await page.evaluate(f"answer.enqueue({json.dumps(''.join(lines))})")
    await (page.until(IS_IDLE) if end else next_frames(page))


async def next_frames(page):
    await page.evaluate("new Promise(done => requestAnimationFrame(() => requestAnimationFrame(() => setTimeout(done))))")


async def exchange(page, message, *answer):
    """Send a message that gets a scripted answer."""
    await script_answers(page)
    await send(page, message)
    await stream(page, *answer)


async def last_messages(page):
    """Return the last scripted request's messages as (role, content)."""
    return [(message["role"], message["content"]) for message in await page.evaluate("requests.at(-1).messages")]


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
