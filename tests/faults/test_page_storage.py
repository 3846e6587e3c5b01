"""The page's storage in Chromium: its capacity, the formats of all releases, and a full or blocked one."""

import json
import random
from pathlib import Path

import pytest

from tests.client.gateway.browser import Browser
from tests.client.gateway.chat_page import browser, exchange, page, screenshot, script_answers, stream
from tests.client.gateway.conftest import client, served_gateway
from tests.client.gateway.page_storage import records, restore, saved_turns, until_saved, version_1_keys
from tests.faults.images.test_page_images import start
from tests.faults.test_page import OVERFLOWING, VERSION_1
from tests.faults.test_page_machines import until_text

pytestmark = pytest.mark.faults("web")

__all__ = ["browser", "client", "page", "served_gateway"]

FORMATS = Path(__file__).parents[1] / "stored_formats"
RELEASED = FORMATS / "71a823b3" / "browser.json"
VERSION_2 = FORMATS / "conversations" / "browser.json"
OLD_CHAT = {"localStorage": {"dsd.conversation.a1": VERSION_1}}
NOT_SAVED = "is not saved: the browser's storage is full or blocked. Delete old conversations."
# Words and origins are random, so that the browser cannot compress them away.
LONG_CHAT = """async (number, tokens) => {
    const {newConversation, newTurn} = await import('./page/conversation.js');
    const {writeRecords} = await import('./page/conversation_records.js');
    const turn = newTurn({prompt: `Case ${number}`});
    for (let token = 0; token < tokens; token++) {
        const text = ` ${Math.random().toString(36).slice(2, 6).padEnd(4, '0')}`;
        turn.reasoning.text += text;
        turn.reasoning.origins.push([['accepted', 'recovered', 'bonus'][Math.floor(3 * Math.random())], text.length]);
    }
    await writeRecords({...newConversation(''), turns: [turn]}, () => true);
}"""
LENGTHS = """async (index) => {
    const store = await import('./page/conversation_store.js');
    const {text, origins} = (await store.loadConversation(store.listConversations()[index].id)).turns[0].reasoning;
    return [text.length, origins.length];
}"""
ABORT_WRITES = """{
    const put = IDBObjectStore.prototype.put;
    IDBObjectStore.prototype.put = function (...given) {
        const request = put.apply(this, given);
        if (this.name === 'headers') this.transaction.abort();
        return request;
    };
}"""


async def open_frozen(page, frozen):
    await restore(page, frozen)
    await page.reload()
    await page.click("#conversations a")
    await page.until("document.querySelector('.turn') && document.querySelector('#ready.yes')")


async def set_quota(page, size):
    await page.call("Storage.overrideQuotaForOrigin", origin=await page.evaluate("origin"), quotaSize=size)


async def test_200_chats_of_30000_tokens_outlast_a_restart_of_the_browser(browser, served_gateway, tmp_path):
    async with Browser(tmp_path) as first:
        page = await first.tab(served_gateway.url)
        for number in range(200):
            await page.evaluate(f"({LONG_CHAT})({number}, 30000)")
        await exchange(page, "One more", "It fits.")
        await page.reload()
        assert len(await records(page, "headers")) == 201
        assert await page.texts("#unsaved") == [""]
    async with Browser(tmp_path) as second:
        page = await second.tab(served_gateway.url)
        assert await page.texts("#conversations a") == ["One more", *(f"Case {number}" for number in reversed(range(200)))]
        for index in range(1, 201):
            assert await page.evaluate(f"({LENGTHS})({index})") == [150_000, 30_000]
        await page.resize(390, 844)
        await page.click("#open-history")
        await screenshot(page, "storage-200")
        await page.click("#conversations a")
        await until_text(page, ".user", "Case 0")


@pytest.mark.parametrize("folder", ["documents", "51a1bf0e", "8752fe44", "71a823b3"])
async def test_a_conversation_of_version_1_migrates_whole_when_it_changes(page, folder):
    frozen = json.loads((FORMATS / folder / "browser.json").read_text("utf-8"))
    await open_frozen(page, frozen)
    [key] = await version_1_keys(page)
    assert await records(page, "headers") == []
    old, shown = json.loads(frozen["localStorage"][key]), await page.texts(".user, .document b, .reasoning p, .content p")
    [first, *_] = await start(page, "More?")
    assert all(text in first for text in frozen["indexedDB"].values())
    await stream(page, "Yes.")
    await until_saved(page, *(turn["content"]["text"] for turn in old["turns"]), "Yes.")
    await page.until(f"localStorage.getItem({key!r}) === null")
    [(_, header)] = await records(page, "headers")
    assert (header["version"], header["system"], header["firstTurn"]) == (2, old["system"], old["firstTurn"])
    assert (await saved_turns(page))[:-1] == old["turns"]
    await page.reload()
    assert await page.texts(".user, .document b, .reasoning p, .content p") == [*shown, "More?", "Yes."]


@pytest.mark.parametrize(
    ("file", "is_unloaded", "thought"),
    [(RELEASED, False, "The last one"), (VERSION_2, False, "The last one"), (VERSION_2, True, "The last one is at six")],
    ids=["0.11.0", "version 2", "version 2 with an unsaved end"],
)
async def test_a_frozen_conversation_opens_with_its_reasoning_and_can_be_continued(page, file, is_unloaded, thought):
    frozen = json.loads(file.read_text("utf-8"))
    await open_frozen(page, frozen if is_unloaded else frozen | {"sessionStorage": {}})
    await script_answers(page)
    await page.click(".resume")
    await page.until("requests.length")
    assert await page.evaluate("requests[0].messages") == [
        {"role": "system", "content": "Be brief."},
        {"role": "user", "content": "[File: ports.txt]\nOban\n[End of file]\nWhich ferry?"},
        {"role": "assistant", "content": "take the early ferry.", "reasoning_content": "it leaves at dawn."},
        {"role": "user", "content": "And back?"},
        {"role": "assistant", "content": "", "reasoning_content": thought},
    ]


