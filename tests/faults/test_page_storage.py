"""Where the page's chats are, in Chromium: for two people, after restarts, and after an import from the browser."""

import asyncio
import json
import subprocess
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from dsd_client.chat_store import store as store_module
from dsd_client.chat_store.records import Answer, Chat, ChatHeader, Output, Turn
from dsd_client.chat_store.store import ChatStore
from dsd_client.gateway.chats import people
from dsd_core.network.access.owner_key import owner_key, owners_link
from testbed.processes import KILL, spawn_async
from tests.client.gateway import halting_gateway
from tests.client.gateway.answer_script import thought
from tests.client.gateway.browser import SECONDS, Browser
from tests.client.gateway.chat_page import (
    ask,
    begin,
    browser,
    delete_chat,
    end_script,
    exchange,
    last_messages,
    last_request,
    open_chat,
    page,
    ready_page,
    screenshot,
    script_answers,
    send,
    stream,
    until_listed,
)
from tests.client.gateway.conftest import OWNER_KEY, client, served, served_gateway
from tests.client.gateway.page_storage import open_stored, restore, stored_keys
from tests.conftest import eventually
from tests.end_to_end.conftest import commands
from tests.faults.images.test_page_images import start
from tests.faults.test_page import OVERFLOWING, VERSION_1
from tests.faults.test_page_machines import until_text

pytestmark = pytest.mark.faults("web")

__all__ = ["browser", "client", "commands", "page", "served_gateway"]

FORMATS = Path(__file__).parents[1] / "stored_formats"
RELEASED = FORMATS / "71a823b3" / "browser.json"
VERSION_2 = FORMATS / "conversations" / "browser.json"
OLD_CHAT = {"localStorage": {"dsd.conversation.a1": VERSION_1}}
FULL = "your chats have reached their limit"


@pytest.fixture(autouse=True)
def settled_cookies(monkeypatch):
    monkeypatch.setattr(people, "SETTLE_SECONDS", 0)
    yield
    end_script()


def conversations_in(frozen):
    stores = frozen.get("dsd.conversations", {"headers": []})
    found = [json.loads(text) for key, text in frozen.get("localStorage", {}).items() if key.startswith("dsd.conversation.")]
    return found + [
        header | {"turns": [turn for key, turn in stores["turns"] if key[0] == name]} for name, header in stores["headers"]
    ]


# -- people and restarts -------------------------------------------------------------------------------------------------


async def test_two_people_see_only_their_own_chats_and_the_owners_key_brings_them_along(browser, client, tmp_path):
    turn = Turn("t", None, "from the terminal", answer=Answer(Output("🐚 one"), finish="stop"))
    ChatStore(tmp_path).add(Chat(ChatHeader("c", turn.prompt, 1, "t"), (turn,)))
    async with (
        served(client, data_dir=tmp_path) as gateway,
        ready_page(browser, gateway) as ada,
        ready_page(browser, gateway) as bo,
    ):
        await exchange(bo, "okapi", "one")
        await exchange(ada, "quagga", "two")
        assert await bo.evaluate("[document.cookie, localStorage.length, sessionStorage.length]") == ["", 0, 0]
        await ada.evaluate(f"location.hash = {await bo.evaluate('location.hash')!r}")
        await until_text(ada, "#notice", "This conversation has been deleted, or belongs to somebody else.")
        await until_listed(ada, "quagga")

        await begin(ada, "running", "half")
        await ada.evaluate(f"location.hash = 'owner={OWNER_KEY}'")
        await until_listed(ada, "running", "quagga", "from the terminal")
        await open_chat(ada, "running")
        await stream(ada, " of it")
        assert await ada.texts(".content p") == ["half of it"]
        await open_chat(ada, "from the terminal")
        await ada.click("#colours")
        await exchange(ada, "more", "three")
        assert await ada.texts(".content") == ["🐚 one", "three"]
        await bo.reload()
        assert await bo.texts("#conversations a") == ["okapi"]
    assert [header.title for header in ChatStore(tmp_path).headers()] == ["from the terminal", "running", "quagga"]
    assert b"okapi" not in b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())


