"""The terminal's open chat: what it stores and when, and how it shares a chat with the page."""

from dataclasses import replace

import pytest

from dsd_client.chat.documents.files import Document
from dsd_client.chat.history import ChatHistory
from dsd_client.chat.saved_chat import SavedChat
from dsd_client.chat_store.messages import answer_of
from dsd_client.chat_store.records import Answer, Cut, Turn
from dsd_client.chat_store.saved_chats import OpenChat
from dsd_client.chat_store.store import ChatStore
from dsd_client.cli.commands.chat.files import ChatList
from dsd_client.processing.target_model import TargetModel
from dsd_core.errors import StorageFull, UsageError
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_engine.model.shape import ModelShape
from tests.client.chat_store.sample_chats import FILES, NOTES, PHOTO, chat, on_disk, said, saved_chats
from tests.conftest import build_tokenizer

NO_TOKENS = SavedChat("", None, [], [], "")


@pytest.fixture
def store(tmp_path):
    return ChatStore(tmp_path)


@pytest.fixture
def notes():
    return []


@pytest.fixture
def current(store, notes):
    return OpenChat(store, notes.append)


def exchange(current, prompt, **fields):
    current.ask({"role": "user", "content": prompt, **fields})
    current.finish(said(f"re: {prompt}"), NO_TOKENS)


def stored(store):
    return [[(turn.prompt, turn.answer.content.text) for turn in store.read(each.id).path] for each in store.headers()]


def contents(current):
    return [message["content"] for message in current.as_saved_chat().messages]


def test_a_chat_grows_in_the_store_until_a_new_one_begins(current, store):
    assert store.headers() == []
    exchange(current, "one")
    exchange(current, "two")
    current.begin("Be kind")
    exchange(current, "three")
    assert sorted(stored(store)) == [[("one", "re: one"), ("two", "re: two")], [("three", "re: three")]]
    assert {(header.title, header.system) for header in store.headers()} == {("one", ""), ("three", "Be kind")}


def test_what_has_arrived_is_stored_while_the_answer_runs(current, store, monkeypatch):
    monkeypatch.setattr("dsd_client.chat_store.saved_chats.SAVE_SECONDS", 0)
    for prompt in ("one", "two"):
        current.ask({"role": "user", "content": prompt})
        current.extend("", "Hm.")
        current.extend("So", "")
        current.extend(" far", "")
        assert store.read(current.chat.header.id).path[-1].answer == said("So far", "Hm.", "interrupted")
        current.finish(said("So far, so good.", "Hm."), NO_TOKENS)
    assert stored(store) == [[("one", "So far, so good."), ("two", "So far, so good.")]]


def test_a_retry_keeps_the_earlier_answer_and_undo_returns_to_it(current, store, tmp_path):
    exchange(current, "one")
    current.ask_again()
    current.abandon()
    assert contents(current) == ["one", "re: one"]
    current.ask_again()
    current.finish(said("again"), NO_TOKENS)
    assert (contents(current), len(store.read(current.chat.header.id).turns)) == (["one", "again"], 2)
    current.undo()
    assert (contents(current), stored(store)) == (["one", "re: one"], [[("one", "re: one")]])
    current.undo()
    assert (contents(current), stored(store), b"re: one" in on_disk(tmp_path)) == ([], [], False)
    exchange(current, "two")
    assert stored(store) == [[("two", "re: two")]]


def test_without_history_a_resumed_chat_is_steered_only_in_memory(store, tmp_path, monkeypatch):
    monkeypatch.setattr("dsd_client.chat_store.saved_chats.SAVE_SECONDS", 0)
    store.add(chat("c", "one", "two"))
    before = on_disk(tmp_path)
    current = OpenChat(store, pytest.fail, writes=False)
    current.open("c")
    current.undo()
    current.ask({"role": "user", "content": "private"})
    current.extend("yes", "")
    current.finish(said("yes"), NO_TOKENS)
    assert not current.follow_store()
    assert (contents(current), on_disk(tmp_path)) == (["one", "re: one", "private", "yes"], before)


