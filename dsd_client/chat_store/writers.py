"""Tracks the writer of each running answer, across all processes that share the store.

A writer has a row in the table `writers`, which says that the answer is its own, and a locked file, which says that it lives.
The system releases the lock however a process ends, so a dead writer blocks nobody, and a slow one needs no heartbeat.
On a disk without locks every writer seems dead. One whose row has been taken then saves its answer as another version.
"""

import os
import secrets
import sqlite3
from contextlib import suppress
from pathlib import Path
from typing import Literal

from dsd_core.system import atomic_file
from dsd_core.system.file_lock import lock_file, try_lock

Place = Literal["page", "terminal"]
PLACES = {"page": "on the web page", "terminal": "in a terminal"}
"""Where an answer can be written, in a message's words."""
LOCK_PREFIX = "chat-writer-"
"""The start of the name of a writer's empty file in the data directory. Its token follows."""


class Writer:
    """The author of one running answer. Call `close` after the last write."""

    def __init__(self, place: Place) -> None:
        self.place = place
        self.token = secrets.token_hex(8)
        self._lock: tuple[Path, int] | None = None

    def lock(self, data_dir: Path) -> None:
        """Show other processes that this writer lives, until `close`. Raises OSError."""
        if self._lock is None:
            path = data_dir / f"{LOCK_PREFIX}{self.token}"
            descriptor = atomic_file.create_new(str(path), is_private=True)
            self._lock = path, descriptor
            with suppress(OSError):  # The disk has no locks.
                lock_file(descriptor, wait=True)

    def close(self) -> None:
        if self._lock is not None:
            (path, descriptor), self._lock = self._lock, None
            os.close(descriptor)
            with suppress(OSError):
                path.unlink()


class Writers:
    """The table `writers` within a transaction. `chat` is always a number in the table `chats`."""

    def __init__(self, connection: sqlite3.Connection, data_dir: Path) -> None:
        self._connection = connection
        self._data_dir = data_dir

    def in_chat(self, chat: int) -> dict[str, str]:
        """Return the place of each living writer, by the id of its turn."""
        rows = self._connection.execute("SELECT turn, token, place FROM writers WHERE chat = ?", (chat,))
        return {turn: place for turn, token, place in rows if place in PLACES and self._lives(token)}

    def of_person(self, person: bytes) -> list[tuple[str, str]]:
        """Return the chat's id and the place of each living writer. The cost does not depend on the number of chats."""
        query = "SELECT id, token, place FROM writers CROSS JOIN chats ON number = chat WHERE person = ?"
        rows = self._connection.execute(query, (person,))
        return [(chat_id, place) for chat_id, token, place in rows if place in PLACES and self._lives(token)]

    def is_held_by(self, chat: int, turn: str, writer: Writer | None) -> bool:
        """Return whether an answer is this writer's, or for None nobody's."""
        row = self._connection.execute("SELECT token FROM writers WHERE chat = ? AND turn = ?", (chat, turn)).fetchone()
        return bool(row == (writer and (writer.token,)))

    def assign(self, chat: int, turn: str, writer: Writer) -> None:
        """Make an answer this writer's."""
        self._forget_dead()
        writer.lock(self._data_dir)
        self._connection.execute("INSERT OR REPLACE INTO writers VALUES (?, ?, ?, ?)", (chat, turn, writer.token, writer.place))

    def release(self, chat: int, turn: str) -> None:
        self._connection.execute("DELETE FROM writers WHERE chat = ? AND turn = ?", (chat, turn))

    def move(self, chat: int, to_chat: int) -> None:
        self._connection.execute("UPDATE writers SET chat = ? WHERE chat = ?", (to_chat, chat))

    def _forget_dead(self) -> None:
        """Remove what killed writers have left. Files are only locked within a write, so none is about to be."""
        tokens = {token for [token] in self._connection.execute("SELECT token FROM writers")}
        self._connection.executemany(
            "DELETE FROM writers WHERE token = ?", [(each,) for each in tokens if not self._lives(each)]
        )
        for path in self._data_dir.glob(f"{LOCK_PREFIX}*"):
            if not self._lives(path.name.removeprefix(LOCK_PREFIX)):
                with suppress(OSError):
                    path.unlink()

    def _lives(self, token: str) -> bool:
        try:
            with open(self._data_dir / f"{LOCK_PREFIX}{token}", "rb") as file:
                return not try_lock(file.fileno(), exclusive=False)
        except PermissionError:  # On Windows, the writer shares its file with nobody.
            return True
        except (OSError, ValueError):
            return False