async def test_a_migration_that_is_interrupted_within_its_transaction_leaves_the_old_conversation(page):
    await open_frozen(page, OLD_CHAT)
    await page.evaluate(ABORT_WRITES)
    await exchange(page, "more", "Yes.")
    await until_text(page, "#unsaved", f"This conversation {NOT_SAVED}")
    assert (await saved_turns(page), await page.evaluate("localStorage['dsd.conversation.a1']")) == ([], VERSION_1)
    await page.reload()  # The tab has kept the rest, and tries again.
    await until_saved(page, "Hello", "Yes.")
    assert await page.texts(".content p, #unsaved") == ["Hello", "Yes.", ""]


async def test_a_migration_that_is_interrupted_after_its_transaction_shows_the_new_conversation_once(page):
    await open_frozen(page, OLD_CHAT)
    await page.evaluate("void (Storage.prototype.removeItem = () => {})")
    await exchange(page, "more", "Yes.")
    await until_saved(page, "Hello", "Yes.")
    await page.reload()
    assert await version_1_keys(page) == ["dsd.conversation.a1"]
    assert await page.texts("#conversations a, .content p") == ["hi", "Hello", "Yes."]
    await page.evaluate("window.confirm = () => true; document.querySelector('#conversations .delete').click()")
    await until_saved(page)
    assert (await version_1_keys(page), await records(page, "headers")) == ([], [])


async def test_what_a_tab_of_an_older_release_saves_is_shown(browser, page, served_gateway):
    older = await browser.tab(f"{served_gateway.url}/page/icon.svg", page.context)
    await restore(older, OLD_CHAT)
    await older.evaluate("void (indexedDB.open('dsd', 1).onsuccess = ({target}) => (window.held = target.result))")
    await page.call("Page.bringToFront")
    await until_text(page, "#conversations a", "hi")
    await exchange(page, "new", "Saved.")
    await until_saved(page, "Saved.")


async def test_records_that_are_damaged_or_from_a_later_release_are_ignored_and_kept(page):
    headers = [["b", 7], ["c", {"version": 3, "id": "c", "title": "later"}]]
    await open_frozen(page, OLD_CHAT | {"dsd.conversations": {"headers": headers, "turns": [[["c", 0], "?"]]}})
    assert await page.texts("#conversations a") == ["hi"]
    await page.evaluate("location.hash = 'c'")
    await page.until("!document.querySelector('.turn')")
    assert await records(page, "headers") == headers


async def test_a_full_storage_says_so_keeps_older_chats_and_saves_after_a_deletion(browser, served_gateway, tmp_path):
    async with Browser(tmp_path) as own:
        page = await own.tab(served_gateway.url)
        await set_quota(page, 1_000_000)
        await open_frozen(page, OLD_CHAT)
        await page.click("#new-chat")
        await exchange(page, "small", "one")
        await until_saved(page, "one")
        await page.click("#new-chat")
        noise = random.Random(0).randbytes(1_200_000).hex()
        await exchange(page, "large", {"choices": [{"delta": {"content": "two", "reasoning_content": noise}}]})
        await until_text(page, "#unsaved", f"This conversation {NOT_SAVED}")
        await page.resize(390, 844)
        await screenshot(page, "storage-full")
        assert await page.evaluate(OVERFLOWING) == []
        await page.click("#new-chat")
        assert await page.texts("#unsaved") == [f'"large" {NOT_SAVED}']
        await until_saved(page, "one", "")
        assert await page.evaluate("localStorage['dsd.conversation.a1']") == VERSION_1

        await set_quota(page, 100_000_000)
        await page.evaluate("window.confirm = () => true; conversations.lastChild.querySelector('.delete').click()")
        await until_saved(page, "one", "two")
        await until_text(page, "#unsaved", "")


async def test_blocked_site_data_is_reported_and_chats_last_as_long_as_the_page(browser, served_gateway, tmp_path):
    (tmp_path / "Default").mkdir()
    (tmp_path / "Default" / "Preferences").write_text('{"profile": {"default_content_setting_values": {"cookies": 2}}}')
    async with Browser(tmp_path) as own:
        page = await own.tab(served_gateway.url)
        assert "storage is blocked" in (await page.texts("#unsaved"))[0]
        await exchange(page, "first", "one")
        await page.click("#new-chat")
        await exchange(page, "second", "two")
        await page.click("#conversations a")
        await until_text(page, ".content p", "one")
        await page.resize(390, 844)
        await screenshot(page, "storage-blocked")
        assert "storage is blocked" in (await page.texts("#unsaved"))[0]
        assert page.complaints == []


async def test_a_conversation_is_saved_whole_after_the_browser_has_cleared_its_storage(page):
    await exchange(page, "first", "one")
    await exchange(page, "second", "two")
    await until_saved(page, "one", "two")
    await page.call("Storage.clearDataForOrigin", origin=await page.evaluate("origin"), storageTypes="indexeddb")
    await exchange(page, "third", "three")
    await until_saved(page, "one", "two", "three")
