"""The page in Chromium beside a terminal, and what it shows of a chat's earlier turns: hits of a search, and cuts."""

from contextlib import closing

import pytest
import pytest_asyncio

from dsd_client.chat_store.records import Answer, Cut, Output, Turn
from dsd_client.chat_store.store import ChatStore
from dsd_client.chat_store.writers import Writer
from tests.client.chat_store.sample_chats import chat, said
from tests.client.gateway.chat_page import (
    begin,
    browser,
    exchange,
    last_messages,
    open_chat,
    page,
    screenshot,
    stream,
    until_listed,
)
from tests.client.gateway.conftest import OWNER_KEY, client, served
from tests.faults.test_page_machines import until_text
from tests.faults.test_page_steering import press, replace_text

pytestmark = pytest.mark.faults("web")

__all__ = ["browser", "client", "page"]

FOUND = """[...CSS.highlights.get('found') ?? []].filter((range) => {
    const [place, view] = [range.getBoundingClientRect(), transcript.getBoundingClientRect()];
    return place.top >= view.top && place.bottom <= view.bottom;
}).map(String)"""
HOLD_DELETION = """const sendAtOnce = fetch;
window.fetch = async (url, details) => {
    if (String(url).endsWith('/delete')) await new Promise((resolve) => (window.goOn = resolve));
    return sendAtOnce(url, details);
};"""


@pytest_asyncio.fixture(loop_scope="session")
async def served_gateway(client, tmp_path):
    async with served(client, data_dir=tmp_path) as gateway:
        yield gateway


@pytest_asyncio.fixture(loop_scope="session")
async def store(page, tmp_path):
    """The terminal's chats, which the page shows once it has the owner's key."""
    await page.evaluate(f"location.hash = '#owner={OWNER_KEY}'")
    await page.until("document.getElementById('chats-place').textContent.includes('shared with dsd chat')")
    return ChatStore(tmp_path)


async def test_a_page_without_the_owners_key_says_how_to_see_the_terminals_chats(page):
    [place] = await page.texts("#chats-place")
    assert all(words in place for words in ("dsd chat", "#owner="))


async def test_a_terminals_answer_is_shown_as_it_grows_and_as_interrupted_only_once_its_writer_is_gone(page, store):
    store.add(chat("c", "first"))
    with closing(Writer("terminal")) as writer:
        store.add_turn("c", Turn("t", "0", "second"), writer=writer)
        await open_chat(page, "first")
        for word in "half", " of":
            store.append_answer("c", "t", Answer(Output(word)), writer)
            await page.until(f"document.querySelector('.turn:last-child .content').textContent.trim().endsWith('{word}')")
        assert await page.texts(".turn:last-child .status") == ["Being written in a terminal"]
        assert await page.texts("#conversations .running") == ["first"]
        await screenshot(page, "terminal-writes")
    await page.until("document.querySelector('.resume') && !document.querySelector('#conversations .running')")
    assert await page.texts(".stats span") == ["Interrupted"]


async def test_delete_spares_a_terminals_answer_that_runs_or_has_ended_while_the_question_was_open(page, store):
    store.add(chat("c", "first"))
    with closing(Writer("terminal")) as writer:
        store.add_turn("c", Turn("t", "0", "second"), writer=writer)
        await page.until("document.querySelector('#conversations .running')")
        await page.evaluate("window.confirm = () => true; document.querySelector('#conversations .delete').click()")
        await page.until("document.getElementById('notice').textContent.includes('still being written in a terminal')")
        await page.evaluate(HOLD_DELETION + "document.querySelector('#conversations .delete').click()")
        await page.until("Boolean(window.goOn)")
        store.save_answer("c", "t", said("two"), writer=writer)
    await page.evaluate("goOn()")
    await page.until("document.getElementById('notice').textContent.includes('changed in another place')")
    assert store.read("c").path[-1].answer == said("two")
    assert ["400" in complaint for complaint in page.complaints] == [True, True]
    page.complaints.clear()


async def test_the_pages_answer_goes_on_growing_after_a_terminal_has_added_a_turn(page, store):
    await begin(page, "first", "half")
    [header] = store.headers()
    store.add_turn(header.id, Turn("t", header.head, "second", answer=said("two")))
    await until_text(page, ".turn:last-child .user", "second")
    await stream(page, " of it", end=False)
    assert await page.texts(".content p, .stats span") == ["half of it", "two"]
    await stream(page)


async def test_a_hit_opens_at_its_place_in_the_version_that_has_it(page, store):
    filler = "\n\n".join(["More about salt."] * 60)
    found = Turn("t", "0", "second", answer=said(f"Any paprika.\n\n{filler}\n\nUse **smoked** paprika.\n\n{filler}"))
    store.add(chat("c", "first").with_turn(found).with_turn(Turn("last", "t", "third", answer=said(filler))))
    store.add_turn("c", Turn("e", "0", "edited", answer=said("Cumin.")))
    await until_listed(page, "first")
    for query, words in ("smoked paprika", ["smoked", "paprika"]), ("CUMIN", ["Cumin"]):
        await replace_text(page, "#search", query)
        await page.until(f"document.querySelector('#conversations small')?.textContent.includes('{' '.join(words)}')")
        await page.click("#conversations a")
        await page.until(f"String({FOUND}) === '{','.join(words)}'")
        await screenshot(page, f"found-{words[0]}")


async def test_a_hit_is_marked_whichever_apostrophe_dash_or_sign_the_query_has(page, store):
    words = ["harbour\u2019s", "9\u20135", "5\u201dx7", "(c++)"]
    store.add(chat("c", "first").with_turn(Turn("t", "0", "second", answer=said(" and ".join(words)))))
    await until_listed(page, "first")
    await replace_text(page, "#search", "harbour's 9-5 5\"x7 (c++)")
    await page.until("document.querySelector('#conversations small')")
    await page.click("#conversations a")
    await page.until("CSS.highlights.has('found')")
    assert await page.evaluate(FOUND) == words


async def test_forgotten_turns_come_back_with_undo(page, store):
    store.add(chat("c", "first", "second").with_cut("1", Cut(1, 1)))
    await open_chat(page, "first")
    await screenshot(page, "forgotten")
    await press(page, ".remember")
    assert await page.texts(".forgotten") == []
    await exchange(page, "third", "three")
    assert [text for _, text in await last_messages(page)][::2] == ["first", "second", "third"]


async def test_an_earlier_answer_says_whether_the_context_or_the_token_limit_has_cut_it(page, store):
    stats = {"prompt_tokens": 60, "new_tokens": 40}
    cut = [Answer(Output("half"), finish="length", stats=stats | {"context_length": each}) for each in (100, 101)]
    turns = chat("c", "first").with_turn(Turn("1", "0", "second", answer=cut[0]))
    store.add(turns.with_turn(Turn("2", "1", "third", answer=cut[1])).with_turn(Turn("3", "2", "fourth", answer=said("yes"))))
    await open_chat(page, "first")
    assert await page.texts(".stats span:first-child") == ["Cut by the full context", "Reached the token limit"]
