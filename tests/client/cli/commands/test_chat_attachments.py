"""Which files a line of the terminal chat attaches."""

from types import SimpleNamespace

import pytest

from dsd_client.chat.documents.files import Document
from dsd_client.cli.commands.chat.attachments import Attachments, NextAttachments, dragged_file_command
from dsd_client.cli.commands.chat.context import too_long_notice
from dsd_client.cli.terminal.keyboard import ScriptKeyboard
from dsd_core.errors import PromptTooLong, UsageError
from testbed.pictures import picture
from tests.client.documents.test_pdfs import PARTLY_SCANNED, SCAN_WARNING


@pytest.fixture
def notes():
    return []


@pytest.fixture
def attachments(notes, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    files = {"my notes.txt": "é".encode("utf-16"), "b.md": b"b", "what": b"c", "a.png": picture(0), "a.bin": b"ab\0"}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    return NextAttachments(notes.append, ScriptKeyboard(iter(()), notes.append))


def blind():
    raise UsageError("it reads only text")


def test_file_attaches_several_kinds_and_names_them(attachments, notes):
    assert attachments.add("/file", "my notes.txt a.png b.md what differs?", lambda: None) == "what differs?"
    taken = attachments.take()
    assert [(each.name, each.text) for each in taken.documents] == [("my notes.txt", "é"), ("b.md", "b")]
    assert (len(taken.images), notes) == (1, ["Attached my notes.txt, a.png, b.md to your message."])
    assert attachments.waiting == Attachments()


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("", "Name a file; write /file PATH."),
        ("gone.txt", "There is no file gone.txt; write /file PATH."),
        ("b.md a.png Why?", "it reads only text."),
        (
            "b.md a.bin Why?",
            "cannot read a.bin: it has binary data, UTF-16 without a BOM, or text in two encodings; "
            "save it as UTF-8, or as a PDF.",
        ),
    ],
)
def test_nothing_is_attached_or_sent_if_one_file_is_refused(attachments, notes, line, cause):
    assert (attachments.add("/file", line, blind), notes, attachments.waiting) == ("", [cause], Attachments())


def test_only_a_dragged_image_or_pdf_is_attached_without_a_command(attachments, tmp_path):
    (tmp_path / "a.PDF").touch()
    lines = [f"{tmp_path / name} Why?" for name in ("a.PDF", "a.png", "b.md")] + ["a.PDF Why?"]
    assert [dragged_file_command(line, lambda: True) for line in lines] == ["/file", "/image", None, None]


def test_the_user_is_told_what_was_not_read(attachments, notes, tmp_path):
    (tmp_path / "lease.pdf").write_bytes(PARTLY_SCANNED)
    attachments.add("/file", "lease.pdf", blind)
    assert notes == ["Attached lease.pdf to your next message.", f"lease.pdf: {SCAN_WARNING}"]


@pytest.mark.parametrize(
    ("words", "file_words", "told", "advises_clear"),
    [(5, 200, "a.txt has 205: attach less", False), (200, 0, "alone, which has 200 tokens", False), (5, 50, "is full", True)],
)
def test_a_new_conversation_is_advised_only_if_the_message_would_fit_one(words, file_words, told, advises_clear):
    history = SimpleNamespace(messages=[{}], target=SimpleNamespace(encode=str.split))
    documents = [Document("a.txt", "word " * file_words)] if file_words else []
    notice = too_long_notice(history, "word " * words, documents, PromptTooLong.of(300, 100))
    assert (told in notice, "/clear" in notice) == (True, advises_clear)
