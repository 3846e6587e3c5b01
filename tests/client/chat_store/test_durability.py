"""The store under several writers, SIGKILL and a full disk, and what deleted chats leave in its file."""

import random
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from dsd_client.chat_store import database
from dsd_client.chat_store.errors import StoreUnavailable
from dsd_client.chat_store.records import Answer, Output, Turn, new_id
from dsd_client.chat_store.store import ChatStore
from dsd_core.errors import UsageError
from dsd_core.network import private_file
from tests.client.chat_store.sample_chats import ADA, RESERVE, chat, on_disk, said

PRELUDE = """
import os, sys
from pathlib import Path
from dsd_client.chat_store.records import *
from dsd_client.chat_store.store import ChatStore
from dsd_client.chat_store.talks import migrate_talks
from tests.client.chat_store.sample_chats import *
folder = Path(sys.argv[1])
store = ChatStore(folder)
"""
WRITER = """
print(flush=True), input()
assert migrate_talks(folder) == []
store.add(chat("shared", "first"))
for number in range(10):
    store.add_turn("shared", turn := Turn(new_id(), store.header("shared").head, f"{os.getpid()} {number}"))
    store.append_answer("shared", turn.id, said("yes"))
    ChatStore(folder, ADA).add(chat(turn.id, "a guest's"))
"""
ENDLESS_WRITER = """
while True:
    store.add(chat(chat_id := new_id(), "large"), {"p": bytes(3 << 20)})  # It spills from SQLite's cache into the file.
    print(chat_id, flush=True)
"""
ON_A_SMALL_DISK = """
from contextlib import suppress
from dsd_client.chat_store.guests import delete_guest, list_guests
from dsd_core.errors import StorageFull
def fill():
    with suppress(OSError), open(folder / "filler", "ab", buffering=0) as filler:
        filler.write(bytes(20 << 20))
store.add(chat("old", "older", "second"))
store.add(chat("photo", "look"), {"p": bytes(2 << 20)})
ChatStore(folder, ADA).add(chat("guest", "visit"))
store.add(chat("long", *["long"] * 300))
store.add(chat("new", "newer"), {"p": bytes(2 << 20)})
(folder / "chat_history").touch(0o600)
(folder / "chat_history").write_text("\\n# time\\n+look\\n\\n# time\\n+other\\n")
for write in (lambda: store.add(chat("x", "x" * (3 << 20))), lambda: store.save_answer("old", "0", said("x" * (9 << 20)))):
    try:
        write()
    except StorageFull as error:
        print(error)
fill(), store.remove_turn(store.read("old"), "1")
fill(), delete_guest(folder, *list_guests(folder))
for chat_id in "photo", "long", "new":
    fill(), store.delete(chat_id)
fill()
print([turn.answer.content.text for header in store.headers() for turn in store.read(header.id).turns], list_guests(folder))
print((folder / "chat_history").read_text().split())
"""
ON_A_FULL_DISK_AFTER_AN_UPGRADE = """
(folder / "chats.sqlite3").touch(0o600)
(folder / "chats.sqlite3").write_bytes(Path("tests/stored_formats/chats/5de97c0c.sqlite3").read_bytes())
with open(folder / "filler", "wb", buffering=0) as filler:
    filler.write(bytes(20 << 20))
"""
KILLED_UPGRADE = """
from dsd_client.chat_store import database, schema
database.SETTINGS += ("PRAGMA cache_size = 1",)  # Changed pages then reach the file before the commit.
upgrade = schema.upgrade
schema.upgrade = lambda *arguments: (upgrade(*arguments), os._exit(9))
store.headers()
"""
WAITING = "print(flush=True), input()\n"
PRINT_ANSWERS = "print([turn.answer.content.text for header in store.headers() for turn in store.read(header.id).path])\n"
FROZEN_ANSWERS = ["re: first", "in two parts", "re: one", "re: two", "anew"]


def start(code, folder):
    command = [sys.executable, "-c", PRELUDE + code, str(folder)]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


@pytest.mark.faults("commands")
def test_processes_that_create_migrate_and_write_at_once_lose_nothing(tmp_path):
    old = b'{"version": 1, "model": "m", "manifest": "", "system": null, "tokens": [], "text": "", "messages": [%s]}'
    for number in range(5):
        private_file.replace(
            tmp_path / "talks" / f"2026-01-31-174502-{number:04}.json", old % b'{"role": "user", "content": "a"}'
        )
    with ExitStack() as cleanup:
        writers = [cleanup.enter_context(start(WRITER, tmp_path)) for _ in range(3)]
        assert [writer.stdout.readline() for writer in writers] == ["\n"] * 3
        for writer in writers:
            print(file=writer.stdin, flush=True)
        assert [writer.wait() for writer in writers] == [0] * 3
    _, *turns = ChatStore(tmp_path).read("shared").turns
    assert len({turn.prompt for turn in turns if turn.answer == said("yes")}) == len(ChatStore(tmp_path, ADA).headers()) == 30
    assert len(ChatStore(tmp_path).headers()) == 6


