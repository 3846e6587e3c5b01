"""The chats that earlier releases kept in `talks` move into the store whole, and no file goes before that is durable."""

import json
import os
from pathlib import Path

import pytest

from dsd_client.chat_store import talks
from dsd_client.chat_store.store import ChatStore
from dsd_client.chat_store.talks import migrate_talks
from dsd_core.errors import StorageFull
from dsd_core.network import private_file
from tests.client.chat_store.sample_chats import on_disk, saved_chats

FIRST_FORMAT = Path(__file__).parent / "talks" / "version-1.json"
"""A chat as the first release that kept chats wrote it, without a checksum. It is never written anew."""
STORED_FORMATS = Path(__file__).parents[2] / "stored_formats"
RELEASED = [FIRST_FORMAT, STORED_FORMATS / "documents" / "chat.json", *sorted(STORED_FORMATS.glob("*/home/client/talks/*"))]


def write_file(data_dir, content, number=0):
    private_file.replace(path := data_dir / "talks" / f"2026-01-31-174502-{number:04}.json", content)
    os.utime(path, (1000 - number, 1000 - number))
    return path


def changed(**changes):
    return json.dumps(json.loads(FIRST_FORMAT.read_bytes()) | changes).encode()


@pytest.mark.parametrize("file", RELEASED, ids=lambda file: file.name)
def test_a_chat_of_any_release_resumes_exactly_as_it_was_saved(tmp_path, file):
    write_file(tmp_path, file.read_bytes())
    old = json.loads(file.read_bytes())
    [saved] = saved_chats(tmp_path)
    assert (saved.system, saved.messages) == (old["system"], old["messages"])
    assert (saved.manifest, list(saved.tokens), saved.text) == (old["manifest"], old["tokens"], old["text"])
    [header] = ChatStore(tmp_path).headers()
    assert (header.model, header.updated) == (old["model"], 1_000_000)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["chats.sqlite3", "chats.sqlite3-reserve"]


def test_reasoning_empty_answers_and_the_order_of_chats_are_kept(tmp_path):
    replies = {"content": "", "reasoning_content": "Hm."}, {"content": ""}, {"content": "Yes."}
    messages = [each for reply in replies for each in ({"role": "user", "content": "Well?"}, {"role": "assistant", **reply})]
    write_file(tmp_path, changed(messages=messages), 1)
    write_file(tmp_path, changed(system="newer"), 0)
    newer, older = saved_chats(tmp_path)
    assert (newer.system, older.messages) == ("newer", messages)


def test_a_file_stays_until_its_chat_is_stored_and_is_never_added_twice(tmp_path, monkeypatch):
    def full(*_):
        raise StorageFull("the disk is full", "free some space")

    files = [write_file(tmp_path, changed(), number) for number in range(2)]
    with monkeypatch.context() as patch:
        patch.setattr(ChatStore, "add", full)
        [problem] = migrate_talks(tmp_path)
    assert "the disk is full" in problem
    with monkeypatch.context() as patch:
        patch.setattr(talks, "_delete", lambda *_: None)  # A kill comes after the commit.
        migrate_talks(tmp_path)
    assert all(file.exists() for file in files)
    ChatStore(tmp_path).delete(ChatStore(tmp_path).headers()[0].id)
    assert len(saved_chats(tmp_path)) == 1, "the deleted chat does not return"
    assert not any(file.exists() for file in files)


def test_the_draft_of_a_killed_write_is_deleted_but_no_file_of_the_user(tmp_path):
    private_file.replace(tmp_path / "talks" / ".new-0123456789abcdef", b'{"messages": [{"content": "my secret')
    private_file.replace(tmp_path / "talks" / "my copy.json", changed())
    assert len(saved_chats(tmp_path)) == len(saved_chats(tmp_path)) == 1
    assert b"my secret" not in on_disk(tmp_path)
    assert (tmp_path / "talks" / "my copy.json").exists()


def user(**fields):
    return changed(messages=[{"role": "user", "content": "x", **fields}])


@pytest.mark.parametrize(
    "content",
    [
        *(b"", b"{", b"\xff\xfe", b"[]", b"null", b"[" * 100_000, FIRST_FORMAT.read_bytes()[:-40]),
        RELEASED[1].read_bytes().replace(b"Sand", b"Sane"),
        *(changed(version=2), changed(messages="hello"), changed(tokens=[1, -1]), changed(tokens=[True])),
        *(changed(tokens=None), changed(text=7), changed(model=None), changed(model="\x1b[2J")),
        *(user(role="root"), user(content=None), user(content="\ud800")),
        *(user(images=[{"at": 0, "url": "http://a"}]), user(images=[{"at": None, "url": "data:image/png;base64,AAAA"}])),
        *(user(documents=each) for each in (7, [7], [{"name": "a"}], [{"name": 7, "end": 0}], [{"name": "a", "end": "0"}])),
    ],
    ids=lambda content: repr(content[:20]),
)
def test_a_damaged_file_is_named_in_one_line_and_kept_and_the_others_move(tmp_path, content):
    damaged = write_file(tmp_path, content)
    write_file(tmp_path, changed(), 1)
    [problem] = migrate_talks(tmp_path)
    assert (damaged.name in problem, "\n" in problem, damaged.read_bytes()) == (True, False, content)
    assert [header.title for header in ChatStore(tmp_path).headers()] == ["hello there"]
