"""The recent conversations of `dsd-client chat`, saved as owner-only files in its data directory.

    talks/2026-01-31-174502-1f0c.json    {"version": 1, "model": ..., "messages": [...], "tokens": [...], ...}

Each process writes its own files. A process that resumes a conversation deletes the old file only after writing a new one, so
concurrent chats never overwrite each other.
"""

import json
import logging
import secrets
import time
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from dsd_client.target_model import require_text
from dsd_core.errors import UsageError
from dsd_core.network import private_file
from dsd_core.retention.deletion import Kind, delete

FOLDER = "talks"
MAX_SAVED_CHATS = 20
"""The maximum number of saved conversations. The oldest is deleted first."""
MAX_CHAT_BYTES = 1 << 28
"""The maximum size of a saved conversation, in bytes. It holds some forty photos."""
VERSION = 1
"""The version of the file format. It changes when a field changes its meaning, but not when a field is added."""
ROLES = ("system", "user", "assistant", "tool")


@dataclass(frozen=True, slots=True)
class SavedChat:
    """A saved conversation, with the state needed to resume it token for token."""

    model: str
    """The model's name, as `--model` takes it."""
    manifest: str
    """The manifest hash of the model that `tokens` belong to."""
    system: str | None
    messages: Sequence[Mapping[str, Any]]
    """The messages, in OpenAI's format. One may also have `images`, each a data `url` and its offset `at` in the content.

    Its content starts with the text of any `documents`, each of which has a `name` and the offset `end` after its text.
    """
    tokens: Sequence[int]
    """The token ids of all prompts and completions so far."""
    text: str
    """The text of `tokens`, including the chat template's markup between turns."""

    @property
    def title(self) -> str:
        """The first user message, collapsed to one line."""
        return next((" ".join(as_typed(message).split()) for message in self.messages if message["role"] == "user"), "")


def as_typed(message: Mapping[str, Any]) -> str:
    """Return a message's text, with the names of its documents in place of their text."""
    documents = message.get("documents", ())
    said = message["content"][documents[-1]["end"] if documents else 0 :]
    return "".join(f"[{document['name']}] " for document in documents) + str(said).strip()


class SavedChats:
    """The saved conversations of one data directory, including the one that this process writes."""

    def __init__(self, data_dir: Path, *, writes: bool = True) -> None:
        self._folder = data_dir / FOLDER
        self._writes = writes
        self._own: Path | None = None
        self._came_from: Path | None = None

    def files(self) -> list[Path]:
        """List the files of the saved conversations, newest first."""
        found: list[tuple[int, Path]] = []
        for path in self._folder.glob("*.json"):
            with suppress(OSError):  # another chat may just have dropped it
                found.append((path.stat().st_mtime_ns, path))
        return [path for _, path in sorted(found, reverse=True)]

    def read(self, path: Path) -> SavedChat:
        """Load a saved conversation. Raises UsageError if its file is corrupt, missing or accessible to other users."""
        content = private_file.read(path, MAX_CHAT_BYTES)
        if content is None:
            raise UsageError(f"{path} is gone", "choose another conversation")
        try:
            return _parsed(content)
        except (ValueError, TypeError, LookupError, AttributeError, RecursionError, UsageError):
            raise UsageError(f"{path} is not a conversation that this version can read", "delete it, or update DSD") from None

    def latest(self, tell: Callable[[str], None]) -> tuple[Path, SavedChat] | None:
        """Return the newest readable conversation and its path, or None. Unreadable files are reported to `tell`."""
        for path in self.files():
            try:
                return path, self.read(path)
            except UsageError as error:
                tell(f"{error}.")
        return None

    def begin(self, came_from: Path | None = None) -> None:
        """Make the next write start a new file, which replaces `came_from` if a conversation is being resumed."""
        self._own, self._came_from = None, came_from

    def write(self, saved: SavedChat) -> None:
        """Save the conversation atomically, and delete the oldest ones over the limit. Raises StorageFull or UsageError."""
        if not self._writes:
            return
        own = self._own or self._folder / f"{time.strftime('%Y-%m-%d-%H%M%S')}-{secrets.token_hex(2)}.json"
        content = json.dumps({"version": VERSION, "checksum": _checksum(saved), **asdict(saved)}).encode()
        if len(content) > MAX_CHAT_BYTES:  # It would replace a file that can be read with one that cannot.
            raise UsageError(f"the conversation and its files exceed {MAX_CHAT_BYTES >> 20} MiB", "/clear starts a new one")
        private_file.replace(own, content)
        dropped = [self._came_from] if self._came_from else []
        self._own, self._came_from = own, None
        dropped += [path for path in self.files() if path not in (own, *dropped)][MAX_SAVED_CHATS - 1 :]
        reason = f"the chat goes on in another file, or is not among the last {MAX_SAVED_CHATS}"
        with suppress(OSError):
            delete(dropped, Kind.SAVED_CHAT, reason, level=logging.DEBUG)  # The log shares the terminal with the chat.


def _checksum(saved: SavedChat) -> int:
    """Return a conversation's CRC-32. Without it, one corrupt digit in a token id would silently change the prompt."""
    return zlib.crc32(json.dumps(asdict(saved)).encode())


def _parsed(content: bytes) -> SavedChat:
    """Parse and validate a saved conversation. Malformed content raises various errors, which the caller translates."""
    found = json.loads(content)
    if found["version"] != VERSION:
        raise ValueError("another format")
    saved = SavedChat(**{name: found[name] for name in SavedChat.__dataclass_fields__})
    for text in (saved.model, saved.manifest, saved.system or "", *(message["content"] for message in saved.messages)):
        require_text(text)
    if not isinstance(saved.text, str) or not all(message["role"] in ROLES for message in saved.messages):
        raise ValueError("invalid text or role")
    images = (image for message in saved.messages for image in message.get("images", ()))
    if not all(type(image["at"]) is int and isinstance(image["url"], str) for image in images):
        raise ValueError("invalid image")
    documents = (document for message in saved.messages for document in message.get("documents", ()))
    if not all(type(document["end"]) is int and document["name"].isprintable() for document in documents):
        raise ValueError("invalid document")
    if not saved.model.isprintable():  # Error messages print the name.
        raise ValueError("no model")
    if not all(type(token) is int and token >= 0 for token in saved.tokens):
        raise ValueError("no tokens")
    if "checksum" in found and found["checksum"] != _checksum(saved):  # earlier releases wrote none
        raise ValueError("damaged")
    return saved
