"""The gateway keeps the page's chats, each for one person, and runs their answers. No browser is involved."""

import asyncio
import json
import re
import sqlite3
from contextlib import aclosing, closing, contextmanager
from functools import partial

import httpx
import pytest
import pytest_asyncio

from dsd_client.chat_store import database
from dsd_client.chat_store import store as store_module
from dsd_client.chat_store.chat_rows import ChatRows
from dsd_client.chat_store.errors import ChatConflict
from dsd_client.chat_store.records import Answer, Output, Turn
from dsd_client.chat_store.store import ChatStore
from dsd_client.chat_store.writers import Writer
from dsd_client.gateway.app import create_app
from dsd_client.gateway.chats import bodies, running_answer, watching
from dsd_client.gateway.chats.person_chats import MAX_RUNNING
from dsd_client.gateway.config import AdmissionConfig
from dsd_client.gateway.http import backlog
from dsd_core.errors import StorageFull
from tests.client.gateway.answer_script import FAILURE, scripted_answers, thought
from tests.client.gateway.chat_visitor import Visitor, attachment, visitor
from tests.client.gateway.conftest import served
from tests.conftest import eventually

slow = pytest.mark.faults("web")

OLD_TURN = {
    "prompt": "hi",
    "images": ["a1.i", "a1.lost"],
    "reasoning": {"text": "", "origins": []},
    "content": {"text": "Hello", "origins": [["bonus", 5]]},
    "finish": "interrupted",
    "error": {"message": "too long", "longerContext": "run this"},
    "stats": {"new_tokens": 2},
    "route": [],
}
OLD = {
    "version": 2,
    "id": "a1",
    "updated": 7,
    "turns": [OLD_TURN],
    "files": {"a1.i": {"content": "AAEC", "media_type": "image/png"}},
}


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def gateway(tmp_path_factory):
    """A gateway without a swarm, whose API key everybody shares."""
    async with served(None, api_key="shared", data_dir=tmp_path_factory.mktemp("chats")) as opened:
        yield opened


@pytest.fixture
def data_dir(gateway):
    return gateway.gateway.config.data_dir


@pytest_asyncio.fixture(loop_scope="session")
async def script():
    with scripted_answers() as opened:
        yield opened


def visiting(gateway, **options):
    return visitor(gateway.url, Authorization="Bearer shared", **options)


@pytest_asyncio.fixture(loop_scope="session")
async def guest(gateway):
    async with visiting(gateway) as opened:
        yield opened


@pytest_asyncio.fixture(loop_scope="session")
async def owner(gateway, data_dir):
    async with visiting(gateway, is_owner=True) as opened:
        yield opened
        for chat in await opened.chats():
            await opened.post(f"{chat['id']}/delete")


async def exchange(person, script, prompt, *answer, chat=None, finish="stop", **fields):
    chat = await person.send(prompt, chat, **fields)
    await script.completions[-1].send(*answer, finish=finish)
    await person.ended(chat)
    return chat


async def steer(person, chat, action, index=-1, **fields):
    shown = await person.ended(chat)
    await person.post(
        f"{chat}/{action}", **{"turn": shown["turns"][index]["id"], "seen": shown["seen"], "options": {}} | fields
    )


@contextmanager
def without_chats_and_records(reading, path):
    """Yield a view of the store that fails a query of a header or a record."""
    with reading(path) as connection:
        connection.set_authorizer(
            lambda _, table, column, *__: sqlite3.SQLITE_DENY * (table == "records" or column == "header")
        )
        yield connection


async def contents(script):
    return [message["content"] for message in (await script.completions[-1].request())["messages"]]


def on_disk(data_dir):
    return b"".join(path.read_bytes() for path in data_dir.rglob("*") if path.is_file())


# -- people --------------------------------------------------------------------------------------------------------------


