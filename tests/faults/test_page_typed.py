"""On the page in Chromium, nothing typed is lost, and nothing is sent twice."""

import pytest

from dsd_client.gateway.chats.person_chats import PersonChats
from dsd_core.errors import StorageFull
from tests.client.gateway.chat_page import (
    IS_DRAWN,
    begin,
    browser,
    completions,
    exchange,
    last_messages,
    open_chat,
    page,
    script_answers,
    second_tab,
    send,
    stream,
    until_listed,
)
from tests.client.gateway.conftest import client, served_gateway
from tests.faults.test_page_documents import attach, written
from tests.faults.test_page_machines import until_text
from tests.faults.test_page_steering import press, replace_text

pytestmark = pytest.mark.faults("web")

__all__ = ["browser", "client", "page", "served_gateway"]

EDITED = "document.querySelector('.editor textarea')?.value"
LOSE_RESPONSES = """{
    const real = window.realFetch = fetch;
    window.fetch = async (path, options) => {
        if (window.isCutOff) throw new TypeError("Failed to fetch");
        const response = await real(path, options);
        if (!path.endsWith("/messages") && !window.isCutOff) return response;
        window.isCutOff = true;
        throw new TypeError("Failed to fetch");
    };
    document.dispatchEvent(new Event("visibilitychange"));  // The poll under way would bypass the cut, so it starts again.
}"""
ONLY_SENDS_PASS = """window.fetch = (path, options) =>
    path.endsWith("/messages") ? realFetch(path, options) : Promise.reject(new TypeError("Failed to fetch"))"""
TINY_IMAGE = """import('./page/attachments.js').then(async ({setTakesImages}) => {
    const blob = await new OffscreenCanvas(3, 2).getContext('2d').canvas.convertToBlob();
    const files = new DataTransfer();
    files.items.add(new File([blob], 'dot.png', {type: 'image/png'}));
    setTakesImages(true);
    document.dispatchEvent(new DragEvent('drop', {dataTransfer: files}));
})"""


async def test_a_drafts_files_survive_a_reload_and_go_with_the_message(page, tmp_path):
    await attach(page, written(tmp_path / "a.txt", b"Oban"))
    await until_text(page, "#attachments .hint", "Text")
    await page.evaluate(TINY_IMAGE)
    await page.until("document.querySelector('#attachments img')")
    await page.reload()
    await page.until("document.querySelector('#attachments img').naturalWidth === 3")
    await exchange(page, "Where?", "There.")
    [(_, (image, text))] = await last_messages(page)
    assert (image["image_url"]["url"][:15], text["text"]) == ("data:image/png;", "[File: a.txt]\nOban\n[End of file]\nWhere?")
    await page.click("#new-chat")
    await page.reload()
    assert await page.texts("#attachments li") == []


async def test_a_file_too_large_to_survive_a_reload_holds_the_message_back_until_it_is_attached_again(page, tmp_path):
    await page.evaluate("sessionStorage.filler = 'x'.repeat(5 * 2 ** 20 - 2000)")
    await attach(page, file := written(tmp_path / "a.txt", b"Oban " * 1000))
    await until_text(page, "#attachments .hint", "Text")
    await page.reload()
    await script_answers(page)
    await send(page, "Where?")
    await page.until("notice.textContent.includes('a.txt was lost')")
    assert (await page.texts("#attachments .hint"), await completions(page)) == (["Lost in the reload"], [])
    await attach(page, file)
    await exchange(page, "", "There.")
    assert (await last_messages(page))[0][1].count("[File: a.txt]") == 1


async def test_an_open_edit_survives_another_chat_the_colours_a_reload_and_another_tabs_regeneration(browser, page):
    await exchange(page, "first", "one")
    await page.click(".edit")
    await replace_text(page, ".editor textarea", "1st")
    await page.click("#new-chat")
    await open_chat(page, "first")
    await page.click("#colours")
    await page.reload()
    other = await second_tab(browser, page)
    await other.click(".regenerate")
    await stream(other, "uno")
    await page.until("document.querySelector('.versions')?.textContent === '2/2'")
    assert await page.evaluate(EDITED) == "1st"
    await page.click(".editor .primary")
    await stream(page, "eins")
    await page.reload()
    assert (await page.texts(".user, .editor"), await last_messages(page)) == (["1st"], [("user", "1st")])


