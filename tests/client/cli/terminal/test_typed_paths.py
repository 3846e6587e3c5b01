"""Paths at the start of a chat line, as terminals on each system insert them."""

import os
import sys

import pytest

from dsd_client.cli.terminal.typed_paths import split_paths, typed_path

WINDOWS, POSIX = r"C:\Users\me\My Pictures\new.png", "/home/me/it's a (cat).png"
FILES = {WINDOWS, POSIX, "C:/a b.png", "a.png", "a", "what", os.path.expanduser("~/b.JPG")}


@pytest.mark.parametrize(
    ("line", "paths", "rest"),
    [
        (WINDOWS, [WINDOWS], ""),
        (f"{WINDOWS} what is this?", [WINDOWS], "what is this?"),
        (f'"{WINDOWS}" "a.png" Compare.', [WINDOWS, "a.png"], "Compare."),
        (f"& '{WINDOWS}'", [WINDOWS], ""),
        ("& '/home/me/it''s a (cat).png'", [POSIX], ""),
        (r"'/home/me/it'\''s a (cat).png' ", [POSIX], ""),
        (r"/home/me/it\'s\ a\ \(cat\).png Why?", [POSIX], "Why?"),
        ("file:///home/me/it's%20a%20(cat).png", [POSIX], ""),
        ("file:///C:/a%20b.png", ["C:/a b.png"], ""),
        ("~/b.JPG a", [os.path.expanduser("~/b.JPG")], "a"),
        ("missing.png a.png", [], "missing.png a.png"),
        ('"unclosed', [], '"unclosed'),
        ("~\0", [], "~\0"),
        ("", [], ""),
    ],
)
def test_paths_are_split_from_the_message(monkeypatch, line, paths, rest):
    with monkeypatch.context() as patch:
        patch.setattr(os.path, "isfile", FILES.__contains__)
        assert split_paths(line) == (paths, rest)


@pytest.mark.skipif(sys.platform == "win32", reason="a backslash separates folders there")
@pytest.mark.parametrize(
    "typed",
    ["{}/my trip.md", '"{}/my trip.md"', "'{}/my trip.md'", "{}/my\\ trip.md", "file://{}/my%20trip.md", '"~/my trip.md"'],
)
def test_a_new_file_is_named_like_one_that_exists(typed, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    line, path = typed.format(tmp_path), tmp_path / "my trip.md"
    assert typed_path(line) == str(path)
    path.touch()
    assert split_paths(line) == ([str(path)], "")
