"""A saved chat with documents, as the release in docs/FORMATS.md writes it. It is never written anew."""

import json
from pathlib import Path

import pytest

from dsd_client.chat.saved_chats import SavedChats
from dsd_core.errors import UsageError
from dsd_core.network import private_file

pytestmark = pytest.mark.quick

FROZEN = Path(__file__).with_name("documents") / "chat.json"


def read(tmp_path, content):
    private_file.replace(path := tmp_path / "talks" / "1.json", content)
    return SavedChats(tmp_path).read(path)


def test_a_saved_chat_keeps_its_documents(tmp_path):
    saved = read(tmp_path, FROZEN.read_bytes())
    assert saved.title == "[my notes.txt] [a.pdf] Why?"
    assert saved.messages[0]["content"].startswith("[File: my notes.txt]\nSea.\n[End of file]\n[File: a.pdf]\n[Page 1]\nSand.")


@pytest.mark.parametrize("documents", [7, [7], [{"name": "a"}], [{"name": 7, "end": 0}], [{"name": "a", "end": "0"}]])
def test_damaged_documents_are_refused(tmp_path, documents):
    content = json.loads(FROZEN.read_bytes())
    del content["checksum"]
    content["messages"][0]["documents"] = documents
    with pytest.raises(UsageError, match="not a conversation that this version can read"):
        read(tmp_path, json.dumps(content).encode())
