"""The web page in Chromium, used with mouse and keyboard at desktop and phone width. Set DSD_SCREENSHOTS to look at it."""

from unittest.mock import AsyncMock

import pytest

from dsd_client.swarm.capacity import prompt_too_long
from dsd_client.swarm.peers.peer_view import PeerView, Survey
from tests.client.gateway.answer_script import FAILURE
from tests.client.gateway.chat_page import (
    IS_IDLE,
    ask,
    begin,
    browser,
    change_setting,
    delete_chat,
    exchange,
    last_messages,
    last_request,
    next_frames,
    open_chat,
    page,
    ready_page,
    screenshot,
    script_answers,
    send,
    stop,
    stream,
)
from tests.client.gateway.conftest import client, served, served_gateway
from tests.client.gateway.page_storage import open_stored, stored_keys
from tests.client.gateway.test_page import MARKDOWN
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.faults("web")

__all__ = ["browser", "client", "page", "served_gateway"]


# -- conversations -------------------------------------------------------------------------------------------------------


async def test_conversations_can_be_created_reopened_and_deleted(page):
    await exchange(page, "first", "one")
    await page.click("#new-chat")
    assert await page.texts(".turn") == []
    await exchange(page, "second", "two")
    assert await last_messages(page) == [("user", "second")]
    await page.reload()
    assert await page.texts("#conversations a") == ["second", "first"]
    assert await page.texts(".user, .content p") == ["second", "two"]

    await open_chat(page, "first")
    await exchange(page, "more", "three")
    assert await last_messages(page) == [("user", "first"), ("assistant", "one"), ("user", "more")]

    await delete_chat(page, "first")
    await page.until("!document.querySelector('.turn')")
    assert await page.texts("#notice") == [""]
    await page.reload()
    assert await page.texts("#conversations a") == ["second"]


@pytest.mark.parametrize("is_safari", [False, True], ids=["Chrome's events", "Safari's events"])
async def test_the_enter_that_confirms_an_input_methods_word_does_not_send(page, is_safari):
    await script_answers(page)
    await page.click("#message")
    await page.call("Input.imeSetComposition", text="しお", selectionStart=2, selectionEnd=2)
    if is_safari:  # It ends the composition before the key's event.
        await page.type("塩")
    await page.call("Input.dispatchKeyEvent", type="rawKeyDown", key="Enter", code="Enter", windowsVirtualKeyCode=229)
    await page.type("です" if is_safari else "塩です")
    await next_frames(page)
    assert await page.texts(".turn") == []
    await page.press_enter()
    await stream(page, "salt")
    assert await last_messages(page) == [("user", "塩です")]


async def test_the_system_prompt_belongs_to_its_conversation(page):
    await page.click("#system summary")
    await page.click("#system-prompt")
    await page.type("Be brief.")
    await exchange(page, "first", "one")
    assert await last_messages(page) == [("system", "Be brief."), ("user", "first")]
    await page.click("#new-chat")
    await page.click("#system-prompt")
    await page.type(" Rhyme.")
    await exchange(page, "second", "two")
    assert await last_messages(page) == [("system", "Be brief. Rhyme."), ("user", "second")]
    await page.reload()
    await page.click("#conversations a")
    await page.until("document.getElementById('system-preview').textContent === 'Be brief.'")


async def test_regenerate_shows_another_answer_unless_it_fails(page):
    await exchange(page, "first", "one")
    await exchange(page, "second", "two")
    assert len(await page.texts(".regenerate")) == 1
    await page.click(".regenerate")
    await stream(page, "another")
    assert await last_messages(page) == [("user", "first"), ("assistant", "one"), ("user", "second")]
    await page.click(".regenerate")
    await stream(page, FAILURE)
    assert await page.texts(".content p, .error") == ["one", "another", "the swarm is gone"]


@pytest.mark.parametrize("has_clipboard_api", [True, False])
async def test_copy_buttons_put_the_answer_or_code_on_the_clipboard(page, has_clipboard_api):
    permissions = ["clipboardReadWrite", "clipboardSanitizedWrite"]
    await page._browser.call("Browser.grantPermissions", permissions=permissions, browserContextId=page.context)
    await page.call("Emulation.setFocusEmulationEnabled", enabled=True)
    await page.evaluate("window.realClipboard = navigator.clipboard; realClipboard.writeText('')")
    if not has_clipboard_api:  # as over plain HTTP from another machine
        await page.evaluate("Object.defineProperty(navigator, 'clipboard', {value: undefined}); null")
    await exchange(page, "sort", MARKDOWN)
    for button, text in ((".actions .copy", MARKDOWN), (".code .copy", "def larger(a, b):\n    return a if a > b else b")):
        await page.click(button)
        await page.until(f"document.querySelector('{button}').textContent === 'Copied'")
        assert await page.evaluate("realClipboard.readText()") == text


