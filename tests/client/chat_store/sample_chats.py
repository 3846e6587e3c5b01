"""Chats for the tests of the store."""

from pathlib import Path

from dsd_client.chat.saved_chat import SavedChat
from dsd_client.chat_store.records import Answer, Attachment, Chat, ChatHeader, Output, Turn, title_of
from dsd_client.chat_store.saved_chats import OpenChat
from dsd_client.chat_store.store import ChatStore
from dsd_client.chat_store.talks import migrate_talks

RESERVE = "chats.sqlite3-reserve"
ADA, BOB = b"a" * 32, b"b" * 32
PHOTO = Attachment("p", "image", media_type="image/png")
NOTES = Attachment("n", "document", "notes.pdf", pages=2, warnings=("page 2 is a scan",))
FILES = {"p": b"\x89PNG pixels", "n": b"[File: notes.pdf]\nThe tide.\n[End of file]"}


def said(text: str, reasoning: str = "", finish: str = "stop") -> Answer:
    return Answer(Output(text), Output(reasoning), finish)


def chat(chat_id: str, *prompts: str, updated: int = 1, attachments: tuple[Attachment, ...] = ()) -> Chat:
    """A chat whose turns have the ids "0", "1", and so on."""
    turns = tuple(
        Turn(str(index), str(index - 1) if index else None, prompt, () if index else attachments, said(f"re: {prompt}"))
        for index, prompt in enumerate(prompts)
    )
    return Chat(ChatHeader(chat_id, title_of(turns[0]), updated, head=turns[-1].id), turns)


def on_disk(folder: Path) -> bytes:
    """All files but the reserve, which has only random bytes."""
    return b"".join(path.read_bytes() for path in folder.rglob("*") if path.is_file() and path.name != RESERVE)


def saved_chats(data_dir: Path) -> list[SavedChat]:
    """The owner's chats as the terminal resumes them, newest first, after migrating any of an earlier release."""
    assert migrate_talks(data_dir) == []
    current, found = OpenChat(ChatStore(data_dir), print), []
    for header in current.store.headers():
        current.open(header.id)
        found.append(current.as_saved_chat())
    return found