async def test_the_cookie_is_lasting_hidden_from_scripts_and_renewed_unchanged(gateway):
    headers = {"Authorization": "Bearer shared", "X-DSD-Page": "1"}
    async with httpx.AsyncClient(base_url=f"{gateway.url}/v1/dsd/chats/", headers=headers) as http:
        first, second = await http.post("session"), await http.post("session", headers={"Origin": "https://chat.example.org"})
    cookie, *attributes = first.headers["Set-Cookie"].split("; ")
    assert re.fullmatch(r"dsd_chats_\w+=[0-9a-f]{64}", cookie)
    assert attributes == ["HttpOnly", "Max-Age=34560000", "SameSite=strict"]
    assert second.headers["Set-Cookie"] == f"{first.headers['Set-Cookie']}; Secure"
    assert first.json()["unsettled_seconds"] > 30


async def test_a_second_cookie_from_a_tab_that_opened_at_once_hides_no_chat(gateway, guest, script):
    await exchange(guest, script, "first", "one")
    async with visiting(gateway) as other_tab:
        both = "; ".join(f"{name}={value}" for each in (guest, other_tab) for name, value in each.http.cookies.items())
        assert [chat["title"] for chat in (await guest.http.get("", headers={"Cookie": both})).json()["chats"]] == ["first"]
        kept, dropped = (await guest.http.post("session", headers={"Cookie": both})).headers.get_list("Set-Cookie")
    assert (kept.startswith(both.partition(";")[0]), "Max-Age=0" in dropped) == (True, True)


async def test_nobody_sees_anothers_chats_on_the_page_or_on_the_disk(gateway, guest, owner, script, data_dir):
    secret_file = attachment("document", b"[File: zebra.txt] quagga", name="zebra.txt")
    chat = await exchange(guest, script, "okapi?", "pangolin", attachments=[secret_file])
    [turn] = (await guest.ended(chat))["turns"]
    await exchange(owner, script, "mine", "yes")
    async with visiting(gateway) as other:
        await exchange(other, script, "theirs", "yes")
        assert [await each.titles() for each in (guest, owner, other)] == [["okapi?"], ["mine"], ["theirs"]]
        for stranger in owner, other:
            assert (await stranger.ended(chat), await stranger.post("search", query="okapi")) == (None, [])
            for path in f"attachments/{turn['documents'][0]['key']}", "export/md":
                assert (await stranger.http.get(f"{chat}/{path}")).status_code == 400
            await stranger.refusal(f"{chat}/update", title="taken")
            await stranger.refusal("messages", chat=chat, prompt="more", options={})
            await stranger.post(f"{chat}/delete")
    assert await guest.texts(chat) == [("okapi?", "pangolin")]
    [secret] = guest.http.cookies.values()
    callers = [completion.caller for completion in script.completions]
    assert len(set(callers)) == 3
    hidden = [b"okapi", b"pangolin", b"zebra", b"quagga", secret.encode(), bytes.fromhex(secret), callers[0].encode()]
    assert [text for text in hidden if text in on_disk(data_dir)] == []


async def test_chats_need_the_api_key_the_pages_header_and_a_cookie(gateway, guest):
    for name, status in ("Authorization", 401), ("X-DSD-Page", 400), ("Cookie", 400):
        request = guest.http.build_request("POST", "search", json={"query": "a"})
        del request.headers[name]
        assert (await guest.http.send(request)).status_code == status
    asked = {
        "Origin": "http://localhost:3000",
        "Access-Control-Request-Method": "GET",
        "Access-Control-Request-Headers": "x-dsd-page",
    }
    assert "Access-Control-Allow-Credentials" not in (await guest.http.options("", headers=asked)).headers
    assert (await guest.http.get("")).headers["Cache-Control"] == "no-store"


async def test_a_browser_that_gets_the_owners_key_brings_its_chats_and_its_running_answer(
    gateway, guest, owner, script, data_dir
):
    done = await exchange(guest, script, "first", "one", attachments=[attachment("image", b"pixels", media_type="image/png")])
    running = await guest.send("second")
    await script.completions[-1].send("half")
    async with visiting(gateway, is_owner=True, cookies=guest.http.cookies):
        assert [bool(chat["answer"]) for chat in await owner.chats()] == [True, False]
    await script.completions[-1].send(" and the rest", finish="stop")
    assert await owner.texts(running) == [("second", "half and the rest")]
    [key] = (await owner.ended(done))["turns"][0]["images"]
    assert (ChatStore(data_dir).attachment(done, key), await guest.titles()) == (b"pixels", [])


