"""Version 1 of the store of chats, with the same chats for the owner and for a guest. No sample is ever written anew."""

from pathlib import Path

import pytest

from dsd_client.chat_store.records import Answer, Attachment, Chat, ChatHeader, Cut, Output, TokenState, Turn
from dsd_client.chat_store.store import ChatStore
from dsd_core.network import private_file
from tests.client.chat_store.sample_chats import FILES, NOTES, PHOTO, chat, said

pytestmark = pytest.mark.quick

FROZEN = Path(__file__).with_name("chats") / "version-1.sqlite3"
ATTACHMENTS = (
    Attachment("p", "image", media_type="image/png", at=6),
    Attachment("n", "document", "notes.pdf", pages=2, warnings=("page 2 is a scan",)),
)
CONTENT = Output("Tórshavn 🙂", (("accepted", 9), ("bonus", 2)))
FIRST_ANSWER = Answer(CONTENT, Output("Hm."), "length", stats={"new_tokens": 4}, route=("127.0.0.1:4100",))
TURNS = (
    Turn("0", None, "Which ferry?", ATTACHMENTS, FIRST_ANSWER),
    Turn("1", "0", "Why?", (), Answer(Output("Because"), Output("So"), "interrupted", {"message": "lost", "code": "no_peers"})),
    Turn("2", "0", "When?", (), Answer(Output("At dawn."), finish="stop")),
)


@pytest.mark.parametrize("secret", [None, b"a" * 32], ids=["owner", "guest"])
def test_a_stored_chat_opens_whole_and_goes_on(tmp_path, secret):
    private_file.create(tmp_path / "chats.sqlite3", FROZEN.read_bytes())
    store = ChatStore(tmp_path, secret)
    [header] = store.headers()
    assert header == ChatHeader("c", "Ferries", 1_800_000_000_003, "2", "Be brief.", "smollm2", {"2": Cut(1, 1)}, revision=7)
    assert store.read("c").turns == TURNS
    assert [store.attachment("c", key) for key in "pn"] == [b"\x89PNG pixels", b"[File: notes.pdf]\nThe tide.\n[End of file]"]
    assert store.token_state("c") == TokenState("2", "ab12", (3, 1, 4), "\ud800<|im_end|>\ud801")
    assert not store.add(Chat(ChatHeader("deleted", "again", 1), ()))
    store.add_turn("c", Turn("3", "2", "Thanks"))
    assert [turn.id for turn in store.read("c").path] == ["0", "2", "3"]


@pytest.mark.parametrize("secret", [None, b"a" * 32], ids=["owner", "guest"])
def test_the_store_of_release_0_13_0_opens_whole_with_its_cut_and_its_interrupted_answer(tmp_path, secret):
    private_file.create(tmp_path / "chats.sqlite3", FROZEN.with_name("5de97c0c.sqlite3").read_bytes())
    ChatStore(tmp_path, b"b" * 32).add(chat("c", "Somebody else upgrades the file."))
    store = ChatStore(tmp_path, secret)
    assert [(header.id, header.system) for header in store.headers()] == [("killed", ""), ("cut", "Be brief.")]
    store.update("cut", title="Renamed")
    cut, killed = store.read("cut"), store.read("killed")
    again = Turn("again", "1", "three", answer=said("anew", "Hm."))
    assert cut.turns == (*chat("cut", "one", "two", "three", attachments=(PHOTO, NOTES)).turns, again)
    assert (cut.header.head, cut.cut, store.token_state("cut").tokens) == ("again", Cut(1, 2), (3, 1, 4))
    assert {key: store.attachment("cut", key) for key in FILES} == FILES
    assert (killed.path[-1].answer, killed.writers) == (said("in two parts", finish="interrupted"), {})
    assert not store.add(chat("deleted", "again"))
    store.delete("cut")
    assert [header.id for header in store.headers()] == ["killed"]