@pytest.mark.parametrize("ending", ["Stopped", "the swarm is gone"])
async def test_an_unfinished_answer_is_kept(page, ending):
    await begin(page, "first", "half of")
    await (stop(page) if ending == "Stopped" else stream(page, FAILURE))
    assert await page.texts(".content p, .error, .stats span") == ["half of", ending]
    await exchange(page, "go on", "the rest")
    assert await last_messages(page) == [("user", "first"), ("assistant", "half of"), ("user", "go on")]


async def test_a_failed_turn_is_left_out_of_later_requests(page):
    await exchange(page, "first", FAILURE)
    assert await page.texts(".regenerate") == ["Try again"]
    await exchange(page, "second", "two")
    assert await last_messages(page) == [("user", "second")]


VERSION_1 = """{"version": 1, "id": "a1", "updated": 1, "system": "Be brief.", "firstTurn": 0, "turns": [{"prompt": "hi",
    "reasoning": {"text": "", "origins": []}, "content": {"text": "Hello", "origins": [["bonus", 2], ["accepted", 3]]},
    "finish": "stop", "error": null, "stats": {"new_tokens": 2}, "route": ["127.0.0.1:4100"]}]}"""


async def test_version_1_conversations_open_beside_damaged_and_newer_entries(page):
    later = VERSION_1.replace('"version": 1, "id": "a1"', '"version": 2, "id": "d"')
    for name, text in {"a1": VERSION_1, "b": "{", "c": '{"version": 1, "id": "c", "turns": [7]}', "d": later}.items():
        await page.evaluate(f"localStorage.setItem('dsd.conversation.{name}', {text!r})")
    await page.reload()
    assert await page.texts("#conversations a") == ["hi"]
    await open_chat(page, "hi")
    await page.click("#colours")
    await page.until("document.querySelector('.content .accepted')")
    assert await page.texts("#system-preview, .content span") == ["Be brief.", "He", "llo"]
    assert {f"dsd.conversation.{name}" for name in "bcd"} <= set(await stored_keys(page))


async def test_a_full_conversation_names_the_setting_that_would_fit(page):
    error = prompt_too_long(5000, 4096, 32768)
    refusal = {"message": str(error), "code": "context_length_exceeded", "longer_context": error.longer_context}
    await exchange(page, "first", "one")
    await exchange(page, "second", {"error": refusal})
    await page.until("document.querySelector('.truncate')")
    [notice] = await page.texts(".error")
    assert notice.startswith("This conversation is full")
    assert "dsd up --context-length 12288" in notice


@pytest.mark.parametrize("fills_context", [True, False])
async def test_a_first_answer_that_the_context_cuts_says_so(page, client, fills_context):
    stats = {"prompt_tokens": await client.context_length() - 10, "new_tokens": 10 if fills_context else 9}
    await begin(page, "first", "half of")
    await stream(page, {"choices": [], "dsd": stats}, finish="length")
    [status] = await page.texts(".turn")
    assert ("the context is full" in status, "Reached the token limit" in status) == (fills_context, not fills_context)


async def test_an_answer_says_what_relaxing_did(page):
    stats = {"prompt_tokens": 900, "new_tokens": 2, "relaxed_note": "1 token relaxed, about 0.2 s saved"}
    await exchange(page, "first", "half of", {"choices": [], "dsd": stats})
    assert "1 token relaxed, about 0.2 s saved" in await page.texts(".stats span")


async def test_an_answer_says_why_it_missed_the_prefix_cache(page):
    stats = {"prompt_tokens": 900, "new_tokens": 2, "cache_note": "the prompt changed at token 12"}
    await exchange(page, "first", "half of", {"choices": [], "dsd": stats})
    assert "cache miss: the prompt changed at token 12" in await page.texts(".stats span")