async def test_a_disk_too_full_to_move_a_browsers_chats_still_lets_the_owner_in(gateway, guest, owner, script, monkeypatch):
    def refuse(*_):
        raise StorageFull("the disk is full", "free some space")

    await exchange(guest, script, "as a guest", "one")
    await exchange(owner, script, "as the owner", "two")
    owner.http.cookies = guest.http.cookies
    with monkeypatch.context() as full:
        full.setattr(ChatRows, "copy_to", refuse)
        assert "the disk is full" in (await owner.post("session"))["problem"]
    assert await owner.titles() == ["as the owner"]
    assert ((await owner.post("session"))["problem"], await owner.titles()) == ("", ["as the owner", "as a guest"])


async def test_a_chat_goes_on_between_the_page_and_the_terminals_store(owner, script, data_dir):
    chat, terminal = await exchange(owner, script, "first", "one"), ChatStore(data_dir)
    mark = (await owner.http.get("")).json()["mark"]
    terminal.add_turn(chat, Turn("t", terminal.header(chat).head, "second", answer=Answer(Output("two"), finish="stop")))
    assert (await owner.http.get("", params={"known": mark})).json()["mark"] != mark
    await exchange(owner, script, "third", "three", chat=chat)
    assert await contents(script) == ["first", "one", "second", "two", "third"]
    assert [turn.answer.content.text for turn in terminal.read(chat).path] == ["one", "two", "three"]


@slow
async def test_a_paired_device_and_the_first_port_share_a_persons_bound_and_answers(gateway, guest, script):
    chat = await guest.send("first")
    transport = httpx.ASGITransport(create_app(gateway.state, "paired"))
    headers = {"Authorization": "Bearer paired", "X-DSD-Page": "1"}
    async with httpx.AsyncClient(
        transport=transport, base_url=guest.http.base_url, headers=headers, cookies=guest.http.cookies
    ) as http:
        await Visitor(http).post(f"{chat}/stop")
    assert [turn["finish"] for turn in (await guest.ended(chat))["turns"]] == ["stopped"]


# -- answers -------------------------------------------------------------------------------------------------------------


async def test_an_answer_runs_without_a_watcher_and_a_late_one_gets_all_of_it_once(guest, script):
    chat = await guest.send("first")
    await script.completions[-1].send(thought("hm"), "half")
    async with aclosing(guest.events(chat)) as events:
        [turn] = (await anext(events))["chat"]["turns"]
        assert (turn["reasoning"]["text"], turn["content"]["text"]) == ("hm", "half")
        await script.completions[-1].send(" of")
        assert (await anext(events))["delta"]["content"]["text"] == " of"
    await script.completions[-1].send(" it", finish="stop")
    assert await guest.texts(chat) == [("first", "half of it")]


async def test_a_running_answer_goes_on_streaming_into_its_own_turn_after_a_terminal_has_added_one(owner, script, data_dir):
    chat = await owner.send("page")
    store = ChatStore(data_dir)
    store.add_turn(chat, Turn("t", store.header(chat).head, "terminal", answer=Answer(Output("two"), finish="stop")))
    async with aclosing(owner.events(chat)) as events:
        shown = (await anext(events))["chat"]
        assert shown["turn"] == shown["turns"][0]["id"]
        await script.completions[-1].send("one")
        assert (await anext(events))["delta"]["content"]["text"] == "one"
        await owner.post(f"{chat}/stop")
    assert await owner.texts(chat) == [("page", "one"), ("terminal", "two")]


