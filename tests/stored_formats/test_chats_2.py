"""Version 2 of the store of chats, whose writer was killed, for the owner and for a guest. It is never written anew."""

from contextlib import closing
from pathlib import Path

import pytest

from dsd_client.chat_store.records import Cut, Turn
from dsd_client.chat_store.store import ChatStore
from dsd_client.chat_store.writers import Writer
from dsd_core.network import private_file
from tests.client.chat_store.sample_chats import ADA, FILES, NOTES, PHOTO, chat, said

pytestmark = pytest.mark.quick

FROZEN = Path(__file__).with_name("chats") / "version-2.sqlite3"


@pytest.mark.parametrize("secret", [None, ADA], ids=["owner", "guest"])
def test_a_stored_chat_opens_whole_and_its_interrupted_answer_goes_on(tmp_path, secret):
    private_file.create(tmp_path / "chats.sqlite3", FROZEN.read_bytes())
    store = ChatStore(tmp_path, secret)
    [header] = store.headers()
    stored, again = store.read(header.id), Turn("again", "0", "two", answer=said("half", finish="interrupted"))
    assert stored.turns == (*chat("c", "one", "two", attachments=(PHOTO, NOTES)).turns, again)
    assert (header.head, header.cuts, stored.writers) == ("again", {"again": Cut(1, 1)}, {})
    assert {key: store.attachment("c", key) for key in FILES} == FILES
    assert not store.add(chat("deleted", "again"))
    with closing(Writer("page")) as writer:
        store.reopen_answer("c", again, writer)
        assert store.read("c").writers == {"again": "page"}