async def test_an_answer_shows_the_speed_of_decoding_and_an_older_one_says_that_its_speed_has_the_prefill(page):
    stats = {"new_tokens": 101, "tokens_per_second": 5.05, "decode_tokens_per_second": 50}
    await exchange(page, "first", "one", {"choices": [], "dsd": stats})
    await page.reload()
    assert await page.texts(".stats span") == ["101\xa0tokens", "50.0 tokens/s"]

    older = VERSION_1.replace('{"new_tokens": 2}', '{"new_tokens": 2, "tokens_per_second": 4}')
    await open_stored(page, {"localStorage": {"dsd.conversation.a1": older}}, "a1")
    assert await page.texts(".stats span") == ["2\xa0tokens", "4.0 tokens/s with prefill"]


async def test_the_projectors_download_is_shown_beside_the_chat(browser, client, monkeypatch):
    async with served(client) as gateway, ready_page(browser, gateway) as page:
        monkeypatch.setattr(type(client.images), "download", (300 << 20, 860 << 20))
        await page.until("!document.getElementById('projector').hidden")
        assert await page.texts("#projector") == ["Downloading the image encoder: 300 of 860\xa0MiB"]
        await screenshot(page, "projector")
        monkeypatch.undo()
        await page.until("document.getElementById('projector').hidden")


async def test_a_full_conversation_continues_after_truncation(browser, client):
    async with served(client, max_new_tokens=150) as gateway, ready_page(browser, gateway) as page:
        for _ in range(12):
            await ask(page, "hi " * 20)
            if await page.texts(".error"):
                break
        await page.until("document.querySelector('.truncate')")
        assert "This conversation is full" in (await page.texts(".error"))[0]
        await screenshot(page, "full")
        turns = len(await page.texts(".turn"))
        await page.click(".truncate")
        await page.until(IS_IDLE)
        await page.reload()
        assert len(await page.texts(".turn")) == turns
        assert len(await page.texts(".first-in-context")) == 1
        assert (await page.texts(".content"))[-1]


async def test_settings_reach_the_request(page):
    for field, value in (("temperature", "0.25"), ("max-tokens", "9"), ("seed", "0")):
        await change_setting(page, field, value)
    await exchange(page, "first", "one")
    request = await last_request(page)
    assert (request["temperature"], request["max_tokens"], request["seed"]) == (0.25, 9, 0)


async def test_the_page_asks_for_the_api_key(browser, client):
    async with served(client, api_key="open sesame", max_new_tokens=4) as gateway, browser.page(gateway.url) as page:
        await page.until("document.getElementById('settings').open")
        await screenshot(page, "key")
        await page.type("open sesame")
        await page.press_enter()
        await page.until("document.querySelector('#ready.yes')")
        await page.reload()
        await ask(page, "hello")
        assert "4\xa0tokens" in await page.texts(".stats span")
        assert "sesame" not in await page.evaluate("JSON.stringify(localStorage)")


# -- streaming -----------------------------------------------------------------------------------------------------------


async def test_prefill_progress_shows_until_the_answer_begins(page):
    await script_answers(page)
    await send(page, "first")
    await stream(page, b": prefill 16/64\n\n", end=False)
    await page.until("document.querySelector('.prefill')?.textContent === 'Prefill: 16 of 64 tokens'")
    await stream(page, "one")
    assert await page.texts(".prefill") == []


async def test_a_stalled_answer_names_the_missing_machine_until_it_goes_on(page):
    await script_answers(page)
    await send(page, "first")
    await stream(page, "one", end=False)
    await stream(page, b": waiting: <b>laptop</b> stopped answering\n\n: keep-alive\n\n", end=False)
    await page.until("document.querySelector('.stall')?.textContent === 'Waiting: <b>laptop</b> stopped answering'")
    await screenshot(page, "stalled")
    await stream(page, b": resumed\n\n", end=False)
    await page.until("!document.querySelector('.stall')")
    await stream(page, " two")


async def test_reasoning_is_shown_separately_and_tokens_are_coloured_by_origin(page):
    def chunk(delta, *tokens):
        return {"choices": [{"delta": delta}], "dsd": {"tokens": [{"origin": kind, "text": text} for kind, text in tokens]}}

    await page.click("#colours")
    await exchange(
        page,
        "first",
        chunk({"reasoning_content": "Hm"}, ("bonus", "<think>"), ("accepted", "Hm"), ("accepted", "</")),
        chunk({"content": "It is"}, ("recovered", "think>It"), ("relaxed", " is"), ("bonus", " 19")),
        chunk({"content": " 19"}),
    )
    spans = "[...document.querySelectorAll('%s span')].map(span => [span.className, span.textContent])"
    assert await page.evaluate(spans % ".reasoning") == [["accepted", "Hm"]]
    assert await page.evaluate(spans % ".content") == [["recovered", "It"], ["relaxed", " is"], ["bonus", " 19"]]
    await screenshot(page, "colours")
    await exchange(page, "second", "two")
    assert ("assistant", "It is 19") in await last_messages(page)