async def test_a_terminals_running_answer_is_shown_as_such_and_cannot_be_continued_until_its_writer_is_gone(
    owner, script, data_dir
):
    chat, store = await exchange(owner, script, "first", "one"), ChatStore(data_dir)
    with closing(Writer("terminal")) as writer:
        store.add_turn(chat, Turn("t", store.header(chat).head, "second"), writer=writer)
        store.append_answer(chat, "t", Answer(Output("half")), writer)
        listed = (await owner.http.get("")).json()
        assert [(each["is_running"], each["answer"]) for each in listed["chats"]] == [(True, None)]
        assert [turn["writer"] for turn in (await owner.ended(chat))["turns"]] == [None, "terminal"]
        assert "still being written in a terminal" in await owner.refusal(f"{chat}/continue", turn="t", options={})
    [dead] = (await owner.http.get("", params={"known": listed["mark"]})).json()["chats"]
    assert (dead["is_running"], dead["revision"] == listed["chats"][0]["revision"]) == (False, False)
    await steer(owner, chat, "continue")
    await script.completions[-1].send(" of it", finish="stop")
    assert await owner.texts(chat) == [("first", "one"), ("second", "half of it")]


async def test_a_poll_that_finds_no_change_reads_no_chat(owner, script, monkeypatch):
    await exchange(owner, script, "first", "one")
    mark = (await owner.http.get("")).json()["mark"]
    with monkeypatch.context() as patch:
        patch.setattr(watching, "LIST_WAIT_SECONDS", 0)
        patch.setattr(database, "reading", partial(without_chats_and_records, database.reading))
        assert (await owner.http.get("", params={"known": mark})).json() == {"mark": mark, "is_owner": True}


async def test_a_message_or_an_edit_that_is_sent_again_is_stored_and_answered_once(guest, script):
    first, second, edit = "a" * 16, "b" * 16, "c" * 16
    for fields in {"id": first}, {"id": second, "chat": first}:
        assert [await guest.send("hello", **fields) for _ in range(2)] == [first, first]
        await script.completions[-1].send("yes", finish="stop")
        assert len(await guest.texts(await guest.send("hello", **fields))) == len(script.completions)
    for _ in range(2):
        await guest.post(f"{first}/edit", turn=second, id=edit, prompt="bye", options={})
    await script.completions[-1].send("yes", finish="stop")
    assert (await guest.ended(first))["turns"][-1]["versions"] == [second, edit]
    await guest.post(f"{first}/delete")
    await guest.send("hello", id=first)
    assert (await guest.chats(), len(script.completions)) == ([], 3)


async def test_a_person_has_four_answers_at_a_time_and_one_in_each_chat(gateway, guest, script):
    chats = [await guest.send(f"chat {number}") for number in range(MAX_RUNNING)]
    assert "4 answers are running" in await guest.refusal("messages", 429, prompt="fifth", options={})
    assert "an answer is running in this" in await guest.refusal("messages", chat=chats[0], prompt="more", options={})
    async with visiting(gateway) as other:
        await exchange(other, script, "mine", "yes")
    await guest.post(f"{chats[0]}/stop")
    await guest.send("fifth")
    assert len(await guest.chats()) == 5


async def test_of_two_messages_that_arrive_at_once_one_is_refused(guest, script):
    chat = await exchange(guest, script, "first", "one")
    sends = [guest.http.post("messages", json={"chat": chat, "prompt": text, "options": {}}) for text in "ab"]
    assert sorted(response.status_code for response in await asyncio.gather(*sends)) == [200, 400]


@pytest.mark.parametrize("deleter", ["page", "terminal on a disk without locks"])
async def test_a_chat_that_is_deleted_in_mid_answer_stays_deleted_and_leaves_the_disk(
    owner, script, data_dir, deleter, monkeypatch
):
    chat = await owner.send("aardvark?")
    await script.completions[-1].send("axolotl")
    with pytest.raises(ChatConflict, match="still being written on the web page"):
        await asyncio.to_thread(ChatStore(data_dir).delete, chat)
    if deleter != "page":
        monkeypatch.setattr("dsd_client.chat_store.writers.try_lock", lambda *_, **__: True)
    await (owner.post(f"{chat}/delete") if deleter == "page" else asyncio.to_thread(ChatStore(data_dir).delete, chat))
    assert await owner.ended(chat) is None
    await asyncio.wait_for(script.completions[-1].is_closed.wait(), 60)
    assert (await owner.chats(), b"aardvark" in on_disk(data_dir), b"axolotl" in on_disk(data_dir)) == ([], False, False)


