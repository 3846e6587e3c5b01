"""Steering a chat on the page in Chromium: versions, edits, drafts, the list's actions, the focus, and a phone's controls."""

import json

import pytest

from tests.client.gateway.answer_script import FAILURE, thought
from tests.client.gateway.chat_page import (
    IS_DRAWN,
    IS_IDLE,
    browser,
    change_setting,
    exchange,
    last_messages,
    last_request,
    open_chat,
    page,
    screenshot,
    stop,
    stream,
    until_listed,
)
from tests.client.gateway.conftest import client, served_gateway
from tests.client.gateway.test_page import MARKDOWN
from tests.conftest import eventually
from tests.faults.test_page import OVERFLOWING
from tests.faults.test_page_documents import attach, written
from tests.faults.test_page_machines import until_text

pytestmark = pytest.mark.faults("web")

__all__ = ["browser", "client", "page", "served_gateway"]

MARKUP = "<img src=x onerror=alert(1)> 100%_ *a* /../é"
FOCUS = "document.activeElement.id || document.activeElement.className"
SMALL_TARGETS = """[...document.querySelectorAll('button, a, summary, input:not([type=checkbox]), textarea, label')]
    .filter(one => one.checkVisibility() && !one.closest('.markdown p, .prefill'))
    .filter(one => Math.round(Math.min(one.getBoundingClientRect().width, one.getBoundingClientRect().height)) < 44)
    .map(one => one.id || one.className || one.tagName)"""


async def press(page, selector):
    await page.click(selector)
    await page.until(IS_DRAWN)


async def replace_text(page, selector, text):
    await page.click(selector)
    await page.evaluate("document.activeElement.select()")
    await page.type(text)


async def open_dialog(page):
    await page.evaluate("document.querySelector('#conversations a').focus()")
    await page.click("#conversations li:first-child .more")


# -- versions ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["stop", "reload and stop", "failure"])
async def test_the_finished_answer_can_be_had_back_after_a_regeneration_has_begun(page, how):
    await exchange(page, "first", "the whole answer")
    await page.click(".regenerate")
    await stream(page, "a frag", end=False)
    assert await page.evaluate(FOCUS) == "message"
    if how == "reload and stop":
        await page.reload()
    await (stream(page, FAILURE) if how == "failure" else stop(page))
    assert await page.texts(".content p, .versions") == ["a frag", "2/2"]
    await press(page, ".earlier")
    assert await page.evaluate(FOCUS) == "quiet later"
    await page.reload()
    assert await page.texts(".content p, .versions, .error") == ["the whole answer", "1/2"]
    await exchange(page, "second", "two")
    assert await last_messages(page) == [("user", "first"), ("assistant", "the whole answer"), ("user", "second")]


async def test_a_regeneration_that_is_stopped_before_its_first_token_leaves_no_version(page):
    await exchange(page, "first", "one")
    await page.click(".regenerate")
    await stop(page)
    assert await page.texts(".content p, .versions, .stats span") == ["one"]


@pytest.mark.parametrize("cause", ["gateway", "swarm"])
async def test_the_error_of_a_regeneration_goes_when_the_chat_goes_on(page, cause):
    await exchange(page, "first", "one")
    await page.call("Network.enable")
    await page.call("Network.setBlockedURLs", urls=["*/regenerate"] if cause == "gateway" else [])
    await press(page, ".regenerate")
    if cause == "swarm":
        await stream(page, FAILURE)
    assert {"gateway": "does not respond", "swarm": "the swarm is gone"}[cause] in "".join(await page.texts(".error, #notice"))
    await exchange(page, "second", "two")
    for _ in range(2):
        assert await page.texts(".content p, .error, #notice") == ["one", "two", ""]
        await page.reload()
    page.complaints[:] = [each for each in page.complaints if "ERR_BLOCKED_BY_CLIENT" not in each]


async def test_a_message_can_be_edited_and_removed_and_the_earlier_version_stays(page):
    await exchange(page, "first", "one")
    await exchange(page, "second", "two")
    await page.click(".turn:first-child .edit")
    await page.press_escape()
    assert (await page.texts(".editor"), await page.evaluate(FOCUS)) == ([], "quiet edit")
    await page.click(".turn:first-child .edit")
    await replace_text(page, ".editor textarea", MARKUP)
    await page.press_enter()
    await stream(page, "uno")
    assert await last_messages(page) == [("user", MARKUP)]
    assert await page.texts(".user, .content p, .versions, .editor, #turns img") == [MARKUP, "uno", "2/2"]
    await press(page, ".earlier")
    assert await page.texts(".user, .content p") == ["first", "one", "second", "two"]

    await page.evaluate("window.confirm = () => true")
    await press(page, ".remove-turn")
    assert (await page.texts(".user"), await page.evaluate(FOCUS)) == (["first"], "message")
    await press(page, ".remove-turn")
    assert await page.texts(".user, .versions") == [MARKUP]
    await press(page, ".remove-turn")
    await until_listed(page)
    assert await page.texts(".turn, #notice") == [""]