async def test_a_replaced_owners_key_is_named_and_the_new_link_shows_all_chats_again(browser, client):
    keys = [OWNER_KEY]
    async with served(client, owner_key=lambda: keys[-1]) as gateway, ready_page(browser, gateway) as page:
        await page.evaluate(f"location.hash = 'owner={OWNER_KEY}'")
        await exchange(page, "before", "one")
        keys.append("ab" * 16)
        await page.until("document.getElementById('chats-place').textContent.includes('has been replaced')")
        await until_listed(page)
        await page.click("#new-chat")
        await exchange(page, "meanwhile", "two")
        await page.evaluate(f"location.hash = 'owner={keys[-1]}'")
        await until_listed(page, "meanwhile", "before")
        await until_text(page, "#chats-place", "Saved on the gateway's machine, and shared with dsd chat.")


async def test_a_chat_follows_its_owner_from_the_terminal_to_the_page_and_back(browser, commands, two_stages, target, tmp_path):
    options = [f"--join={address}" for address in two_stages.addresses]
    options += [f"--model={target}", "--drafter=none", "--max-new-tokens=6", "--logit-bias=0:-100", f"--data-dir={tmp_path}"]

    async def say_in_terminal(line, *more):
        process = commands.start("dsd-client", "chat", *options, *more, stdin=subprocess.PIPE)
        _, errors = await asyncio.to_thread(process.communicate, f"{line}\n", 2 * SECONDS)
        assert process.returncode == 0, errors

    gateway = commands.start("dsd-client", "serve", *options, "--json", "--port", "0")
    await say_in_terminal("one")
    url = json.loads(await asyncio.to_thread(gateway.stdout.readline))["url"]
    async with browser.page(owners_link(url, owner_key(tmp_path))) as page:
        await page.until("document.querySelector('#ready.yes')")
        await open_chat(page, "one")
        await ask(page, "two")
        await say_in_terminal("three", "--resume")
        await until_text(page, ".turn:nth-child(3) .user", "three")
        await page.reload()
        assert await page.texts("#conversations a, .user, .error") == ["one", "one", "two", "three"]
        assert len([text for text in await page.texts(".content") if text]) == 3


async def test_chats_outlast_the_browsers_process_and_the_gateways_port(browser, client, tmp_path):
    async with served(client, data_dir=tmp_path / "data") as first:
        async with Browser(tmp_path / "profile") as own:
            page = await own.tab(first.url)
            await begin(page, "Plan my trip.", thought("By ferry"), "Go to")
            [completion] = (await script_answers(page)).completions
        await completion.send(" Oban.", finish="stop")
        async with served(client, data_dir=tmp_path / "data") as second, Browser(tmp_path / "profile") as own:
            page = await own.tab(second.url)
            await open_chat(page, "Plan my trip.")
            assert await page.texts(".reasoning p, .content p") == ["By ferry", "Go to Oban."]


@asynccontextmanager
async def gateway_process(data_dir, port):
    """Yield the port of a gateway whose answers stop in the middle, and kill it at the end of the block."""
    command = sys.executable, "-m", halting_gateway.__name__, str(data_dir), str(port)
    async with spawn_async(*command, stop=KILL, stdout=asyncio.subprocess.PIPE, cwd=FORMATS.parents[1]) as process:
        yield int(await asyncio.wait_for(process.stdout.readline(), SECONDS))


async def test_what_has_arrived_survives_a_killed_gateway_and_can_be_continued(browser, tmp_path):
    async with AsyncExitStack() as cleanup:
        async with gateway_process(tmp_path, 0) as port:
            page = await cleanup.enter_async_context(
                browser.page(f"http://127.0.0.1:{port}/#owner={halting_gateway.OWNER_KEY}")
            )
            # Without a swarm, the page disables Send.
            await page.evaluate("import('./page/chats.js').then((chats) => chats.sendMessage({prompt: 'first', options: {}}))")
            await open_chat(page, "first")
            await until_text(page, ".content p", "half of")
            store = ChatStore(tmp_path)
            await eventually(lambda: store.read(store.headers()[0].id).path[-1].answer.content.text == "half of")
        await page.until("document.querySelector('.stall')?.textContent.includes('the gateway does not respond')")
        async with gateway_process(tmp_path, port):
            await until_text(page, ".stats span", "Interrupted")
            await page.click(".resume")
            await until_text(page, ".content p", "half of it")