@slow
async def test_the_swarms_answer_is_that_of_the_api_which_stores_nothing(client, tmp_path):
    async with served(client, data_dir=tmp_path) as gateway, visitor(gateway.url) as guest, gateway.openai() as openai:
        options = {"temperature": 0, "max_tokens": 12}
        expected = await openai.chat.completions.create(
            model=gateway.model, messages=[{"role": "user", "content": "hi"}], **options
        )
        assert (await guest.chats(), on_disk(tmp_path)) == ([], b"")
        chat = await guest.send("hi", options=options)
        assert await guest.texts(chat) == [("hi", expected.choices[0].message.content)]
        assert (await guest.ended(chat))["turns"][0]["stats"]["context_length"] == await client.context_length()


@slow
@pytest.mark.parametrize("limit", ["admission", "backlog"])
async def test_the_gateways_limits_apply_to_the_pages_answers(client, monkeypatch, limit):
    async with served(client, admission=AdmissionConfig(1, 0)) as gateway, visitor(gateway.url) as guest:
        if limit == "backlog":
            monkeypatch.setattr(backlog, "MIN_BACKLOG_REQUESTS", 0)
            monkeypatch.setattr(backlog, "MAX_BACKLOG_BYTES", 1000)
        with gateway.gateway.admission.admitted(int(limit == "admission"), "another"):
            [turn] = (await guest.ended(await guest.send("hi " * 400)))["turns"]
    assert {"admission": "completions are running", "backlog": "MiB are open"}[limit] in turn["error"]["message"]


@slow
async def test_a_gateway_that_stops_saves_what_has_arrived(script, tmp_path):
    async with (
        served(None, data_dir=tmp_path) as gateway,
        visitor(gateway.url, is_owner=True) as owner,
    ):
        chat = await owner.send("first")
        await script.completions[-1].send("half")
    [turn] = ChatStore(tmp_path).read(chat).turns
    assert (turn.answer.content.text, turn.answer.finish) == ("half", "interrupted")


# -- steering ------------------------------------------------------------------------------------------------------------


async def test_a_regeneration_that_is_stopped_keeps_the_finished_answer_as_a_version(guest, script):
    chat = await exchange(guest, script, "first", "one")
    await steer(guest, chat, "regenerate")
    await script.completions[-1].send("ano")
    await guest.post(f"{chat}/stop")
    [turn] = (await guest.ended(chat))["turns"]
    assert (turn["content"]["text"], turn["finish"], len(turn["versions"])) == ("ano", "stopped", 2)
    await guest.post(f"{chat}/select", turn=turn["versions"][0])
    await exchange(guest, script, "second", "two", chat=chat)
    assert await contents(script) == ["first", "one", "second"]


@pytest.mark.parametrize("action", ["regenerate", "continue"])
async def test_an_attempt_that_gives_no_text_leaves_the_answer_as_it_was(guest, script, action):
    chat = await exchange(guest, script, "first", "one", finish="length")
    await steer(guest, chat, action)
    await script.completions[-1].send(FAILURE, finish="stop")
    [turn] = (await guest.ended(chat))["turns"]
    assert (turn["content"]["text"], turn["finish"], len(turn["versions"]), turn["error"]) == (
        "one",
        "length",
        1,
        FAILURE["error"],
    )


@pytest.mark.parametrize("action", ["regenerate", "continue"])
async def test_an_attempt_that_gives_no_text_keeps_what_a_terminal_has_finished_meanwhile(owner, script, data_dir, action):
    chat = await exchange(owner, script, "first", "half", finish="length")
    turn = ChatStore(data_dir).header(chat).head
    await steer(owner, chat, action)
    ChatStore(data_dir).save_answer(chat, turn, Answer(Output("half, and the rest"), finish="stop"))
    await owner.post(f"{chat}/stop")
    assert await owner.texts(chat) == [("first", "half, and the rest")]


async def test_an_edit_keeps_the_attachments_and_the_earlier_version_with_what_followed_it(guest, script):
    chat = await exchange(guest, script, "first", "one", attachments=[attachment("document", b"[File]", name="a.txt")])
    await exchange(guest, script, "second", "two", chat=chat)
    await steer(guest, chat, "edit", 0, prompt="1st")
    assert await contents(script) == ["[File]\n1st"]
    await script.completions[-1].send("uno", finish="stop")
    assert await guest.texts(chat) == [("1st", "uno")]
    await steer(guest, chat, "remove")
    assert await guest.texts(chat) == [("first", "one"), ("second", "two")]
    await steer(guest, chat, "remove", 0)
    assert await guest.chats() == []


