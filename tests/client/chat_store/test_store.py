"""The store of chats: versions, running answers, cuts, people, quotas and deletion."""

import sqlite3
from contextlib import closing
from dataclasses import replace
from datetime import date

import pytest
from prompt_toolkit.history import FileHistory

from dsd_client.chat_store import chat_rows, database
from dsd_client.chat_store.errors import ChatNotFound, QuotaExceeded, StoreUnavailable
from dsd_client.chat_store.guests import list_guests
from dsd_client.chat_store.records import Answer, Cut, Output, TokenState, Turn
from dsd_client.chat_store.store import MAX_PERSON_BYTES, ChatStore
from dsd_client.chat_store.writers import Writer
from dsd_client.cli.commands.chat.guests import run_guests
from dsd_core.errors import UsageError
from dsd_core.network import private_file
from tests.client.chat_store.sample_chats import ADA, BOB, FILES, NOTES, PHOTO, chat, on_disk, said


@pytest.fixture(params=[None, ADA], ids=["owner", "guest"])
def store(request, tmp_path):
    return ChatStore(tmp_path, request.param)


def prompts(store, chat_id="c"):
    return [turn.prompt for turn in store.read(chat_id).path]


def execute(tmp_path, statement):
    with closing(sqlite3.connect(tmp_path / database.FILE_NAME, isolation_level=None)) as connection:
        connection.execute(statement)


def test_a_chat_reads_back_whole_from_a_private_file(store, tmp_path):
    answer = Answer(Output("é🙂\0", (("bonus", 4),)), Output("hm"), "length", {"code": "x"}, {"new_tokens": 2}, ("a:1",))
    turns = (Turn("t", None, "'); DROP TABLE chats; --", (PHOTO, NOTES), answer),)
    header = replace(chat("c", "x").header, head="t", system="Be kind", model="tiny", cuts={"t": Cut(0, 1)}, revision=1)
    written = replace(chat("c", "x"), header=header, turns=turns)
    tokens = TokenState("t", "ab12", (3, 1), "\ud800<|im_end|>\ud801")
    assert store.add(written, FILES, tokens)
    assert (store.read("c"), store.headers(), store.token_state("c")) == (written, [header], tokens)
    assert [store.attachment("c", key) for key in ("p", "n", "lost")] == [*FILES.values(), None]
    assert [path.stat().st_mode & 0o777 for path in tmp_path.iterdir()] == [0o600, 0o600]


def test_half_an_emoji_from_a_browser_becomes_a_replacement_character(store):
    store.add(chat("c", "cut \ud83d"))
    assert (store.header("c").title, prompts(store)) == ("cut \ufffd", ["cut \ufffd"])
    with pytest.raises(ChatNotFound):
        store.read("\ud83d")


def test_looking_at_an_empty_store_writes_nothing(store, tmp_path):
    assert (store.headers(), store.search("a"), store.list_state().revision, store.move_to_owner()) == ([], [], 0, 0)
    assert list(tmp_path.iterdir()) == []


def test_no_chat_is_dropped_and_listing_decodes_only_headers(store, monkeypatch):
    for number in range(25):
        store.add(chat(f"c{number}", f"Question {number}", updated=number))
    monkeypatch.delattr(chat_rows.ChatRows, "records")
    assert [header.title for header in store.headers()] == [f"Question {number}" for number in reversed(range(25))]


def test_an_edit_is_a_version_from_which_one_can_return(store):
    store.add(chat("c", "one", "two", "three"))
    store.add_turn("c", edited := Turn("e", "0", "two, edited"))
    assert prompts(store) == ["one", "two, edited"]
    assert [turn.id for turn in store.read("c").versions(edited)] == ["1", "e"]
    store.select("c", "1")
    assert prompts(store) == ["one", "two", "three"]


def test_a_cut_holds_for_its_turn_and_what_follows_but_for_no_other_version(store):
    store.add(chat("c", "one", "two", "three"))
    store.set_cut("c", "2", Cut(2, 2))
    store.add_turn("c", Turn("3", "2", "four"))
    assert store.read("c").cut == Cut(2, 2)
    store.add_turn("c", Turn("e", "0", "two, edited"))
    assert store.read("c").cut == Cut()
    store.select("c", "1")
    assert store.read("c").cut == Cut(2, 2)
    store.set_cut("c", "3", Cut())
    assert store.read("c").cut == Cut()
    store.remove_turn(store.read("c"), "2")
    assert store.header("c").cuts == {}


def test_removing_a_turn_shows_its_sibling_or_parent_and_leaves_none_of_its_text(store, tmp_path):
    store.add(chat("c", "one", "two", "three"))
    store.add_turn("c", Turn("e", "0", "my password", (NOTES,)), {"n": FILES["n"]})
    store.save_answer("c", "e", said("noted"), TokenState("e", "ab12", (1,), "my password"))
    store.remove_turn(store.read("c"), "e")
    assert (prompts(store), store.attachment("c", "n"), store.token_state("c")) == (["one", "two", "three"], None, None)
    assert not any(text in on_disk(tmp_path) for text in (b"password", b"noted", b"The tide"))
    store.remove_turn(store.read("c"), "1")
    assert [turn.prompt for turn in store.read("c").turns] == prompts(store) == ["one"]