async def test_an_edit_whose_message_another_tab_removes_moves_to_the_message_field(browser, page):
    await exchange(page, "first", "one")
    await exchange(page, "second", "two")
    await page.click(".edit")
    await replace_text(page, ".editor textarea", "2nd")
    other = await second_tab(browser, page)
    await other.evaluate("window.confirm = () => true")
    await press(other, ".remove-turn")
    await page.until("message.value === '2nd' && notice.textContent.includes('no longer shown')")


async def test_no_message_goes_without_a_system_prompt_whose_save_has_failed(page, monkeypatch):
    async def refuse(*_):
        raise StorageFull("the disk is full")

    await exchange(page, "first", "one")
    with monkeypatch.context() as full:
        full.setattr(PersonChats, "update", refuse)
        await page.click("#system summary")
        await replace_text(page, "#system-prompt", "Be brief.")
        await page.until("notice.textContent.includes('the disk is full')")
        await page.reload()
        await send(page, "second")
        await page.until("notice.textContent.startsWith('The message is not sent: the system prompt is not saved')")
    await exchange(page, "", "two")
    assert (await last_messages(page))[::3] == [("system", "Be brief."), ("user", "second")]
    page.complaints[:] = [each for each in page.complaints if "507" not in each]


async def test_a_new_chat_takes_the_system_prompt_that_another_tab_sets(browser, page):
    other = await second_tab(browser, page)
    await other.click("#system summary")
    await replace_text(other, "#system-prompt", "Be brief.")
    await until_text(page, "#system-preview", "Be brief.")
    await exchange(page, "first", "one")
    assert (await last_messages(page))[0] == ("system", "Be brief.")


@pytest.mark.parametrize("earlier", [[], ["zero"]], ids=["a new chat", "a stored chat"])
@pytest.mark.parametrize("then", ["send again", "wait"])
async def test_a_message_whose_response_is_lost_is_stored_once(page, earlier, then):
    await script_answers(page)
    for prompt in earlier:
        await exchange(page, prompt, "nil")
    await page.evaluate(LOSE_RESPONSES)
    await send(page, "first")
    await page.until("notice.textContent.startsWith('The message may not have arrived')")
    if then == "send again":
        await page.evaluate(ONLY_SENDS_PASS)
        await page.press_enter()
        await page.until("message.value === ''")
    await page.evaluate("window.fetch = realFetch")
    await page.until("message.value === '' && send.textContent === 'Stop'")
    await stream(page, "one")
    await until_listed(page, [*earlier, "first"][0])
    assert (await page.texts(".user"), len(await completions(page))) == ([*earlier, "first"], len(earlier) + 1)


async def test_the_question_before_a_removal_says_that_other_versions_stay(page):
    await exchange(page, "first", "one")
    await page.click(".regenerate")
    await stream(page, "uno")
    await page.evaluate("window.asked = []; window.confirm = (question) => asked.push(question)")
    for _ in range(2):
        await press(page, ".remove-turn")
    assert await page.evaluate("asked") == [
        "Remove version 2 of this message and its answer? The other version stays.",
        "Remove this message and its answer?",
    ]


async def test_a_double_click_continues_once_and_enter_during_the_answer_says_why_nothing_is_sent(page):
    await begin(page, "first", "half")
    await stream(page, finish="length")
    await page.evaluate("{ const resume = document.querySelector('.resume'); resume.click(); resume.click(); }")
    await page.until(IS_DRAWN)
    assert (await page.texts("#notice"), len(await completions(page))) == ([""], 2)
    await send(page, "second")
    await page.until("notice.textContent.startsWith('An answer is still running')")
    await stream(page, " of it")
    assert await page.evaluate("[notice.textContent, message.value]") == ["", "second"]
