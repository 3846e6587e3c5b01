"""Text files and PDFs on the web page in Chromium. The gateway reads them, and the answers are scripted."""

import asyncio
import json
from pathlib import Path

import pytest

from tests.client.documents.test_pdfs import GOOD, PARTLY_SCANNED, SCAN_WARNING, SCANNED
from tests.client.gateway.chat_page import (
    browser,
    completions,
    exchange,
    last_messages,
    next_frames,
    open_chat,
    page,
    script_answers,
    send,
    stream,
    until_listed,
)
from tests.client.gateway.conftest import client, served_gateway
from tests.client.gateway.page_storage import open_stored
from tests.client.gateway.test_documents import SCAN_CAUSE, SHOWN
from tests.faults.images.test_page_images import attach, drop, start
from tests.faults.test_page_machines import assert_fits, until_text

pytestmark = pytest.mark.faults("web")

__all__ = ["browser", "client", "page", "served_gateway"]

FROZEN = Path(__file__).parents[1] / "stored_formats" / "documents" / "browser.json"
RELEASED = Path(__file__).parents[1] / "stored_formats" / "51a1bf0e" / "browser.json"
WITH_WARNINGS = Path(__file__).parents[1] / "stored_formats" / "8752fe44" / "browser.json"
TOO_LONG = {"error": {"message": "too long", "code": "context_length_exceeded"}}


def written(path, content):
    path.write_bytes(content)
    return path


async def test_attached_and_dropped_files_are_sent_as_text_and_survive_a_reload(page, tmp_path):
    name, markup = f"<img src=x onerror=alert(1)> {'long ' * 12}.txt", "<b>é</b> $x$"
    await attach(page, written(tmp_path / "a.pdf", GOOD), written(tmp_path / "wrong.txt", b"Wrong."))
    await page.click("#attachments .remove")
    await drop(page, written(tmp_path / name, markup.encode("utf-16")))
    await page.until("[...document.querySelectorAll('#attachments .hint')].map(one => one.textContent) == 'PDF, 3 pages,Text'")
    await assert_fits(page, "documents-attached")

    [content] = await start(page, "What differs?")
    assert content == f"{SHOWN}\n[File: {name}]\n{markup}\n[End of file]\nWhat differs?"
    await stream(page, "The first one is about a café.")
    await page.reload()
    await page.until("document.querySelector('#ready.yes')")
    assert await page.texts("#turns :is(.document b, .user, img, .formula)") == ["a.pdf", name, "What differs?"]
    await assert_fits(page, "documents-sent")
    assert await start(page, "Why?") == [content, "Why?"]
    await stream(page, "It says so.")


@pytest.fixture
def may_finish(served_gateway, monkeypatch):
    """The event for which the reading of files waits."""
    extract, event = served_gateway.gateway.documents.extract_inline, asyncio.Event()

    async def held(*arguments):
        await event.wait()
        return await extract(*arguments)

    monkeypatch.setattr(served_gateway.gateway.documents, "extract_inline", held)
    return event


async def test_a_message_waits_for_its_files_and_is_not_sent_without_one(page, may_finish, tmp_path):
    await script_answers(page)
    await attach(page, written(tmp_path / "a.pdf", SCANNED), written(tmp_path / "b.txt", bytes(21 << 20)))
    await send(page, "Sum it up.")
    assert await page.texts("#attachments .hint") == ["Reading…"] * 2
    may_finish.set()
    await page.until("document.getElementById('notice').textContent.includes('b.txt: it is larger than 20 MiB')")
    assert SCAN_CAUSE[1:] in (await page.texts("#notice"))[0]
    await assert_fits(page, "documents-refused")
    assert (await completions(page), await page.evaluate("[message.value, attachments.children.length]")) == (
        [],
        ["Sum it up.", 0],
    )
    assert ["400" in complaint for complaint in page.complaints] == [True]
    page.complaints.clear()

    may_finish.clear()
    await attach(page, written(tmp_path / "a.pdf", GOOD))
    await send(page, "")
    await next_frames(page)
    may_finish.set()
    assert await last_messages(page) == [("user", f"{SHOWN}\nSum it up.")]


async def test_a_conversation_that_0_9_0_stored_opens_with_its_documents(page):
    frozen = json.loads(RELEASED.read_text("utf-8"))
    [conversation] = (key.removeprefix("dsd.conversation.") for key in frozen["localStorage"])
    await open_stored(page, frozen, conversation)
    await until_text(page, ".assistant .content", "Hello")
    assert await page.texts(".document :is(b, .hint)") == ["my notes.txt", "Text", "a.pdf", "PDF, 1 page"]
    files = "[File: my notes.txt]\nSea.\n[End of file]\n[File: a.pdf]\n[Page 1]\nSand.\n[End of file]"
    assert await start(page, "Sure?") == [f"{files}\nWhy?", "Sure?"]