def test_versions_share_an_attachment_until_the_last_is_removed(store):
    store.add(chat("c", "look", attachments=(PHOTO,)), {"p": FILES["p"]})
    store.add_turn("c", Turn("again", None, "look", (PHOTO,)))
    store.remove_turn(store.read("c"), "0")
    assert store.attachment("c", "p") == FILES["p"]


def test_a_running_answer_is_appended_without_reading_the_chat(store, monkeypatch):
    store.add(chat("c", "one"))
    store.add_turn("c", Turn("t", "0", "two"), writer=(writer := Writer("page")))
    before, listed = store.header("c"), store.list_state()
    with monkeypatch.context() as patch:
        patch.delattr(chat_rows.ChatRows, "_keys")
        store.append_answer("c", "t", Answer(reasoning=Output("Let me"), stats={"new_tokens": 2}), writer)
        store.append_answer("c", "t", Answer(Output("So", (("bonus", 2),)), Output(" see."), stats={"new_tokens": 5}), writer)
    arrived = Answer(Output("So", (("bonus", 2),)), Output("Let me see."), "interrupted", stats={"new_tokens": 5})
    assert store.read("c").turn("t").answer == arrived
    assert store.header("c") == replace(before, revision=before.revision + 2)
    assert store.list_state() == listed, "no tab has to read the list again"
    store.save_answer("c", "t", said("So be it."), writer=writer)
    writer.close()
    assert store.read("c").turn("t").answer == said("So be it.")
    assert store.header("c").updated > before.updated


def test_a_renamed_chat_keeps_its_place_and_the_revision_rises(store):
    store.add(chat("c", "old", updated=1))
    store.add(chat("d", "new", updated=2))
    before = store.list_state().revision
    assert store.update("c", title="<b>%_</b>").title == "<b>%_</b>"
    assert [header.title for header in store.headers()] == ["new", "<b>%_</b>"]
    store.delete("d")
    assert store.list_state().revision == before + 2


def test_a_deleted_chat_is_gone_from_the_files_and_never_returns(store, tmp_path):
    store.add(chat("kept", "other"))
    store.add(chat("c", "my secret " * 5000, attachments=(PHOTO, NOTES)), FILES)
    store.delete("c")
    store.delete("c")
    assert not any(text in on_disk(tmp_path) for text in (b"my secret", b"pixels", b"The tide", b"notes.pdf"))
    assert len(on_disk(tmp_path)) < 20_000
    assert not store.add(chat("c", "again"))
    for write in (store.append_answer, store.save_answer):
        with pytest.raises(ChatNotFound):
            write("c", "0", said("late"))
    with pytest.raises(ChatNotFound):
        store.add_turn("c", Turn("t", None, "late"))
    assert [header.id for header in store.headers()] == ["kept"]


def test_a_broken_tree_is_refused_whole(store):
    sound = chat("c", "one", "two")
    for turns in (sound.turns[::-1], sound.turns[:1], sound.turns * 2, (sound.turns[0], replace(sound.turns[1], prompt=7))):
        with pytest.raises(UsageError):
            store.add(replace(sound, turns=turns))
    assert store.add(sound)
    with pytest.raises(ChatNotFound):
        store.add_turn("c", Turn("t", "missing", "three"))


def test_nobody_sees_a_guests_chats_in_the_store_or_on_the_disk(tmp_path):
    ChatStore(tmp_path, ADA).add(chat("c", "my diagnosis", attachments=(PHOTO, NOTES)), FILES)
    for other in (ChatStore(tmp_path), ChatStore(tmp_path, BOB)):
        assert other.headers() == other.search("diagnosis") == []
        with pytest.raises(ChatNotFound):
            other.attachment("c", "p")
        other.delete("c")
        assert other.add(chat("c", "the same id"))
    assert prompts(ChatStore(tmp_path, ADA)) == ["my diagnosis"]
    assert not any(text in on_disk(tmp_path) for text in (b"diagnosis", b"pixels", b"The tide", b"notes.pdf", ADA[:16]))


def test_a_short_secret_is_refused(tmp_path):
    with pytest.raises(UsageError, match="fewer than 16 bytes"):
        ChatStore(tmp_path, b"")


def test_a_guests_chats_move_to_the_owner_whole(tmp_path):
    owner, ada = ChatStore(tmp_path), ChatStore(tmp_path, ADA)
    owner.add(chat("taken", "the owner's", updated=1))
    ada.add(chat("taken", "Ada's first", updated=2))
    ada.add(chat("c", "Ada's second", "more", updated=3, attachments=(PHOTO,)), FILES)
    ChatStore(tmp_path, BOB).add(chat("b", "Bob's"))
    before = ada.read("c")
    assert (ada.move_to_owner(), ada.move_to_owner(), ada.headers()) == (2, 0, [])
    assert [header.title for header in owner.headers()] == ["Ada's second", "Ada's first", "the owner's"]
    assert (owner.read("c"), owner.attachment("c", "p")) == (before, FILES["p"])


