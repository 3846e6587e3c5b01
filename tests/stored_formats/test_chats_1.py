"""Version 1 of the store of chats, with the same chat for the owner and for a guest. It is never written anew."""

from pathlib import Path

import pytest

from dsd_client.chat_store.records import Answer, Attachment, Chat, ChatHeader, Output, TokenState, Turn
from dsd_client.chat_store.store import ChatStore
from dsd_core.network import private_file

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
    assert header == ChatHeader("c", "Ferries", 1_800_000_000_003, "2", "Be brief.", "smollm2", 1, 1, revision=7)
    assert store.read("c").turns == TURNS
    assert [store.attachment("c", key) for key in "pn"] == [b"\x89PNG pixels", b"[File: notes.pdf]\nThe tide.\n[End of file]"]
    assert store.token_state("c") == TokenState("2", "ab12", (3, 1, 4), "\ud800<|im_end|>\ud801")
    assert not store.add(Chat(ChatHeader("deleted", "again", 1), ()))
    store.add_turn("c", Turn("3", "2", "Thanks"))
    assert [turn.id for turn in store.read("c").path] == ["0", "2", "3"]