# -- settings and drafts -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("field", "value"), [("max-tokens", "0"), ("max-tokens", "1.5"), ("temperature", "3"), ("seed", "1e30")]
)
async def test_an_invalid_setting_is_not_saved_by_escape(page, field, value):
    await change_setting(page, field, "1")
    await page.click("#open-settings")
    await replace_text(page, f"#{field}", value)
    await page.press_escape()
    await page.until(f"document.getElementById('{field}').value === '1'")
    await page.reload()
    await exchange(page, "first", "one")
    assert (await last_request(page))[field.replace("-", "_")] == 1


async def test_an_invalid_setting_that_an_earlier_release_has_saved_is_ignored(page):
    await page.evaluate("""localStorage['dsd.settings'] = '{"max_tokens": "0"}'""")
    await page.reload()
    await exchange(page, "first", "one")
    assert "max_tokens" not in await last_request(page)


async def test_a_draft_stays_with_its_chat_and_survives_a_reload(page, tmp_path):
    await exchange(page, "first", "one")
    await page.type("for the first")
    await attach(page, written(tmp_path / "a.txt", b"Oban"))
    await page.click("#new-chat")
    assert await page.evaluate("[message.value, attachments.children.length]") == ["", 0]
    await page.type("for a new one")
    await open_chat(page, "first")
    assert await page.evaluate(f"[message.value, attachments.children.length, {FOCUS}]") == ["for the first", 1, "message"]
    await page.reload()
    assert await page.evaluate("message.value") == "for the first"
    await page.click("#new-chat")
    await exchange(page, "", "two")
    await page.click("#new-chat")
    await page.reload()
    assert (await last_messages(page), await page.evaluate("message.value")) == ([("user", "for a new one")], "")


# -- the list ------------------------------------------------------------------------------------------------------------


async def test_chats_can_be_renamed_and_searched_and_their_text_stays_text(page):
    await exchange(page, "first", f"before `{MARKUP}` after")
    await page.click("#new-chat")
    await exchange(page, "second", "1000 ferries")
    await until_listed(page, "second", "first")
    await open_dialog(page)
    await replace_text(page, "#chat-title", "<b>Oban</b>")
    await page.press_enter()
    await until_listed(page, "<b>Oban</b>", "first")
    assert await page.evaluate(FOCUS) == "message"
    await page.reload()
    for query, titles in ("<B>oban", ["<b>Oban</b>"]), ("nothing", []), ("100%_", ["first"]):
        await replace_text(page, "#search", query)
        await until_listed(page, *titles)
        assert await page.evaluate("document.getElementById('no-hits').hidden") == bool(titles)
    assert "alert(1)> 100%_" in (await page.texts("#conversations small"))[0]
    assert await page.texts("#conversations :is(b, img)") == []
    await screenshot(page, "search")
    await open_chat(page, "first")
    assert await page.texts(".user") == ["first"]


async def test_a_chat_is_exported_as_markdown_and_as_json(browser, page, tmp_path):
    await browser.call(
        "Browser.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path), browserContextId=page.context
    )
    await exchange(page, MARKUP, thought("By ferry"), MARKDOWN)
    await until_listed(page, MARKUP)
    name = "img src x onerror alert 1 100 a é"
    for button, suffix in ("#export-markdown", "md"), ("#export-json", "json"):
        await open_dialog(page)
        await page.click(button)
        await eventually((tmp_path / f"{name}.{suffix}").exists)
        await page.until("!document.getElementById('chat-dialog').open")
    assert "def larger(a, b):" in (tmp_path / f"{name}.md").read_text("utf-8")
    exported = json.dumps(json.loads((tmp_path / f"{name}.json").read_text("utf-8")))
    assert all(json.dumps(text) in exported for text in (MARKUP, "By ferry", MARKDOWN))


# -- phones --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("width", "height"), [(390, 844), (320, 568), (800, 360), (568, 320)])
async def test_every_control_of_a_phone_can_be_reached_and_fits_a_finger(page, tmp_path, width, height):
    async def check(name):
        await screenshot(page, f"phone-{width}-{name}")
        assert (await page.evaluate(SMALL_TARGETS), await page.evaluate(OVERFLOWING.replace("#swarm", "#swarm, dialog"))) == (
            [],
            [],
        )

    await page.call("Emulation.setTouchEmulationEnabled", enabled=True)
    await page.resize(width, height)
    await exchange(page, "How do I sort a list?", "With `sorted`.")
    await page.click(".regenerate")
    await stream(page, thought("They mean Python."), "Use **sorted**:\n\n```python\nsorted(names)\n```", finish="length")
    assert await page.evaluate(FOCUS) == "transcript"
    await check("chat")
    await page.click(".edit")
    await attach(page, written(tmp_path / "notes.txt", b"Oban"))
    await until_text(page, "#attachments .hint", "Text")
    await check("edit")
    await page.click("#attachments .remove")
    for opener, name in ("#open-settings", "settings"), ("#open-swarm", "swarm"), ("#open-history", "list"):
        await page.click(opener)
        await check(name)
        await page.press_escape()
    await page.click("#open-history")
    await page.click(".more")
    await check("dialog")
    await page.click("#close-chat-dialog")
    await page.press_escape()
    await page.call("Page.setInterceptFileChooserDialog", enabled=True)
    for control in "#attach", "#colours", "#new-chat":
        await page.click(control)
    await page.until(f"{IS_IDLE} && !document.querySelector('.turn')")