def test_quotas_bound_each_guest_and_all_guests_but_not_the_owner(tmp_path, monkeypatch):
    monkeypatch.setattr("dsd_client.chat_store.store.MAX_PERSON_BYTES", 100_000)
    monkeypatch.setattr("dsd_client.chat_store.store.MAX_GUEST_BYTES", 150_000)
    ada, bob, large = ChatStore(tmp_path, ADA), ChatStore(tmp_path, BOB), {"p": bytes(80_000)}
    ChatStore(tmp_path).add(chat("c", "owner"), {"p": bytes(200_000)})
    ada.add(chat("c", "first"), large)
    with pytest.raises(QuotaExceeded, match="your chats have reached their limit"):
        ada.add_turn("c", Turn("t", "0", "x" * 30_000))
    with pytest.raises(QuotaExceeded, match="all guests"):
        bob.add(chat("c", "first"), large)
    assert prompts(ada) == ["first"]
    for _ in range(10):  # A replaced answer no longer counts.
        ada.save_answer("c", "0", said("re: first" + "x" * 10_000))
    ada.delete("c")
    assert bob.add(chat("c", "first"), large)


def test_the_owner_frees_the_space_of_a_guest_whose_secret_is_lost(tmp_path, monkeypatch):
    monkeypatch.setattr("dsd_client.chat_store.store.MAX_GUEST_BYTES", 150_000)
    owner, bob, large = ChatStore(tmp_path), ChatStore(tmp_path, BOB), {"p": bytes(60_000)}
    assert run_guests(tmp_path, "", pytest.fail) == "No other browser has chats here."
    for chat_id in "ab":
        ChatStore(tmp_path, ADA).add(chat(chat_id, "lost"), large)
    execute(tmp_path, f"UPDATE chats SET day = {date(2020, 2, 29).toordinal()}")
    owner.add(chat("c", "owner"))
    bob.add(chat("c", "kept"))
    with pytest.raises(QuotaExceeded, match="/guests"):
        bob.add(chat("d", "more"), large)
    lost, recent, _ = run_guests(tmp_path, "", pytest.fail).splitlines()
    assert ("last wrote on 2020-02-29  2 chats" in lost, "2020-02-29" in recent, "1 chat," in recent) == (True, False, True)
    for typed in ("delete", "delete 1", lost[:8]):
        with pytest.raises(UsageError, match="names no guest"):
            run_guests(tmp_path, typed, pytest.fail)
    run_guests(tmp_path, f"delete {lost[:8]}", lambda _: False)
    assert len(ChatStore(tmp_path, ADA).headers()) == 2
    run_guests(tmp_path, f"delete {lost[:8]}", lambda _: True)
    assert (len(list_guests(tmp_path)), prompts(owner), prompts(bob)) == (1, ["owner"], ["kept"])
    assert len(on_disk(tmp_path)) < 60_000
    assert bob.add(chat("d", "more"), large)


def test_a_long_chat_with_four_photos_takes_at_most_a_200th_of_a_guests_bound(tmp_path, monkeypatch):
    monkeypatch.setattr("dsd_client.chat_store.store.MAX_PERSON_BYTES", MAX_PERSON_BYTES // 200)
    thousand_tokens = Answer(Output("word" * 1000, (("accepted", 4), ("bonus", 4)) * 500))
    long = chat("c", *["And then?"] * 30)
    long = replace(long, turns=tuple(replace(turn, answer=thousand_tokens) for turn in long.turns))
    assert ChatStore(tmp_path, ADA).add(long, {str(number): bytes(1 << 20) for number in range(4)})


def test_a_later_releases_store_and_a_foreign_file_are_left_unchanged(store, tmp_path):
    store.add(chat("c", "one"))
    execute(tmp_path, "PRAGMA user_version = 3")
    for content, cause in ((on_disk(tmp_path), "later release; update DSD"), (b"no database" * 100, "is damaged")):
        (tmp_path / database.FILE_NAME).write_bytes(content)
        for use in (store.headers, lambda: store.add(chat("d", "two"))):
            with pytest.raises(StoreUnavailable, match=cause):
                use()
        assert on_disk(tmp_path) == content


def test_deleting_a_chat_removes_its_messages_from_the_terminals_typed_lines(tmp_path):
    private_file.create(file := tmp_path / "chat_history", b"")
    own = ["/system Be my doctor", "y", '"""two\n# lines"""', "/file 'a b.pdf' What is it?", "'/tmp/a.png' And this?", "undone"]
    others = ["/help", "why", "Tell me: What is it?"]
    for line in (*others[:2], *own, others[2]):
        FileHistory(file).store_string(line)
    typed = chat("c", "y", "two\n# lines", "What is it?", "And this?", "undone")
    for store in (ChatStore(tmp_path, ADA), ChatStore(tmp_path)):
        assert len(list(FileHistory(file).load_history_strings())) == 9, "a guest changes nothing"
        store.add(replace(typed, header=replace(typed.header, system="Be my doctor")))
        store.remove_turn(store.read("c"), "4")
        store.delete("c")
    assert list(FileHistory(file).load_history_strings()) == others[::-1]