async def test_forgetting_old_turns_affects_one_version_and_can_be_undone(guest, script):
    chat = await exchange(guest, script, "first", "one")
    await exchange(guest, script, "second", "two", chat=chat)
    await exchange(guest, script, "third", "thr", chat=chat, finish="length")
    await steer(guest, chat, "regenerate", first_turn=2)
    await script.completions[-1].send("three", finish="stop")
    await guest.ended(chat)
    await exchange(guest, script, "fourth", "four", chat=chat)
    assert await contents(script) == ["third", "three", "fourth"]
    await steer(guest, chat, "edit", 1, prompt="2nd")
    assert await contents(script) == ["first", "one", "2nd"]
    await script.completions[-1].send("dos", finish="stop")
    await guest.post(f"{chat}/select", turn=(await guest.ended(chat))["turns"][1]["versions"][0])
    assert (await guest.ended(chat))["first_turn"] == 2
    await steer(guest, chat, "remember")
    await exchange(guest, script, "fifth", "five", chat=chat)
    assert (await contents(script))[::2] == ["first", "second", "third", "fourth", "fifth"]


async def test_a_tab_that_has_missed_a_message_cannot_remove_it_with_the_one_before(guest, script):
    chat = await exchange(guest, script, "first", "one")
    stale = await guest.ended(chat)
    await exchange(guest, script, "second", "two", chat=chat)
    assert "has changed in another place" in await guest.refusal(
        f"{chat}/remove", turn=stale["turns"][0]["id"], seen=stale["seen"]
    )


async def test_a_tab_that_has_missed_a_message_cannot_regenerate_the_one_before(guest, script):
    chat = await exchange(guest, script, "first", "one")
    [turn] = (await guest.ended(chat))["turns"]
    await exchange(guest, script, "second", "two", chat=chat)
    assert "has changed in another place" in await guest.refusal(f"{chat}/regenerate", turn=turn["id"], options={})


# -- bad input -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "body",
    [
        b"{",
        b"\xff",
        b"[" * 100_000,
        b'{"prompt": "a", "options": {}, "other": [%s0]}' % (b"0," * 40_000),
        b'{"prompt": "", "options": {}}',
        b'{"prompt": "a", "options": {"max_tokens": 0}}',
        b'{"prompt": "a", "options": {}, "attachments": [{"kind": "image", "content": "*"}]}',
    ],
    ids=["cut", "not UTF-8", "nested", "many values", "empty", "limit", "not base64"],
)
async def test_a_malformed_message_is_refused_and_stores_nothing(guest, body):
    assert (await guest.http.post("messages", content=body)).status_code == 400
    assert await guest.chats() == []


async def test_half_an_emoji_is_replaced_in_a_message_a_title_and_a_search(guest, script):
    chat = await exchange(guest, script, "cut \ud83d", "one")
    await guest.post(f"{chat}/update", title="%_ \ud83d")
    assert await guest.texts(chat) == [("cut \ufffd", "one")]
    assert [hit["title"] for hit in await guest.post("search", query="%_ \ud83d")] == ["%_ \ufffd"]


async def test_uploads_beyond_the_gateways_memory_are_refused_and_release_it(guest, script, monkeypatch):
    monkeypatch.setattr(bodies, "MAX_HELD_BYTES", 1000)
    assert "too many uploads" in await guest.refusal("messages", 429, prompt="a" * 1000, options={})
    await exchange(guest, script, "a" * 800, "one")


async def test_a_full_quota_refuses_a_message_and_keeps_the_older_chats(guest, script, monkeypatch):
    chat = await exchange(guest, script, "first", "one")
    monkeypatch.setattr(store_module, "MAX_PERSON_BYTES", 5000)
    large = [attachment("image", bytes(range(256)) * 40)]
    refusal = await guest.refusal("messages", 507, prompt="large", attachments=large, options={})
    assert "your chats have reached their limit" in refusal
    assert (await guest.titles(), await guest.texts(chat)) == (["first"], [("first", "one")])


