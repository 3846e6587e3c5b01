"""Damage to the store of chats is reported, and never passes for an empty answer or a deleted chat."""

import asyncio
import random
import sqlite3
from contextlib import closing

import pytest

from dsd_client.chat_store import database
from dsd_client.chat_store.errors import ChatDamaged, ChatNotFound, StoreUnavailable
from dsd_client.chat_store.records import TokenState, Turn
from dsd_client.chat_store.schema import PAGE_BYTES
from dsd_client.chat_store.store import DAMAGED_TITLE, MISSING_ID, NOT_SEARCHED, ChatStore
from dsd_client.gateway.chats.person_chats import PersonChats, UserMessage
from dsd_client.gateway.http.sse import encode_event
from dsd_core.system.tasks import TaskSet
from tests.client.chat_store.sample_chats import ADA, BOB, FILES, NOTES, PHOTO, chat, on_disk, said

INDEX_LEAF = 10
"""The first byte of such a page in SQLite's file format."""


@pytest.fixture(params=[None, ADA], ids=["owner", "guest"])
def store(request, tmp_path):
    opened = ChatStore(tmp_path, request.param)
    opened.add(chat("c", "one", "two", attachments=(PHOTO, NOTES)), FILES)
    opened.append_answer("c", "1", said(" and more"))
    opened.add(chat("d", "one more"), tokens=TokenState("0", "ab12", (3, 1), "one more"))
    return opened


def execute(tmp_path, statement):
    with closing(sqlite3.connect(tmp_path / database.FILE_NAME, isolation_level=None)) as connection:
        connection.execute(statement)


def contents(store):
    """Return all that a person can read, or None if that reports damage."""
    try:
        headers = store.headers()
        if DAMAGED_TITLE in [header.title for header in headers]:
            return None
        files = [store.attachment("c", key) for key in FILES]
        return [(each.title, each.head, store.read(each.id).turns, store.token_state(each.id), files) for each in headers]
    except StoreUnavailable:
        return None


def test_a_damaged_chat_says_so_can_be_deleted_and_spares_the_others(store, tmp_path):
    execute(tmp_path, "UPDATE records SET body = (SELECT body FROM records WHERE chat = 2 AND kind = 'turn') WHERE chat = 1")
    with pytest.raises(ChatDamaged):
        store.read("c")
    assert [(hit.header.id, hit.excerpt) for hit in store.search("re: one")] == [("d", "re: one more"), ("c", NOT_SEARCHED)]
    execute(tmp_path, "UPDATE chats SET header = substr(header, 1, length(header) - 1) WHERE id = 'c'")
    assert [header.title for header in store.headers()] == [DAMAGED_TITLE, "one more"]
    store.delete("c")
    assert len(store.headers()) == 1


@pytest.mark.parametrize("kind", ["turn", "answer", "attachment"])
def test_a_missing_record_is_damage(store, tmp_path, kind):
    execute(
        tmp_path, f"DELETE FROM records WHERE number = (SELECT max(number) FROM records WHERE chat = 1 AND kind = '{kind}')"
    )
    for read in (lambda: store.read("c"), lambda: store.attachment("c", "n")):
        with pytest.raises(ChatDamaged):
            read()
    assert store.read("d").path[0].prompt == "one more"


def test_a_missing_chat_is_listed_as_damaged_until_it_is_given_up(store, tmp_path):
    execute(tmp_path, "DELETE FROM chats WHERE id = 'c'")
    store.add(chat("e", "later", updated=2))
    assert [header.id for header in store.headers()] == [MISSING_ID, "e", "d"]
    with pytest.raises(ChatDamaged):
        store.read("c")
    store.delete(MISSING_ID)
    assert ([header.id for header in store.headers()], b"The tide" in on_disk(tmp_path)) == (["e", "d"], False)
    with pytest.raises(ChatNotFound):
        store.read("c")