async def test_the_view_follows_an_answer_until_the_user_scrolls_up(page):
    await script_answers(page)
    await send(page, "first")
    await stream(page, "line\n\n" * 60, end=False)
    assert await page.evaluate(END_IN_VIEW)
    await page.evaluate("document.getElementById('transcript').scrollTop = 10")
    await stream(page, "line\n\n" * 60)
    assert await page.evaluate("document.getElementById('transcript').scrollTop") == 10


# -- layout --------------------------------------------------------------------------------------------------------------

END_IN_VIEW = """(() => {
    const {left, bottom} = [...document.querySelectorAll('.content')].at(-1).getBoundingClientRect();
    return document.elementFromPoint(left + 4, bottom - 4)?.closest('.content') != null;
})()"""
OVERFLOWING = """[...document.querySelectorAll('html, header, footer, #transcript, #swarm')]
    .filter(one => one.scrollWidth > one.clientWidth).map(one => one.id || one.tagName)"""
WIDE = f"{'word' * 60}\n\n```\n{'code ' * 60}\n```\n\n{'| cell ' * 30}|\n{'|---' * 30}|\n\n"
IPV6 = "[2001:db8:85a3:1234:5678:8a2e:1370:7334]:4100"


def stage(peer, address, layers, **fields):
    common = {"num_layers": 36, "weights": "Q4_K_M", "free_positions": 6144, "total_positions": 8192, "in_route": True}
    return PeerView(address, fields.pop("state", "serving"), peer, layers=layers, **common | fields)


HOMES = [
    stage("a", "203.0.113.7:4100", (0, 12), round_trip_seconds=0.02, frame_seconds=0.011, reachability="direct"),
    stage("x", "203.0.113.8:4100", (0, 24), round_trip_seconds=0.09, frame_seconds=0.03, in_route=False,
          reachability="untested", nat_paths={"c": "relayed"}),
    stage("b", IPV6, (12, 24), round_trip_seconds=0.05, frame_seconds=0.014, reachability="mapped",
          upstream_round_trips={"a": 0.032}, activations="int8", uplink_bytes_per_second=1.25e6, nat_paths={"c": "direct"}),
    stage("c", "192.168.1.5:4100", (24, 36), round_trip_seconds=0.06, frame_seconds=0.019, reachability="relayed",
          upstream_round_trips={"b": 0.044}, relays=("198.51.100.1:4100",), draft_head="eagle3"),
    stage("y", "203.0.113.9:4100", (24, 36), state="banned", in_route=False, problem="<b>it is banned here</b>"),
]  # fmt: skip


@pytest.fixture
def homes(client, monkeypatch):
    """Make the gateway report a swarm across several homes."""
    monkeypatch.setattr(client, "survey", AsyncMock(return_value=Survey(HOMES, None)))


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize(("width", "height"), [(1366, 850), (900, 700), (390, 844), (320, 568), (800, 360)])
async def test_the_layout_fits_every_screen_size_in_both_colour_schemes(homes, page, width, height, scheme):
    await page.resize(width, height)
    await page.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
    await screenshot(page, f"{width}-{scheme}-empty")
    await exchange(page, "Something wide", WIDE)
    await exchange(page, "How do I sort a list?", MARKDOWN)
    await screenshot(page, f"{width}-{scheme}")
    assert await page.evaluate(OVERFLOWING) == []
    assert await page.evaluate(END_IN_VIEW)
    paper = await page.evaluate("getComputedStyle(document.body).backgroundColor")
    assert (sum(map(int, paper[4:-1].split(","))) < 200) == (scheme == "dark")

    await page.click("#new-chat")
    if width < 832:
        await page.click("#open-swarm")
        await screenshot(page, f"{width}-{scheme}-swarm")
        assert await page.evaluate(OVERFLOWING) == []
        await page.click("#swarm .close")
    if width < 1000:
        await page.click("#open-history")
        await screenshot(page, f"{width}-{scheme}-history")
    await open_chat(page, "Something wide")
    await page.click("#message")  # The drawer has closed.
    await page.until("document.querySelectorAll('.turn').length === 2")


