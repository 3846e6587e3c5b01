"""Moves the chats that releases up to 0.12.0 kept as files into the store.

talks/2026-01-31-174502-1f0c.json    {"version": 1, "model": ..., "messages": [...], "tokens": [...], ...}
"""

import hashlib
import json
import logging
import os
import zlib
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from dsd_client.chat_store.messages import answer_of, turn_of
from dsd_client.chat_store.records import Chat, ChatHeader, TokenState, Turn, title_of
from dsd_client.chat_store.store import ChatStore
from dsd_core.errors import DsdError, UsageError
from dsd_core.network import private_file
from dsd_core.system.atomic_file import DRAFT_PREFIX
from dsd_engine.weights.retention.deletion import Kind, delete, delete_if_empty

FOLDER = "talks"
VERSION = 1
MAX_FILE_BYTES = 1 << 28
"""No release wrote a larger file."""
CHECKED_FIELDS = ("model", "manifest", "system", "messages", "tokens", "text")
"""The fields that a file's `checksum` covers, in this order."""


def migrate_talks(data_dir: Path) -> list[str]:
    """Make each file a chat of the owner, and delete it once that is durable. Return a line for each file that has to stay.

    A chat's id is a hash of its file. So after a crash, or if two processes migrate at once, no chat is added twice.
    """
    folder = data_dir / FOLDER
    if not os.path.isdir(folder):
        return []
    store = ChatStore(data_dir)
    problems: list[str] = []
    with suppress(OSError):
        _delete(list(folder.glob(f"{DRAFT_PREFIX}*")), "a killed write has left it")
    for path in sorted(folder.glob("*.json")):
        try:
            _migrate(path, store)
        except (DsdError, OSError) as error:
            problems.append(f"An earlier release's chat stays in {folder}: {error}")
    if not folder.is_symlink():
        delete_if_empty(folder)
    return list(dict.fromkeys(problems))


def _migrate(path: Path, store: ChatStore) -> None:
    content = private_file.read(path, MAX_FILE_BYTES)
    if content is None:  # Another process was faster.
        return
    chat_id = hashlib.sha256(path.name.encode(errors="replace") + content).hexdigest()[:16]
    with suppress(FileNotFoundError):
        header = ChatHeader(chat_id, "", updated=path.stat().st_mtime_ns // 1_000_000)
        try:
            chat, files, tokens = _parse(json.loads(content), header)
        except (ValueError, TypeError, LookupError, AttributeError, RecursionError, UsageError):
            raise UsageError(f"{path.name} is not a conversation that this version can read", "delete it") from None
        store.add(chat, files, tokens)
        _delete([path], "the chat has moved to the store")


def _parse(saved: dict[str, Any], header: ChatHeader) -> tuple[Chat, dict[str, bytes], TokenState]:
    """Return a file's chat, attachments and tokens. Malformed content raises various errors."""
    checksum = zlib.crc32(json.dumps({name: saved[name] for name in CHECKED_FIELDS}).encode())
    if saved["version"] != VERSION or saved.get("checksum", checksum) != checksum:  # The first releases wrote none.
        raise ValueError("damaged, or another format")
    texts = [saved["model"], saved["manifest"], saved["system"] or "", *(each["content"] for each in saved["messages"])]
    texts += [document["name"] for each in saved["messages"] for document in each.get("documents", ())]
    "".join(texts).encode()  # This raises unless all are text.
    if not (saved["model"].isprintable() and isinstance(saved["text"], str)):
        raise ValueError("no model, or no text")
    if not all(type(token) is int and token >= 0 for token in saved["tokens"]):
        raise ValueError("no tokens")
    turns, files = _turns_of(saved["messages"])
    if not all(type(attachment.at) is int for turn in turns for attachment in turn.attachments):
        raise ValueError("an image has no offset")
    header = replace(header, title=title_of(turns[0]), head=turns[-1].id, system=saved["system"] or "", model=saved["model"])
    return Chat(header, tuple(turns)), files, TokenState(turns[-1].id, saved["manifest"], tuple(saved["tokens"]), saved["text"])


def _turns_of(messages: list[dict[str, Any]]) -> tuple[list[Turn], dict[str, bytes]]:
    turns: list[Turn] = []
    files: dict[str, bytes] = {}
    for message in messages:
        if message["role"] == "user":
            turn, attached = turn_of(message, turns[-1].id if turns else None)
            turns.append(turn)
            files |= attached
        elif message["role"] == "assistant" and not turns[-1].answer.has_output:
            turns[-1] = replace(turns[-1], answer=answer_of(message, "stop"))
        else:
            raise ValueError("a message that no release wrote")
    return turns, files


def _delete(paths: list[Path], reason: str) -> None:
    delete(paths, Kind.SAVED_CHAT, reason, level=logging.DEBUG)  # The log shares the terminal with the chat.
