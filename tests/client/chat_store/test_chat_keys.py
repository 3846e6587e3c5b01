"""Each chat has a secret for its cached prefixes, which every kind of deletion destroys."""

import errno
import os
import time

import pytest

from dsd_client.chat_store.chat_keys import FOLDER, MAX_UNUSED_SECONDS
from dsd_client.chat_store.guests import list_guests
from dsd_client.chat_store.records import Chat, ChatHeader, Turn
from dsd_client.chat_store.saved_chats import OpenChat
from dsd_client.chat_store.store import ChatStore
from dsd_client.cli.commands.chat.guests import run_guests
from dsd_client.swarm.drafters.draft_cache import DraftCaches
from dsd_core.system import atomic_file

pytestmark = pytest.mark.quick

GUEST = bytes(range(32))


def with_chat(data_dir, secret=None):
    store = ChatStore(data_dir, secret)
    store.add(Chat(ChatHeader("chat", "A title", 1, "turn"), (Turn("turn", None, "Hello."),)))
    return store


def delete_as_owner(store, data_dir):
    [guest] = list_guests(data_dir)
    run_guests(data_dir, f"delete {guest.person[:4].hex()}", lambda _: True, store.keys.on_deleted)


DELETIONS = {
    "the chat": lambda store, _: store.delete("chat"),
    "its only turn": lambda store, _: store.remove_turn(store.read("chat"), "turn"),
    "a move to the owner": lambda store, _: store.move_to_owner(),
    "all of a guest's chats": delete_as_owner,
}


@pytest.fixture
def full_disk(monkeypatch):
    def refuse(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    return lambda: (monkeypatch.setattr(atomic_file, "writing", refuse), monkeypatch.setattr(os, "fsync", refuse))


def test_all_processes_get_one_secret_for_a_chat_and_another_for_any_other_chat_or_person(tmp_path):
    keys = [ChatStore(tmp_path, person).keys.of(chat) for person in (None, GUEST) for chat in ("a", "../b")]
    assert len({key.secret for key in keys}) == len({key.name for key in keys}) == 4
    assert ChatStore(tmp_path).keys.of("a") == keys[0]


@pytest.mark.parametrize("what", DELETIONS)
def test_a_deletion_destroys_the_secret_and_reports_the_chat(tmp_path, what):
    store, owners, reported = with_chat(tmp_path, GUEST), ChatStore(tmp_path).keys.of("chat"), []
    key, store.keys.on_deleted = store.keys.of("chat"), reported.append
    DELETIONS[what](store, tmp_path)
    assert reported == [key.name]
    assert [path.read_bytes() for path in (tmp_path / FOLDER).iterdir()] == [owners.secret]


def test_on_a_full_disk_a_secret_is_destroyed_and_a_new_chat_gets_none(tmp_path, full_disk):
    keys, reported = ChatStore(tmp_path).keys, []
    old, keys.on_deleted = keys.of("old"), reported.append
    full_disk()
    new = keys.of("new")
    keys.destroy("old"), keys.destroy("new")
    assert (new.secret, reported, list((tmp_path / FOLDER).iterdir())) == (b"", [old.name, new.name], [])


def test_a_chat_without_history_stores_no_secret_and_its_deletion_is_reported(tmp_path):
    current, reported = OpenChat(ChatStore(tmp_path), pytest.fail, writes=False), []
    key, current.store.keys.on_deleted = current.key(), reported.append
    current.delete()
    assert (key.secret, reported, list(tmp_path.iterdir())) == (b"", [key.name], [])


def test_a_new_secret_replaces_those_whose_prefixes_have_expired(tmp_path):
    keys = ChatStore(tmp_path).keys
    used, unused = keys.of("used"), keys.of("unused")
    for key in used, unused:
        os.utime(tmp_path / FOLDER / key.name, (time.time() - MAX_UNUSED_SECONDS - 1,) * 2)
    assert keys.of("used") == used
    new = keys.of("new")
    assert {path.name for path in (tmp_path / FOLDER).iterdir()} == {used.name, new.name}


def test_no_draft_cache_outlasts_a_chat_that_it_has_read(tmp_path):
    keys, caches = ChatStore(tmp_path).keys, DraftCaches()
    mine, others = caches.of("me", keys.of("secret")), caches.of("another", keys.of("other"))
    caches.forget_chats([keys.of("secret").name])
    assert (caches.of("me") is mine, caches.of("another") is others) == (False, True)