async def test_the_newest_answer_stays_above_a_phones_keyboard(page):
    await page.resize(375, 667)
    await exchange(page, "first", MARKDOWN)
    await page.resize(375, 340)
    await page.until(f"document.documentElement.classList.contains('short') && {END_IN_VIEW}")
    await exchange(page, "second", "two")
    await screenshot(page, "keyboard")
    assert await page.evaluate(END_IN_VIEW)
    await page.resize(375, 667)
    await next_frames(page)
    assert await page.evaluate(END_IN_VIEW)


RIGHT_TO_LEFT = r"""selector => {
    const nodes = document.createTreeWalker(document.querySelector(selector), NodeFilter.SHOW_TEXT);
    const words = [];
    for (let node; (node = nodes.nextNode()); ) {
        for (const {0: word, index} of node.data.matchAll(/\S+/g)) {
            const range = new Range();
            range.setStart(node, index);
            range.setEnd(node, index + word.length);
            words.push([word, range.getBoundingClientRect().left]);
        }
    }
    return words.sort((one, other) => other[1] - one[1]).map(([word]) => word).join(' ');
}"""


@pytest.mark.parametrize("text", ["12 صدفة و 7 أخرى تساوي 19 صدفات", "3 כדורים ועוד 15 הם 18 יחד"], ids=["arabic", "hebrew"])
async def test_right_to_left_text_keeps_its_order(page, text):
    tokens = [{"origin": ("accepted", "bonus")[at % 2], "text": f"{word} "} for at, word in enumerate(text.split())]
    await exchange(page, text, {"choices": [{"delta": {"content": text}}], "dsd": {"tokens": tokens}})
    for _ in ("Markdown", "token colours"):
        for selector in (".user", ".content"):
            assert await page.evaluate(f"({RIGHT_TO_LEFT})('{selector}')") == text
        await page.click("#colours")


# -- the swarm -----------------------------------------------------------------------------------------------------------


async def plain_texts(page, selector):
    return [text.replace("\xa0", " ") for text in await page.texts(selector)]


async def test_the_pipeline_shows_each_hop_and_stage(homes, page):
    times = ["10.0 ms", "11.0 ms", "16.0 ms", "14.0 ms", "22.0 ms", "19.0 ms", "30.0 ms"]
    assert await plain_texts(page, "#pipeline .time") == times
    assert await plain_texts(page, "#round span") == ["122 ms", "44.0 ms compute", "78.0 ms network"]
    assert await page.texts("#pipeline .tag") == ["direct", "port mapping", "behind NAT", "eagle3 draft head"]
    hops = ["tokens", "hidden states", "hidden states (direct, punched)", "sampled tokens"]
    assert await page.texts("#pipeline .hop > :first-child") == hops
    assert await page.texts("#pipeline-use") == ["for the next request"]
    assert {"reachability untested", "relay at 198.51.100.1:4100"} < set(await page.texts("#peers .facts span"))
    assert await page.texts("#peers .banned .problem") == ["<b>it is banned here</b>"]
    assert await plain_texts(page, "#relays span") == ["198.51.100.1:4100", "relay for 1 node"]

    route = ["203.0.113.8:4100", "192.168.1.5:4100"]
    await script_answers(page)
    await send(page, "first")
    await stream(page, {"choices": [{"delta": {"content": "one"}}], "dsd": {"route": route}}, end=False)
    assert await page.texts("#pipeline-use, #pipeline .address") == ["in use", route[0], f"{route[1]} #c"]
    assert await plain_texts(page, ".hop .time") == ["45.0 ms", "not measured yet", "30.0 ms"]
    assert "hidden states (relayed)" in await page.texts(".hop span")
    assert await page.texts("#round span") == []


async def test_lost_layers_are_shown(browser, target, new_swarm):
    await new_swarm.start(target, range(2))
    lost = await new_swarm.start(target, range(2, 4))
    async with (
        swarm_client(new_swarm.addresses, str(target), "none", timeout=2) as client,
        served(client, max_new_tokens=4) as gateway,
        ready_page(browser, gateway) as page,
    ):
        await ask(page, "hello")
        assert await page.texts("#pipeline-use, #pipeline .address") == ["of the last answer", *new_swarm.addresses]
        assert len(await page.texts("#coverage .once")) == 4
        await lost.kill()
        await page.until("document.querySelectorAll('#coverage .never').length === 2")
        await page.until("document.querySelector('#peers .unreachable .problem')")
        assert await page.texts("#pipeline li") == []
        assert await page.texts("#ready") == ["not ready"]
        await ask(page, "hello again")
        assert "DSD is running" in (await page.texts(".error"))[0]
        await screenshot(page, "lost")