async def test_blocked_cookies_are_reported_and_the_message_stays(browser, served_gateway, tmp_path):
    (tmp_path / "Default").mkdir()
    (tmp_path / "Default" / "Preferences").write_text('{"profile": {"default_content_setting_values": {"cookies": 2}}}')
    async with Browser(tmp_path) as own:
        page = await own.tab(served_gateway.url)
        assert "allow cookies for this site" in (await page.texts("#unsaved"))[0]
        await send(page, "first")
        await page.until("notice.textContent.includes('allow cookies') && message.value === 'first'")
        await page.evaluate(f"location.hash = 'owner={OWNER_KEY}'")  # The owner needs no cookie.
        await until_text(page, "#unsaved", "")
        await exchange(page, "", "one")
        await delete_chat(page, "first")


async def test_a_full_quota_says_so_keeps_older_chats_and_saves_after_a_deletion(page, monkeypatch):
    await exchange(page, "old", "o" * 90_000)
    await page.click("#new-chat")
    monkeypatch.setattr(store_module, "MAX_PERSON_BYTES", 140_000)
    await exchange(page, "large", thought("a" * 90_000), "two")
    await page.until(f"unsaved.textContent.startsWith('The answer in \"large\" is not saved yet: {FULL}')")
    await page.reload()
    assert await page.texts(".content p") == ["two"]
    await send(page, "more")
    await page.until(f"notice.textContent.includes('{FULL}') && message.value === 'more'")
    await page.resize(390, 844)
    await screenshot(page, "storage-full")
    assert await page.evaluate(OVERFLOWING) == []
    await delete_chat(page, "old")
    await until_text(page, "#unsaved", "")
    await exchange(page, "", "three")
    assert await page.texts(".content p") == ["two", "three"]
    assert ["400" in complaint for complaint in page.complaints] == [True]
    page.complaints.clear()


# -- the conversations of earlier releases -------------------------------------------------------------------------------


@pytest.mark.parametrize("folder", ["documents", "51a1bf0e", "8752fe44", "71a823b3", "a438dea2"])
async def test_a_browsers_conversations_are_imported_whole_and_then_leave_it(browser, client, tmp_path, folder):
    frozen = json.loads((FORMATS / folder / "browser.json").read_text("utf-8"))
    store, conversations = ChatStore(tmp_path), conversations_in(frozen)
    async with served(client, data_dir=tmp_path) as gateway, ready_page(browser, gateway) as page:
        await page.evaluate(f"location.hash = 'owner={OWNER_KEY}'")
        await open_stored(page, frozen, conversations[0]["id"])
        assert (await stored_keys(page), len(store.headers())) == ([], len(conversations))
        for old in conversations:
            chat = store.read(old["id"])
            assert (chat.header.system, chat.header.updated) == (old["system"], old["updated"])
            for turn, old_turn in zip(chat.path, old["turns"], strict=True):
                answer = turn.answer
                assert (turn.prompt, answer.finish, answer.stats) == (old_turn["prompt"], old_turn["finish"], old_turn["stats"])
                for output, name in (answer.content, "content"), (answer.reasoning, "reasoning"):
                    assert {"text": output.text, "origins": list(map(list, output.origins))} == old_turn[name]
                files = [(each.name, store.attachment(old["id"], each.key).decode()) for each in turn.attachments]
                assert files == [(each["name"], frozen["indexedDB"][each["key"]]) for each in old_turn.get("documents", ())]
        assert await page.texts(".user") == [turn["prompt"] for turn in conversations[0]["turns"] if turn["prompt"]]
        assert (await start(page, "More?"))[-1] == "More?"
        assert page.complaints == []


