"""The page and a terminal write one chat: who owns a running answer, and that no text is lost unseen."""

import asyncio
import itertools
import random
import subprocess
import sys
from contextlib import closing
from dataclasses import dataclass, replace

import pytest

from dsd_client.chat.saved_chat import SavedChat
from dsd_client.chat_store import database, writers
from dsd_client.chat_store.errors import ChatConflict, ChatNotFound
from dsd_client.chat_store.records import Turn, fingerprint, new_id
from dsd_client.chat_store.saved_chats import OpenChat
from dsd_client.chat_store.store import ChatStore
from dsd_client.chat_store.writers import Writer
from dsd_client.cli.commands.chat.files import ChatList, show_last_turn
from dsd_client.gateway.chats.person_chats import PersonChats, UserMessage
from dsd_client.gateway.http.sse import encode_event
from dsd_core.system.tasks import TaskSet
from tests.client.chat_store.sample_chats import chat, said

NO_TOKENS = SavedChat("", None, [], [], "")
HOLDER = """
import sys
from pathlib import Path
from dsd_client.chat_store.saved_chats import OpenChat
from dsd_client.chat_store.store import ChatStore
current = OpenChat(ChatStore(Path(sys.argv[1])), print)
current.open("c")
current.ask({"role": "user", "content": "two"})
print(flush=True), input()
"""


@pytest.fixture
def store(tmp_path):
    opened = ChatStore(tmp_path)
    opened.add(chat("c", "one"))
    return opened


@pytest.fixture
def writer():
    with closing(Writer("terminal")) as opened:
        yield opened


@pytest.fixture
def other():
    with closing(Writer("page")) as opened:
        yield opened


def answers(store):
    return [turn.answer.content.text for turn in store.read("c").turns]


def test_a_running_answer_belongs_to_its_writer(store, writer, other):
    store.add_turn("c", Turn("t", "0", "two"), writer=writer)
    store.append_answer("c", "t", said("half"), writer)
    seen = store.read("c")
    assert (seen.writers, store.list_state().writers) == ({"t": "terminal"}, [("c", "terminal")])
    removals = [lambda: store.remove_turn(seen, "0"), lambda: store.delete("c"), lambda: store.delete("c", writer=other)]
    for write in (lambda: store.reopen_answer("c", seen.turn("t"), other), *removals):
        with pytest.raises(ChatConflict, match="still being written in a terminal"):
            write()
    with pytest.raises(ChatConflict):
        store.append_answer("c", "t", said(" mixed"), other)
    assert not store.withdraw_turn("c", "t", other)
    store.save_answer("c", "t", said("whole"), writer=writer)
    assert (answers(store), store.read("c").writers) == (["re: one", "whole"], {})


def test_a_stale_view_neither_reopens_nor_removes_newer_text(store, other):
    seen = store.read("c")
    store.save_answer("c", "0", said("re: one, and more"))
    removals = [lambda: store.remove_turn(seen, "0"), lambda: store.delete("c", seen.header.updated)]
    for write in (lambda: store.reopen_answer("c", seen.turn("0"), other), *removals):
        with pytest.raises(ChatConflict, match="changed in another place"):
            write()
    assert answers(store) == ["re: one, and more"]


def test_an_attempt_is_not_withdrawn_from_under_a_later_turn(store, other):
    store.add_turn("c", Turn("again", None, "one"), writer=other)
    store.add_turn("c", Turn("t", "again", "two", answer=said("later")))
    assert not store.withdraw_turn("c", "again", other, "0")
    assert answers(store) == ["re: one", "", "later"]


def test_on_a_disk_without_locks_two_writers_of_one_answer_each_keep_a_version(store, writer, other, monkeypatch):
    monkeypatch.setattr(writers, "try_lock", lambda *_, **__: True)
    store.add_turn("c", Turn("t", "0", "two"), writer=writer)
    store.append_answer("c", "t", said("Once"), writer)
    store.reopen_answer("c", store.read("c").turn("t"), other)
    store.save_answer("c", "t", said("Once more"), writer=other)
    with pytest.raises(ChatConflict):
        store.append_answer("c", "t", said(" upon"), writer)
    for _ in range(2):  # Ctrl-C can make a terminal repeat its last write.
        store.save_answer("c", "t", said("Once upon a time"), writer=writer)
    assert answers(store) == ["re: one", "Once more", "Once upon a time"]


