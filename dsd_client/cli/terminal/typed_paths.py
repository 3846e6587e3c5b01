"""Finds the file paths at the start of a chat line, as people type them and as terminals insert dragged files."""

import os
import re
import sys
from collections.abc import Callable
from urllib.parse import unquote, urlsplit

IMAGE_SUFFIXES = (".png", ".jpg", ".jpeg", ".jfif", ".webp", ".gif", ".heic", ".avif", ".bmp")
"""The suffixes of images, including formats that are refused with advice."""
MAX_PATH_CHARACTERS = 1024
QUOTED = re.compile(r"""(?:& )?(?:"(?P<double>[^"]+)"|'(?P<single>(?:'\\''|''|[^'])+)')""")
"""A path in quotes. PowerShell's terminals put `& ` before it and double an apostrophe, and POSIX ones write it as '\\''."""


def is_image_name(path: str) -> bool:
    return path.lower().endswith(IMAGE_SUFFIXES)


def split_paths(line: str, may_follow: Callable[[str], bool] = is_image_name) -> tuple[list[str], str]:
    """Return the existing files that `line` starts with, and the text after them. All but the first must pass `may_follow`."""
    paths: list[str] = []
    while (found := _leading_file(line)) and (not paths or may_follow(found[0])):
        paths.append(found[0])
        line = found[1].lstrip()
    return paths, line


def typed_path(line: str) -> str:
    """Return the path that all of `line` names, whether or not it exists. It is spelt as for `split_paths`."""
    if quoted := QUOTED.fullmatch(line):
        return _expanded(_unquoted(quoted))
    return _expanded(line if sys.platform == "win32" else _unescaped(line))  # There a backslash separates folders.


def _leading_file(line: str) -> tuple[str, str] | None:
    """Return the longest start of `line` that names a file, and the rest. A path with spaces needs no quotes."""
    if quoted := QUOTED.match(line):
        spellings = [(_unquoted(quoted), quoted.end())]
    else:
        ends = [word.end() for word in re.finditer(r"\S+", line[:MAX_PATH_CHARACTERS])]
        spellings = [(text, end) for end in reversed(ends) for text in (line[:end], _unescaped(line[:end]))]
    paths = ((_expanded(text), line[end:]) for text, end in spellings if "\0" not in text)
    return next((found for found in paths if os.path.isfile(found[0])), None)


def _unquoted(quoted: re.Match[str]) -> str:
    return quoted["double"] or re.sub(r"'\\''|''", "'", quoted["single"])


def _unescaped(text: str) -> str:
    return re.sub(r"\\(.)", r"\1", text)


def _expanded(text: str) -> str:
    return os.path.expanduser(_from_url(text))


def _from_url(text: str) -> str:
    """Return the path of a file:/// URL, which some desktops insert, or else `text`."""
    if not text.startswith("file:///"):
        return text
    return re.sub(r"^/(?=[A-Za-z]:)", "", unquote(urlsplit(text).path))