@pytest.mark.parametrize("earlier", [[], ["zero"]], ids=["a new chat", "a stored chat"])
def test_turns_that_a_full_disk_has_refused_are_stored_with_the_next(current, store, notes, monkeypatch, earlier):
    def full(_):
        raise StorageFull("the disk is full", "free some space")

    for prompt in earlier:
        exchange(current, prompt)
    with monkeypatch.context() as patch:
        patch.setattr("dsd_client.chat_store.database.writing", full)
        exchange(current, "one", images=[{"at": 0, "url": "data:image/png;base64,AAAA"}])
    assert not current.follow_store()
    exchange(current, "two")
    [note] = notes
    assert note.startswith("the disk is full; free some space. This answer is not saved")
    assert stored(store) == [[(prompt, f"re: {prompt}") for prompt in (*earlier, "one", "two")]]
    assert store.attachment(current.chat.header.id, current.chat.path[-2].attachments[0].key) == bytes(3)


def test_a_chat_of_the_page_goes_on_with_its_attachments_and_without_refused_messages(current, store):
    page = chat("c", "look", attachments=(PHOTO, NOTES)).with_turn(Turn("1", "0", "refused", (), Answer(error={"code": "x"})))
    page = page.with_turn(Turn("2", "1", "unanswered"))
    store.add(page.with_cut("2", Cut(2, 2)), FILES)
    current.open("c")
    saved = current.as_saved_chat()
    assert contents(current) == [f"{FILES['n'].decode()}\nlook", "re: look", "unanswered", ""]
    assert (saved.messages[0]["images"], saved.dropped) == ([{"at": 0, "url": "data:image/png;base64,iVBORyBwaXhlbHM="}], 2)
    current.ask({"role": "user", "content": "more"})
    current.finish(said("yes"), replace(saved, reasoning_from=5))
    assert store.read("c").cut == Cut(2, 3)


def test_another_model_gets_the_turns_that_did_not_fit_the_first(current, store):
    cut = chat("c", "one", "two")
    store.add(replace(cut, header=replace(cut.header, model="small", cuts={"1": Cut(1)})))
    current.open("c")
    for model, dropped in (("small", 2), ("large", 0)):
        current.use_model(model)
        assert (current.follow_store(), current.as_saved_chat().dropped) == (False, dropped)
    exchange(current, "three")
    assert store.read("c").cut == Cut()


def test_undoing_the_turn_that_dropped_old_ones_brings_them_back(current, store):
    exchange(current, "one")
    current.ask({"role": "user", "content": "long"})
    current.finish(said("yes"), replace(NO_TOKENS, dropped=2, reasoning_from=2))
    assert (current.follow_store(), store.read(current.chat.header.id).cut) == (False, Cut(1, 1))
    current.undo()
    assert (current.follow_store(), current.as_saved_chat().dropped) == (False, 0)


def test_a_pdf_is_stored_with_its_pages_and_warnings(current, store):
    history = ChatHistory(target())
    history.prompt("What is it?", documents=[Document("notes.pdf", "The tide.", NOTES.pages, NOTES.warnings)])
    current.ask(history.messages[-1])
    current.finish(said("Notes."), NO_TOKENS)
    [attachment] = store.read(current.chat.header.id).path[0].attachments
    assert replace(attachment, key=NOTES.key) == NOTES


def test_the_terminal_follows_new_turns_from_elsewhere_and_keeps_a_new_title(current, store):
    exchange(current, "one")
    chat_id = current.chat.header.id
    store.update(chat_id, title="Renamed")
    assert not current.follow_store()
    store.add_turn(chat_id, Turn("page", current.chat.header.head, "two", (), said("re: two")))
    assert current.follow_store()
    exchange(current, "three")
    assert ([prompt for prompt, _ in stored(store)[0]], store.header(chat_id).title) == (["one", "two", "three"], "Renamed")


@pytest.mark.parametrize("is_followed", [True, False], ids=["seen", "added meanwhile"])
def test_undoing_the_only_message_spares_the_versions_that_the_page_has_added(current, store, is_followed):
    exchange(current, "one")
    chat_id, own = current.chat.header.id, current.chat.header.head
    store.add_turn(chat_id, Turn("edit", None, "uno", (), said("re: uno")))
    store.add_turn(chat_id, Turn("next", "edit", "dos", (), said("re: dos")))
    store.select(chat_id, own)
    if is_followed:
        assert not current.follow_store()
    current.undo()
    assert stored(store) == [[("uno", "re: uno"), ("dos", "re: dos")]]
    assert contents(current) == (["uno", "re: uno", "dos", "re: dos"] if is_followed else [])