async def test_a_stored_conversation_keeps_its_warnings_and_its_speed_of_decoding(page):
    frozen = json.loads(WITH_WARNINGS.read_text("utf-8"))
    await open_stored(page, frozen, "a1")
    await until_text(page, ".turn .unread", "a.pdf: Not read on page 2: scanned text or full-page pictures.")
    assert "50.0 tokens/s" in await page.texts(".stats span")


@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_conversation_stored_with_documents_opens_and_a_lost_one_becomes_a_note(page, is_lost):
    await open_stored(page, json.loads(FROZEN.read_text("utf-8")) | ({"indexedDB": {}} if is_lost else {}), "a1")
    await until_listed(page, "a.pdf")
    await until_text(page, ".document .hint", "No longer stored" if is_lost else "PDF, 1 page")
    text = (
        "[This message had a file, which is no longer shown.]" if is_lost else "[File: a.pdf]\n[Page 1]\nSand.\n[End of file]"
    )
    assert await start(page, "Why?") == [f"{text}\n", "Why?"]


@pytest.mark.parametrize("chat", ["new", "saved"])
async def test_a_message_that_waits_for_its_file_goes_where_enter_was_pressed(page, may_finish, tmp_path, chat):
    await exchange(page, "other", "one")
    await page.click("#new-chat")
    if chat == "saved":
        await exchange(page, "mine", "two")
    await attach(page, written(tmp_path / "a.pdf", GOOD))
    await send(page, "Sum it up.")
    await open_chat(page, "other")
    assert await page.evaluate("[message.value, attachments.children.length]") == ["", 0]
    await page.type("unsent")
    may_finish.set()
    earlier = [("user", "mine"), ("assistant", "two")] if chat == "saved" else []
    assert await last_messages(page) == [*earlier, ("user", f"{SHOWN}\nSum it up.")]
    assert (await page.texts(".user"), await page.evaluate("message.value")) == (["other"], "unsent")
    await open_chat(page, "mine" if chat == "saved" else "Sum it up.")
    assert (await page.texts(".turn:last-child :is(.document b, .user)"), await page.evaluate("message.value")) == (
        ["a.pdf", "Sum it up."],
        "",
    )


async def test_unread_pages_are_reported_on_attaching_and_stay_beside_the_message(page, tmp_path):
    await attach(page, written(tmp_path / "lease.pdf", PARTLY_SCANNED))
    await until_text(page, "#notice", f"lease.pdf: {SCAN_WARNING}")
    assert await page.texts("#attachments .hint") == ["PDF, 3 pages, partly unread"]
    await assert_fits(page, "documents-unread")
    await start(page, "Sum it up.")
    await stream(page, "A lease.")
    await page.reload()
    await until_text(page, ".turn .unread", f"lease.pdf: {SCAN_WARNING}")
    await assert_fits(page, "documents-unread-sent")


@pytest.mark.parametrize("name", ["book.txt", "Your message"])
async def test_a_file_or_paste_that_alone_exceeds_the_context_is_named_and_costs_no_turn(page, client, tmp_path, name):
    text = "7" * 2 * await client.context_length()
    tokens = len(client.target.encode(f"[File: {name}]\n{text}\n[End of file]" if name == "book.txt" else text))
    await exchange(page, "I am Ada.", "Hello.")
    if name == "book.txt":
        await attach(page, written(tmp_path / name, text.encode()))
        await until_text(page, "#attachments .hint", "Text")
    await start(page, "Sum it up." if name == "book.txt" else text)
    await stream(page, TOO_LONG)
    for _ in range(2):
        await page.until(f"document.querySelector('.error')?.textContent.includes('{name} has {tokens:,} tokens')")
        assert await page.texts(".truncate") == []
        await page.reload()
    await page.until("document.querySelector('#ready.yes')")
    await exchange(page, "Who am I?", "Ada.")
    assert [content for _, content in await last_messages(page)] == ["I am Ada.", "Hello.", "Who am I?"]


async def test_one_accepted_offer_forgets_as_many_turns_as_the_message_needs(page, client):
    fifth = "7" * (await client.context_length() // 5)
    for _ in range(4):
        await exchange(page, fifth, "Yes.")
    await exchange(page, fifth * 3, TOO_LONG)
    await until_text(page, ".truncate", "Forget its oldest 3 turns and ask again")
    await page.click(".truncate")
    assert [content for _, content in await last_messages(page)] == [fifth, "Yes.", fifth * 3]
