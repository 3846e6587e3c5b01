"""A saved chat with documents, as the release in docs/FORMATS.md writes it. It is never written anew."""

from pathlib import Path

import pytest

from dsd_core.network import private_file
from tests.client.chat_store.sample_chats import saved_chats

pytestmark = pytest.mark.quick

FROZEN = Path(__file__).with_name("documents") / "chat.json"


def test_a_saved_chat_keeps_its_documents(tmp_path):
    private_file.replace(tmp_path / "talks" / "1.json", FROZEN.read_bytes())
    [saved] = saved_chats(tmp_path)
    assert [document["name"] for document in saved.messages[0]["documents"]] == ["my notes.txt", "a.pdf"]
    assert saved.messages[0]["content"].startswith("[File: my notes.txt]\nSea.\n[End of file]\n[File: a.pdf]\n[Page 1]\nSand.")