def test_a_system_prompt_from_the_page_is_followed_and_not_overwritten(current, store):
    exchange(current, "one")
    chat_id = current.chat.header.id
    store.update(chat_id, system="Be brief")
    exchange(current, "during the answer")
    assert current.follow_store()
    assert (current.as_saved_chat().system, store.header(chat_id).system) == ("Be brief", "Be brief")
    current.use_system("From --system")
    assert not current.follow_store()
    exchange(current, "two")
    assert (current.follow_store(), store.header(chat_id).system) == (False, "From --system")


def test_two_terminals_that_answer_at_once_each_keep_a_version(store):
    store.add(chat("c", "yesterday"))
    terminals = {name: OpenChat(store, pytest.fail) for name in ("one", "other")}
    for terminal in terminals.values():
        terminal.open("c")
    for name, terminal in terminals.items():
        exchange(terminal, name)
    assert [turn.answer.content.text for turn in store.read("c").turns] == ["re: yesterday", "re: one", "re: other"]


def test_a_chat_that_was_deleted_elsewhere_does_not_return(current, store, notes, tmp_path):
    exchange(current, "my secret")
    store.delete(current.chat.header.id)
    exchange(current, "during the answer")
    assert current.follow_store()
    exchange(current, "afterwards")
    assert (stored(store), b"my secret" in on_disk(tmp_path)) == ([[("afterwards", "re: afterwards")]], False)
    assert ["deleted elsewhere" in note for note in notes] == [True, True]


def test_a_number_means_what_was_listed_and_a_title_stays_one_line(store, monkeypatch):
    monkeypatch.setattr("dsd_client.cli.commands.chat.files.MAX_LISTED", 3)
    for number in range(5):
        store.add(chat(f"c{number}", f"Question {number}", updated=number))
    store.update("c4", title="two\nlines")
    listing = ChatList(store)
    first, *_, more = lines = listing.show("").splitlines()
    assert (first[-11:], more[:7], len(lines)) == ("  two lines", "2 more:", 4)
    assert len(listing.show("all").splitlines()) == 5
    store.add(chat("newer", "From the page", updated=1 << 70))
    assert listing.numbered("1").id == "c4"
    assert listing.show("QUESTION 2").endswith("  Question 2")
    assert listing.numbered("1").id == "c2"
    for number in ("0", "2", "x", "9" * 5000):
        with pytest.raises(UsageError, match="no such conversation"):
            listing.numbered(number)
    assert listing.show("").startswith(" 1  at an unknown time  From the page\n")


def target(manifest: str = "ab12") -> TargetModel:
    tokenizer = build_tokenizer()
    shape = ModelShape(manifest, num_layers=4, hidden_size=32, vocab_size=len(tokenizer), max_positions=512)
    return TargetModel("tiny", shape, tokenizer, frozenset({0}), SamplingParams())


def test_a_restored_chat_keeps_its_tokens_and_another_model_gets_its_text(current, tmp_path):
    history = ChatHistory(target(), "be kind")
    current.begin("be kind")
    first = history.prompt("hello")
    current.ask(history.messages[-1])
    answer = [token for character in " fine." for token in history.target.tokenizer(character)["input_ids"]]
    history.add_completion(" fine.", answer)
    current.finish(answer_of(history.messages[-1], "stop"), history.as_saved_chat())
    [kept] = saved_chats(tmp_path)

    resumed, elsewhere = ChatHistory(target()), ChatHistory(target("another model"))
    resumed.restore(kept)
    assert resumed.prompt("and now?")[: len(first) + len(answer)] == first + answer
    elsewhere.restore(kept)
    text = elsewhere.target.tokenizer.decode(elsewhere.prompt("and now?"))
    assert all(part in text for part in ("be kind", "hello", " fine.", "and now?")), "another model reads the same text"