@slow
async def test_an_answer_that_a_full_disk_refuses_is_shown_exported_and_saved_later(owner, script, data_dir, monkeypatch):
    def refuse(*_, **__):
        raise StorageFull("the disk is full", "free some space")

    monkeypatch.setattr(running_answer, "RETRY_SECONDS", 0.01)
    chat = await owner.send("first")
    await script.completions[-1].send("half")
    await eventually(lambda: ChatStore(data_dir).read(chat).path[-1].answer.content.text == "half")
    with monkeypatch.context() as full:
        full.setattr(ChatStore, "append_answer", refuse)
        full.setattr(ChatStore, "save_answer", refuse)
        await script.completions[-1].send(" of it", finish="stop")
        assert await owner.texts(chat) == [("first", "half of it")]
        assert [each["unsaved"] for each in await owner.chats()] == ["the disk is full; free some space"]
        assert "the disk is full" in await owner.refusal("messages", chat=chat, prompt="more", options={})
        assert "half of it" in (await owner.http.get(f"{chat}/export/md")).text
    await eventually(lambda: ChatStore(data_dir).read(chat).path[-1].answer.content.text == "half of it")


async def test_an_import_is_whole_happens_once_and_does_not_undo_a_deletion(guest):
    for _ in range(2):
        await guest.post("import", **OLD)
    assert await guest.titles() == ["hi"]
    [turn] = (await guest.ended("a1"))["turns"]
    assert turn["error"] == {"message": "too long", "longer_context": "run this"}
    assert all(turn[name] == OLD_TURN[name] for name in OLD_TURN.keys() - {"error"})
    found, lost = [await guest.http.get(f"a1/attachments/{key}") for key in turn["images"]]
    assert (found.content, found.headers["Content-Type"], lost.status_code) == (b"\0\1\2", "application/octet-stream", 204)
    await guest.post("a1/delete")
    await guest.post("import", **OLD)
    assert await guest.chats() == []


async def test_an_imported_answer_with_too_many_origins_keeps_its_text(guest, monkeypatch):
    monkeypatch.setattr("dsd_client.gateway.chats.browser_import.MAX_ORIGINS", 2)
    content = {"text": "abcde", "origins": [["accepted", 1]] * 5}
    await guest.post("import", **OLD | {"turns": [OLD_TURN | {"content": content}]})
    [turn] = (await guest.ended("a1"))["turns"]
    assert turn["content"] == {"text": "abcde", "origins": [["accepted", 1]] * 2}


async def test_parsing_an_import_offers_the_gil_at_each_origin(guest, monkeypatch):
    numbers = []
    monkeypatch.setattr(bodies, "_integer", lambda digits: numbers.append(digits) or int(digits))
    await guest.post("import", **OLD | {"turns": [OLD_TURN | {"content": {"text": "a" * 350, "origins": [["own", 7]] * 50}}]})
    assert numbers.count("7") >= 50


async def test_a_conversation_that_an_old_tab_has_changed_since_its_import_becomes_a_second_chat(guest, script):
    await guest.post("import", **OLD)
    await exchange(guest, script, "on the new page", "one", chat="a1")
    for _ in range(2):
        await guest.post("import", **OLD | {"turns": [OLD_TURN, OLD_TURN | {"prompt": "on the old page"}]})
    assert [(await guest.texts(chat["id"]))[1][0] for chat in await guest.chats()] == ["on the new page", "on the old page"]


@slow
async def test_a_conversation_with_more_attachments_than_an_apis_body_may_have_is_imported(guest):
    photo = attachment("image", bytes(range(256)) * 4096, media_type="image/jpeg")
    keys = [f"a1.{number}" for number in range(20)]
    await guest.post("import", **OLD | {"turns": [OLD_TURN | {"images": keys}], "files": dict.fromkeys(keys, photo)})
    assert json.dumps((await guest.http.get("a1/export/json")).json()).count(photo["content"]) == 20