@pytest.mark.faults("commands")
def test_sigkill_within_a_write_leaves_every_committed_chat_and_no_half_one(tmp_path):
    store, committed = ChatStore(tmp_path), set()
    file, journal = tmp_path / database.FILE_NAME, tmp_path / f"{database.FILE_NAME}-journal"
    for _ in range(3):
        with start(ENDLESS_WRITER, tmp_path) as writer:
            committed.add(writer.stdout.readline().strip())
            size = file.stat().st_size
            while writer.poll() is None and not (file.stat().st_size > size and journal.exists()):
                pass
            writer.kill()
            committed |= set(writer.stdout.read().split())
        listed = {header.id for header in store.headers()}
        assert committed <= listed
        assert all(
            store.read(each).path[0].prompt == "large" and store.attachment(each, "p") == bytes(3 << 20) for each in listed
        )
    assert store.add(chat("c", "afterwards"))
    assert sorted(tmp_path.iterdir()) == [file, tmp_path / RESERVE]


@pytest.mark.faults("commands")
def test_an_upgrade_that_is_killed_and_then_run_by_three_processes_at_once_loses_nothing(tmp_path):
    private_file.create(tmp_path / database.FILE_NAME, Path("tests/stored_formats/chats/5de97c0c.sqlite3").read_bytes())
    with start(KILLED_UPGRADE, tmp_path) as killed:
        assert killed.wait() == 9
    assert (tmp_path / f"{database.FILE_NAME}-journal").stat().st_size
    with ExitStack() as cleanup:
        readers = [cleanup.enter_context(start(WAITING + PRINT_ANSWERS, tmp_path)) for _ in range(3)]
        assert [reader.stdout.readline() for reader in readers] == ["\n"] * 3
        for reader in readers:
            print(file=reader.stdin, flush=True)
        assert [reader.stdout.read().strip() for reader in readers] == [str(FROZEN_ANSWERS)] * 3


def on_a_small_disk(code, folder):
    if not shutil.which("unshare") or subprocess.run(["unshare", "-rm", "true"]).returncode:
        pytest.skip("needs a mount namespace")
    mounted = 'mount -t tmpfs -o size=16m,mode=700 none "$2" && exec "$0" -c "$1" "$2"'
    command = ["unshare", "-rm", "sh", "-c", mounted, sys.executable, PRELUDE + code, str(folder)]
    return subprocess.check_output(command, text=True).splitlines()


@pytest.mark.faults("commands")
def test_a_full_disk_refuses_new_text_and_still_lets_every_chat_be_deleted(tmp_path):
    full = f"the disk of {tmp_path / database.FILE_NAME} is full; free some space there"
    assert on_a_small_disk(ON_A_SMALL_DISK, tmp_path) == [full, full, "['re: older'] []", "['#', 'time', '+other']"]


@pytest.mark.faults("commands")
def test_an_earlier_releases_store_opens_on_a_disk_too_full_to_upgrade_it(tmp_path):
    assert on_a_small_disk(ON_A_FULL_DISK_AFTER_AN_UPGRADE + PRINT_ANSWERS, tmp_path) == [str(FROZEN_ANSWERS)]


def test_sqlite_uses_the_private_journal_that_is_there_before_its_first_change(tmp_path):
    file, journal = tmp_path / database.FILE_NAME, tmp_path / f"{database.FILE_NAME}-journal"
    ChatStore(tmp_path).add(chat("c", "my secret"))
    with database.writing(file) as connection, journal.open("rb") as created:
        assert (journal.stat().st_size, journal.stat().st_mode & 0o777) == (0, 0o600)
        connection.execute("DELETE FROM records")
        assert b"my secret" in created.read()
    assert not journal.exists()


@pytest.mark.faults("commands")
def test_no_deleted_chat_leaves_text_however_the_writes_were_interleaved(tmp_path, monkeypatch):
    monkeypatch.setattr(database, "SETTINGS", (*database.SETTINGS, "PRAGMA synchronous = OFF"))
    draw, store, heads = random.Random(0), ChatStore(tmp_path), {}
    for step in range(3000):
        action = draw.random() if heads else 0
        name = f"<chat {step}>" if action < 0.12 else draw.choice(list(heads))
        text = name * draw.choice([1, 3, 10, 40, 100, 900])
        if action < 0.12:
            store.add(chat(name[6:-1], text))
            heads[name] = "0"
        elif action < 0.3:
            store.add_turn(name[6:-1], turn := Turn(new_id(), heads[name], text))
            heads[name] = turn.id
        elif action < 0.9:
            (store.append_answer if action < 0.7 else store.save_answer)(name[6:-1], heads[name], Answer(Output(text)))
        else:
            store.delete(name[6:-1])
            del heads[name]
            assert name.encode() not in on_disk(tmp_path)


def test_a_store_that_stays_locked_says_so(tmp_path, monkeypatch):
    monkeypatch.setattr(database, "LOCK_TIMEOUT_SECONDS", 0.01)
    ChatStore(tmp_path).add(chat("c", "one"))
    with database.writing(tmp_path / database.FILE_NAME), pytest.raises(StoreUnavailable, match="locked"):
        ChatStore(tmp_path).add(chat("d", "two"))


def test_a_store_that_other_users_can_read_is_refused(tmp_path):
    ChatStore(tmp_path).add(chat("c", "one"))
    (tmp_path / database.FILE_NAME).chmod(0o644)
    with pytest.raises(UsageError, match="chmod go-r"):
        ChatStore(tmp_path).headers()
