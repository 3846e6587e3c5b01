"""Which files a line of the terminal chat attaches."""

import pytest

from dsd_client.commands.chat_attachments import Attachments, NextAttachments, dragged_file_command
from dsd_client.terminal.keyboard import ScriptKeyboard
from dsd_core.errors import UsageError
from testbed.pictures import picture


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
        ("b.md a.bin Why?", "cannot read a.bin: it has binary data, and is neither text nor a PDF; convert it to one of them."),
    ],
)
def test_nothing_is_attached_or_sent_if_one_file_is_refused(attachments, notes, line, cause):
    assert (attachments.add("/file", line, blind), notes, attachments.waiting) == ("", [cause], Attachments())


def test_only_a_dragged_image_or_pdf_is_attached_without_a_command(attachments, tmp_path):
    (tmp_path / "a.PDF").touch()
    lines = [f"{tmp_path / name} Why?" for name in ("a.PDF", "a.png", "b.md")] + ["a.PDF Why?"]
    assert [dragged_file_command(line, lambda: True) for line in lines] == ["/file", "/image", None, None]