@pytest.mark.parametrize(
    ("file", "is_unloaded", "reasoning"),
    [(RELEASED, False, "The last one"), (VERSION_2, False, "The last one"), (VERSION_2, True, "The last one is at six")],
    ids=["0.11.0", "version 2", "version 2 with an unsaved end"],
)
async def test_a_frozen_conversation_opens_with_its_reasoning_and_can_be_continued(page, file, is_unloaded, reasoning):
    frozen = json.loads(file.read_text("utf-8"))
    await open_stored(page, frozen if is_unloaded else frozen | {"sessionStorage": {}}, conversations_in(frozen)[0]["id"])
    await script_answers(page)
    await page.click(".resume")
    assert (await last_request(page))["messages"] == [
        {"role": "system", "content": "Be brief."},
        {"role": "user", "content": "[File: ports.txt]\nOban\n[End of file]\nWhich ferry?"},
        {"role": "assistant", "content": "take the early ferry.", "reasoning_content": "it leaves at dawn."},
        {"role": "user", "content": "And back?"},
        {"role": "assistant", "content": "", "reasoning_content": reasoning},
    ]
    assert await stored_keys(page) == []


async def test_a_conversation_beyond_the_bounds_of_an_upload_keeps_all_text_and_the_latest_colours(browser, client, tmp_path):
    tokens, count = 100_000, 8
    frozen = json.loads((FORMATS / "a438dea2" / "browser.json").read_text("utf-8"))
    (chat, header), (_, turn) = (frozen["dsd.conversations"][name][0] for name in ("headers", "turns"))
    turn["content"] = {"text": "x" * tokens, "origins": [["", 1]] * tokens}
    stores = {"headers": [[chat, header | {"turnCount": count}]], "turns": [[[chat, index], turn] for index in range(count)]}
    async with served(client, data_dir=tmp_path) as gateway, ready_page(browser, gateway) as page:
        await page.evaluate(f"location.hash = 'owner={OWNER_KEY}'")
        await restore(page, {"dsd.conversations": stores})
        await page.reload()
        assert (await stored_keys(page), page.complaints) == ([], [])
    outputs = [each.answer.content for each in ChatStore(tmp_path).read(chat).path]
    assert [output.text for output in outputs] == ["x" * tokens] * count
    assert [sum(length for _, length in output.origins) for output in outputs] == [0] * 3 + [tokens] * 5


async def test_a_conversation_that_the_gateway_cannot_store_stays_in_the_browser_until_it_can(page, monkeypatch):
    frozen = json.loads(VERSION_2.read_text("utf-8"))
    await restore(page, frozen)
    before = await stored_keys(page)
    with monkeypatch.context() as full:
        full.setattr(store_module, "MAX_PERSON_BYTES", 100)
        await page.reload()
        assert (await page.texts("#unsaved"))[0].startswith(
            f"An earlier conversation is kept in this browser, and cannot be shown yet: {FULL}"
        )
        assert (len(before), await stored_keys(page)) == (5, before)
    page.complaints.clear()
    await page.reload()
    assert (await page.texts("#conversations a, #unsaved"), await stored_keys(page)) == (["Which ferry?", ""], [])


async def test_the_old_copy_stays_while_a_crash_could_lose_the_cookie_and_returns_no_deleted_chat(page, monkeypatch):
    monkeypatch.setattr(people, "SETTLE_SECONDS", 3600)
    await open_stored(page, OLD_CHAT, "a1")
    await page.call("Network.clearBrowserCookies")
    page.complaints.clear()
    await page.reload()
    await exchange(page, "more", "Yes.")
    await page.reload()
    assert (await page.texts("#conversations a, .content p"), await stored_keys(page)) == (
        ["hi", "Hello", "Yes."],
        ["dsd.conversation.a1"],
    )
    assert await last_messages(page) == [("system", "Be brief."), ("user", "hi"), ("assistant", "Hello"), ("user", "more")]
    await delete_chat(page, "hi")
    monkeypatch.setattr(people, "SETTLE_SECONDS", 0)
    await page.reload()
    assert (await page.texts("#conversations a"), await stored_keys(page)) == ([], [])
    page.complaints[:] = [each for each in page.complaints if "400" not in each]  # of a poll that had no cookie


async def test_records_that_are_damaged_or_of_an_unknown_version_are_ignored_and_kept(page):
    headers = [["b", 7], ["c", {"version": 3, "id": "c", "title": "later"}]]
    await open_stored(page, OLD_CHAT | {"dsd.conversations": {"headers": headers, "turns": [[["c", 0], "?"]]}}, "c")
    assert await page.texts("#conversations a, #unsaved") == ["hi", ""]
    assert await stored_keys(page) == ["b", "c", ["c", 0]]
