"""The gateway and its page behind real nginx and Caddy: with default settings, and with the examples in deploy/."""

import asyncio
import json
import subprocess
from contextlib import aclosing
from urllib.parse import urljoin

import httpx
import pytest
import pytest_asyncio

from dsd_client.gateway.auth import accounts
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.http import edge
from dsd_client.gateway.http.edge import MAX_CHAT_BODY_BYTES
from dsd_core.network.peer_account import Account
from tests.client.gateway.browser import CHROMIUM, Browser
from tests.client.gateway.chat_page import ask, screenshot
from tests.client.gateway.conftest import client, served, served_gateway
from tests.faults.clients.proxies import DEPLOY, NAME, SECONDS, example_caddy, example_nginx, plain_nginx

pytestmark = pytest.mark.faults("web")

__all__ = ["client", "served_gateway"]

KEY = "a-key"
AUTHORISED = {"Authorization": f"Bearer {KEY}"}
CHAT = {"messages": [{"role": "user", "content": "hello"}], "max_tokens": 4}
IS_READY = "document.querySelector('#ready.yes') && document.querySelector('#peers li')"
NGINX_READ_TIMEOUT_SECONDS = 60
RELEASE = "4ee3588"
each_example = pytest.mark.parametrize("example", [example_nginx, example_caddy])


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def browser(tmp_path_factory):
    if CHROMIUM is None:
        pytest.skip("chromium is not installed")
    # The browser resolves no other name, and the test's certificates are in no trust store.
    switches = (
        f"--host-resolver-rules=MAP {NAME} 127.0.0.1, MAP * ~NOTFOUND",
        "--no-proxy-server",
        "--ignore-certificate-errors",
    )
    async with Browser(tmp_path_factory.mktemp("chromium"), *switches) as opened:
        yield opened


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def keyed_gateway(client):
    async with served(client, api_key=KEY, max_new_tokens=24) as gateway:
        yield gateway


def sub_path(gateway, location="/llm/"):
    return f"location {location} {{ proxy_pass {gateway.url}/; }}"


def extract_released_page(directory):
    archive = subprocess.run(["git", "archive", f"{RELEASE}:dsd_client/gateway/static"], cwd=DEPLOY.parent, capture_output=True)
    if archive.returncode:
        pytest.skip(f"commit {RELEASE} is not in this checkout")
    directory.mkdir()
    subprocess.run(["tar", "--extract", "--directory", directory], input=archive.stdout, check=True)


async def assert_chats_under_the_sub_path(page, proxy):
    await page.until(IS_READY)
    await ask(page, "how many shells does mia have?")
    assert any(field.endswith("\xa0tokens") for field in await page.texts(".stats span"))
    assert await page.evaluate("[...document.images].map(image => image.naturalWidth > 0)") == [True] * 3
    assert await page.evaluate("[...document.styleSheets].map(sheet => sheet.cssRules.length > 0)") == [True] * 7
    loaded = await page.evaluate("performance.getEntriesByType('resource').map(entry => entry.name)")
    linked = await page.evaluate("[location, ...document.querySelectorAll('a, link')].map(each => each.href)")
    assert f"{proxy.origin}/llm/v1/dsd/chats/messages" in loaded
    assert [url for url in loaded + linked if not url.startswith(f"{proxy.origin}/llm/")] == []


# -- nginx with its default settings ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(("location", "path"), [("/llm/", "/llm/"), ("/llm/", "/llm"), ("/llm", "/llm"), ("/llm", "/llm?a#b")])
async def test_the_page_works_under_a_sub_path(browser, served_gateway, tmp_path, location, path):
    async with plain_nginx(tmp_path, sub_path(served_gateway, location)) as proxy, browser.page(proxy.origin + path) as page:
        await page.until(IS_READY)
        if location == "/llm":  # nginx does not redirect, so the page's first requests fail before it adds the slash.
            page.complaints.clear()
        await assert_chats_under_the_sub_path(page, proxy)
        await screenshot(page, "sub-path")
        await page.reload()
        assert await page.texts(".user") == ["how many shells does mia have?"]
        await page.click("#new-chat")
        assert await page.evaluate("location.href") == f"{proxy.origin}/llm/"
        assert page.complaints == []


async def test_the_openapi_schema_and_trailing_slashes_stay_under_the_sub_path(served_gateway, tmp_path):
    async with plain_nginx(tmp_path, sub_path(served_gateway)) as proxy, proxy.client() as http:
        schema = await http.get("openapi.json")
        [server] = schema.json()["servers"]
        assert urljoin(str(schema.url), server["url"]) == str(http.base_url)
        for path in ("v1/models/", "models", "health/"):
            assert (await http.get(path)).status_code == 200


async def test_a_conversation_of_the_released_page_opens_under_the_sub_path(browser, served_gateway, tmp_path):
    extract_released_page(tmp_path / "page")
    released = f"""
        root {tmp_path};
        types {{ text/html html; text/css css; text/javascript js mjs; image/svg+xml svg; }}
        location /page/ {{}}
        location / {{ proxy_pass {served_gateway.url}; }}
    """
    async with (
        plain_nginx(tmp_path, released + sub_path(served_gateway)) as proxy,
        browser.page(f"{proxy.origin}/page/index.html") as old,
    ):
        await old.until(IS_READY)
        await ask(old, "hello")
        turn = await old.texts(".user, .content, .stats span")
        new = await browser.tab(f"{proxy.origin}/llm/", old.context)
        await new.until(IS_READY)
        await new.click("#conversations a")
        await new.until("document.querySelector('.user')")
        relabelled = [f"{text} with prefill" if text.endswith(" tokens/s") else text for text in turn]
        assert await new.texts(".user, .content, .stats span") == relabelled
        assert turn[0] == "hello"