@pytest.mark.faults("commands")
def test_a_killed_writer_blocks_nobody_and_its_file_goes(store, other, tmp_path):
    with subprocess.Popen([sys.executable, "-c", HOLDER, tmp_path], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as terminal:
        terminal.stdout.readline()
        running = store.list_state()
        assert running.writers == [("c", "terminal")]
        terminal.kill()
    assert store.list_state() == replace(running, writers=[])
    store.reopen_answer("c", store.read("c").path[-1], other)
    assert [path.name for path in tmp_path.glob("chat-writer-*")] == [f"chat-writer-{other.token}"]


def test_a_terminal_shows_the_pages_running_answer_as_such(store, other):
    class Screen:
        note = (notes := []).append

    store.add_turn("c", Turn("t", "0", "two"), writer=other)
    store.append_answer("c", "t", said("half"), other)
    show_last_turn(store.read("c"), Screen)
    assert Screen.notes[-1].startswith("half\n[This answer is still being written on the web page.")
    assert ChatList(store).show("").endswith("one  [being answered on the web page]")


def test_a_terminal_goes_on_from_the_finished_answer_while_a_regeneration_waits(store, other):
    store.add_turn("c", Turn("again", None, "one"), writer=other)
    current = OpenChat(store, pytest.fail)
    current.open("c")
    current.ask({"role": "user", "content": "two"})
    current.finish(said("re: two"), NO_TOKENS)
    assert store.withdraw_turn("c", "again", other, "0")
    assert [turn.answer.content.text for turn in store.read("c").path] == ["re: one", "re: two"]


# -- against a model -----------------------------------------------------------------------------------------------------


@dataclass(eq=False)
class Entry:
    """The model's record of one version of a turn."""

    prompt: str
    text: str = ""
    writer: str | None = None


class Model:
    """The expected content of one chat: an answer ever goes only through somebody who has seen it."""

    def __init__(self):
        self.entries = []
        self.words = (f"w{number} " for number in itertools.count())

    def begin(self, prompt, writer):
        self.entries.append(Entry(prompt, writer=writer))
        return self.entries[-1]

    def remove(self, seen_turns):
        for turn in seen_turns:
            if turn.answer.has_output:
                [entry] = [each for each in self.entries if each.text == turn.answer.content.text]
                assert entry.writer is None
                self.entries.remove(entry)

    def check(self, stored):
        texts = sorted((turn.prompt, turn.answer.content.text) for turn in stored.turns if turn.answer.has_output)
        assert texts == sorted((each.prompt, each.text) for each in self.entries if each.text)
        running = sorted((place, stored.turn(turn_id).prompt) for turn_id, place in stored.writers.items())
        assert running == sorted((each.writer, each.prompt) for each in self.entries if each.writer)


class Page:
    """A tab and its gateway. The tab acts on what it has last read."""

    def __init__(self, store, chat_id, model, draw):
        self.chats, self.id, self.model, self.draw = PersonChats(store, TaskSet()), chat_id, model, draw
        self.seen, self.entry, self.events = store.read(chat_id), None, None

    def actions(self):
        return [self.write, self.write, self.finish, self.stop] if self.entry else self.idle_actions()

    def idle_actions(self):
        return [self.look, self.look, self.look, self.send, self.edit, self.regenerate, self.resume, self.remove, self.select]

    async def complete(self, *_):
        while event := await self.events.get():
            yield encode_event({"choices": [event]})

    async def start(self, call):
        self.events = asyncio.Queue()
        await call
        turn = self.chats.answers[self.id].turn
        known = [each for each in self.model.entries if each.text and each.text == turn.answer.content.text]
        self.entry = known[0] if known else self.model.begin(turn.prompt, None)
        assert self.entry.writer is None
        self.entry.writer = "page"

    async def look(self):
        self.seen = self.chats.store.read(self.id)

    async def send(self):
        await self.start(self.chats.ask(self.id, UserMessage(new_id(), next(self.model.words), (), {}), self.complete))

    async def edit(self):
        turn = self.draw.choice(self.seen.path)
        await self.start(self.chats.edit(self.id, turn.id, new_id(), next(self.model.words), self.complete))

    async def regenerate(self):
        await self.start(self.chats.regenerate(self.id, self.seen.header.head, self.complete))

    async def resume(self):
        await self.start(self.chats.resume(self.id, self.seen.header.head, self.complete))

    async def select(self):
        await self.chats.select(self.id, self.draw.choice(self.seen.turns).id)

    async def remove(self):
        turn = self.draw.choice(self.seen.path)
        await self.chats.remove(self.id, turn.id, fingerprint(self.seen.turns))
        self.model.remove(self.seen.subtree(turn.id))

    async def write(self):
        self.entry.text += (word := next(self.model.words))
        self.events.put_nowait({"delta": {"content": word}})
        async with asyncio.timeout(60):
            while not any(turn.answer.content.text == self.entry.text for turn in self.chats.store.read(self.id).turns):  # noqa: ASYNC110
                await asyncio.sleep(0.001)

    async def finish(self):
        self.events.put_nowait({"delta": {}, "finish_reason": "length"})
        self.events.put_nowait(None)
        await self.chats.answers[self.id].has_ended.wait()
        self.entry.writer, self.entry = None, None

    async def stop(self):
        await self.chats.stop(self.id)
        self.entry.writer, self.entry = None, None


class Terminal:
    """A terminal, which may act before it has followed the store."""

    def __init__(self, store, chat_id, model):
        self.store, self.id, self.model, self.entry = store, chat_id, model, None
        self.restart()

    def restart(self):
        self.notes = []
        self.current = OpenChat(self.store, self.notes.append)
        self.current.open(self.id)

    def actions(self):
        if self.entry:
            return [self.write, self.write, self.write, self.finish, self.finish, self.die]
        return [self.look, self.look, self.send, self.retry, self.undo]

    async def look(self):
        self.current.follow_store()

    async def send(self):
        self.current.follow_store()
        self.current.ask({"role": "user", "content": (prompt := next(self.model.words))})
        self.entry = self.model.begin(prompt, "terminal")

    async def retry(self):
        self.current.follow_store()
        self.current.ask_again()
        self.entry = self.model.begin(self.current.chat.path[-1].prompt, "terminal")

    async def undo(self):
        last = self.current.chat.path[-1]
        is_stored = any(turn.id == last.id for turn in self.store.read(self.id).turns)
        self.current.undo()
        self.model.remove([last] if is_stored else [])
        if not self.current.chat.turns:
            self.restart()

    async def write(self):
        self.entry.text += (word := next(self.model.words))
        self.current.extend(word, "")

    async def finish(self):
        if self.entry.text:
            self.current.finish(said(self.entry.text), NO_TOKENS)
        else:
            self.current.abandon()
        self.entry.writer, self.entry = None, None
        assert not any("not saved" in note for note in self.notes)

    async def die(self):
        self.current._writer.close()  # This is all that the system does for a killed process.
        self.entry.writer, self.entry = None, None
        self.restart()


async def run_until_deleted(store, chat_id, draw, steps):
    """Interleave both writers in a new chat, and return the names of the actions that were refused."""
    model, refused = Model(), set()
    store.add(chat(chat_id, "one", "two"))
    model.entries += [Entry("one", "re: one"), Entry("two", "re: two")]
    page, terminal = Page(store, chat_id, model, draw), Terminal(store, chat_id, model)
    for _ in range(steps):
        action = draw.choice(draw.choice([page, terminal]).actions())
        try:
            await action()
        except (ChatConflict, ChatNotFound):
            refused.add(action.__qualname__)
        if not store.headers():
            assert [each for each in model.entries if each.text or each.writer] == []
            return refused
        model.check(store.read(chat_id))
    if terminal.entry:
        with pytest.raises(ChatConflict, match="in a terminal"):
            await page.chats.delete(chat_id)
        await terminal.finish()
        model.check(store.read(chat_id))
    await page.chats.delete(chat_id)
    await terminal.look()
    await page.chats.stop(chat_id)
    assert (store.headers(), store.list_state().writers) == ([], [])
    return refused


@pytest.mark.sampled("commands")
@pytest.mark.parametrize(("seed", "chats"), [(0, 1), (1, 25), (2, 25)])
async def test_no_interleaving_of_two_writers_loses_or_mixes_an_answer(tmp_path, monkeypatch, seed, chats):
    monkeypatch.setattr(database, "SETTINGS", (*database.SETTINGS, "PRAGMA synchronous = OFF"))
    monkeypatch.setattr("dsd_client.chat_store.saved_chats.SAVE_SECONDS", 0)
    monkeypatch.setattr("dsd_client.gateway.chats.running_answer.SAVE_SECONDS", 0.001)
    draw, refused = random.Random(seed), set()
    for number in range(chats):
        refused |= await run_until_deleted(ChatStore(tmp_path), f"c{number}", draw, steps=60)
    assert chats == 1 or refused >= {"Page.remove", "Page.resume", "Terminal.undo"}
    assert list(tmp_path.glob("chat-writer-*")) == []