def test_a_file_that_has_lost_its_version_is_not_taken_for_an_empty_one(store, tmp_path):
    execute(tmp_path, "PRAGMA user_version = 0")
    with pytest.raises(StoreUnavailable, match="is damaged"):
        store.headers()


@pytest.mark.sampled("commands")
@pytest.mark.parametrize("flips", [30, 1500])
def test_a_flipped_bit_is_harmless_or_reported(store, tmp_path, flips):
    file, draw, whole = tmp_path / database.FILE_NAME, random.Random(0), contents(store)
    sound = file.read_bytes()
    used = [at for at, byte in enumerate(sound) if byte]
    for at, bit in [(draw.choice(used), draw.randrange(8)) for _ in range(flips)]:
        file.write_bytes(sound[:at] + bytes([sound[at] ^ 1 << bit]) + sound[at + 1 :])
        assert contents(store) in (whole, None), (at, bit)


@pytest.mark.parametrize("is_given_up", [False, True])
def test_a_new_chat_inherits_nothing_from_a_missing_one(store, tmp_path, is_given_up):
    execute(tmp_path, "DELETE FROM chats WHERE id = 'd'")
    if is_given_up:
        store.delete(MISSING_ID)
    store.add(chat("e", "later"))
    assert store.read("e").turns == chat("e", "later").turns


def test_nobody_gives_up_the_missing_chat_of_another_person(store, tmp_path):
    execute(tmp_path, "DELETE FROM chats WHERE id = 'c'")
    damaged = on_disk(tmp_path)
    ChatStore(tmp_path, BOB).delete(MISSING_ID)
    assert on_disk(tmp_path) == damaged


async def test_the_page_begins_a_chat_while_another_is_missing(store, tmp_path):
    async def complete(*_):
        yield encode_event({"choices": [{"delta": {"content": "yes"}, "finish_reason": "stop"}]})

    execute(tmp_path, "DELETE FROM chats WHERE id = 'c'")
    chats = PersonChats(store, tasks := TaskSet())
    await chats.begin("", UserMessage("e", "later", (), {}), complete)
    await asyncio.gather(*tasks)
    assert store.read("e").path[0].answer.content.text == "yes"


def as_version_1(tmp_path):
    for statement in "TABLE people", "TABLE chat_checksums", "TABLE writers", "INDEX chats_by_size":
        execute(tmp_path, f"DROP {statement}")
    execute(tmp_path, "PRAGMA user_version = 1")


def test_a_name_that_is_no_text_costs_the_upgrade_only_its_own_chat(store, tmp_path):
    as_version_1(tmp_path)
    execute(tmp_path, "UPDATE records SET name = CAST(x'b0' AS TEXT) WHERE chat = 1 AND kind = 'turn'")
    assert store.read("d").path[0].prompt == "one more"
    assert [(hit.header.id, hit.excerpt) for hit in store.search("re: one")] == [("d", "re: one more"), ("c", NOT_SEARCHED)]
    store.delete("c")
    assert [header.id for header in store.headers()] == ["d"]


def test_a_lost_page_of_the_index_costs_the_upgrade_only_the_chats_on_it(tmp_path):
    store, file = ChatStore(tmp_path), tmp_path / database.FILE_NAME
    store.add(chat("first", "one"))
    store.add(chat("long", *["more"] * 100))
    store.add(chat("last", "two"))
    as_version_1(tmp_path)
    content = bytearray(file.read_bytes())
    starts = range(0, len(content), PAGE_BYTES)
    [leaf] = [at for at in starts if content[at] == INDEX_LEAF and b"turn50" in content[at : at + PAGE_BYTES]]
    content[leaf : leaf + PAGE_BYTES] = bytes(PAGE_BYTES)
    file.write_bytes(content)
    store.add_turn("last", Turn("t", "0", "three"))
    assert [turn.prompt for name in ("first", "last") for turn in store.read(name).path] == ["one", "two", "three"]
    with pytest.raises(StoreUnavailable, match="damaged"):
        store.read("long")