@pytest.mark.parametrize("account", [Account("33", "www-data", is_own=False), None], ids=["known account", "in a sandbox"])
async def test_a_gateway_without_a_key_refuses_a_default_nginx(served_gateway, tmp_path, monkeypatch, account):
    monkeypatch.setattr(accounts, "peer_account", lambda connection: account)  # The tests' nginx runs under their account.
    async with httpx.AsyncClient(base_url=served_gateway.url, headers={"Host": NAME}) as direct:
        assert (await direct.post("v1/chat/completions", json=CHAT)).status_code == 403
    async with plain_nginx(tmp_path, sub_path(served_gateway)) as proxy, proxy.client() as http:
        response = await http.post("v1/chat/completions", json=CHAT)
        assert (response.status_code, response.json()["error"]["message"]) == (403, accounts.BEHIND_PROXY)


# -- the examples ----------------------------------------------------------------------------------------------------------


@each_example
async def test_the_example_proxy_requires_the_api_key(example, keyed_gateway, tmp_path):
    async with example(tmp_path, keyed_gateway) as proxy, proxy.client() as http:
        for headers, status in [({}, 401), ({"x-api-key": "wrong"}, 401), (AUTHORISED, 200), ({"x-api-key": KEY}, 200)]:
            assert (await http.post("v1/chat/completions", json=CHAT, headers=headers)).status_code == status
            assert (await http.get("metrics", headers=headers)).status_code == status


@each_example
async def test_the_example_does_not_expose_a_gateway_without_a_key(example, served_gateway, tmp_path):
    async with example(tmp_path, served_gateway) as proxy, proxy.client() as http:
        response = await http.post("v1/chat/completions", json=CHAT)
        assert response.status_code == 403
        assert "--api-key" in response.json()["error"]["message"]
        # Caddy has no site of this name, and answers by itself with an empty 200.
        response = await http.post("v1/chat/completions", json=CHAT, headers={"Host": "localhost"})
        assert response.status_code == 403 or not response.content


@each_example
async def test_the_example_streams_unbuffered_and_passes_a_disconnect_on(example, keyed_gateway, tmp_path, monkeypatch):
    stream, cancelled = Gateway.stream, asyncio.Event()

    async def stall_after_one_event(*arguments, **options):
        async with aclosing(stream(*arguments, **options)) as events:
            try:
                yield await anext(events)
                await asyncio.Event().wait()
            finally:
                cancelled.set()

    monkeypatch.setattr(Gateway, "stream", stall_after_one_event)
    async with example(tmp_path, keyed_gateway) as proxy, proxy.client(**AUTHORISED) as http:
        async with (
            http.stream("POST", "v1/chat/completions", json={**CHAT, "stream": True}) as response,
            aclosing(response.aiter_lines()) as lines,
        ):
            assert (await anext(lines)).startswith(("data: ", ": "))
            assert not cancelled.is_set()
        await asyncio.wait_for(cancelled.wait(), SECONDS)


@each_example
async def test_the_example_leaves_the_body_limit_to_the_gateway(example, keyed_gateway, tmp_path, monkeypatch):
    image = {"type": "image_url", "image_url": {"url": "data:image/png;base64," + "A" * (25 << 20)}}
    history = [{"role": "user", "content": [image] * 4}, {"role": "assistant", "content": "no"}, *CHAT["messages"]]
    largest = json.dumps({**CHAT, "messages": history})
    monkeypatch.setattr(edge, "MAX_CHAT_BODY_BYTES", len(largest))
    async with example(tmp_path, keyed_gateway) as proxy, proxy.client(**AUTHORISED) as http:
        http.headers["Content-Type"] = "application/json"
        assert (await http.post("v1/chat/completions", content=largest)).status_code == 200
        response = await http.post("v1/chat/completions", content=largest + " ")
        assert response.status_code == 413
        assert str(MAX_CHAT_BODY_BYTES) in response.json()["error"]["message"]


@pytest.mark.waits
async def test_the_examples_wait_for_a_response_that_a_default_nginx_times_out(keyed_gateway, tmp_path_factory, monkeypatch):
    whole = Gateway.whole

    async def slowly(*arguments):
        await asyncio.sleep(NGINX_READ_TIMEOUT_SECONDS + 5)
        return await whole(*arguments)

    async def status_behind(start, target):
        async with start(tmp_path_factory.mktemp("proxy"), target) as proxy, proxy.client(**AUTHORISED) as http:
            return (await http.post("v1/chat/completions", json=CHAT, timeout=2 * NGINX_READ_TIMEOUT_SECONDS)).status_code

    monkeypatch.setattr(Gateway, "whole", slowly)
    proxies = [(example_nginx, keyed_gateway), (example_caddy, keyed_gateway), (plain_nginx, sub_path(keyed_gateway))]
    assert await asyncio.gather(*(status_behind(*proxy) for proxy in proxies)) == [200, 200, 504]


@each_example
async def test_the_page_asks_for_the_key_and_chats_through_the_example(example, browser, keyed_gateway, tmp_path):
    async with example(tmp_path, keyed_gateway) as proxy, browser.page(f"{proxy.origin}/llm") as page:
        await page.until("document.getElementById('settings').open")
        await page.type(KEY)
        await page.click("#settings button")
        await assert_chats_under_the_sub_path(page, proxy)
        await screenshot(page, example.__name__)
        assert [complaint for complaint in page.complaints if "401" not in complaint] == []
