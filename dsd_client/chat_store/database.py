"""The SQLite file of the chats: its schema, its transactions, and what its errors mean to a user.

Each transaction has a connection of its own, so any thread may run one. The file has a rollback journal, since a write-ahead
log would keep deleted text, and fails on network drives. Nothing else in a process may open the file: closing it would release
SQLite's locks.

The table `chats` has each person's headers, each with the `day` of its last write (day 1 is 0001-01-01), and the ids of deleted
chats. The table `records` has turns, answers and tokens as JSON (`records.py`), and attachments as bytes. Each body is
`PADDING`, and then a CRC-32 and the content, or a guest's nonce and ciphertext (`sealing.py`).
"""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from dsd_client.chat_store.errors import StoreUnavailable
from dsd_core.errors import DsdError, StorageFull
from dsd_core.network import private_file

FILE_NAME = "chats.sqlite3"
VERSION = 1
"""The format's version, as SQLite's `user_version`. It changes when a field changes its meaning, not when one is added."""
LOCK_TIMEOUT_SECONDS = 30.0
"""How long a transaction waits for another. The longest, such as importing a chat with forty photos, take seconds."""
PAGE_BYTES = 1024
"""The size of SQLite's pages. It is small, since `PADDING` costs a page for each record."""
PADDING = bytes(PAGE_BYTES)
"""The start of each stored body, which puts all of its text into overflow pages.

Only those are certain to be overwritten. When SQLite rebalances a tree, it leaves copies of cells in the unused part of a page,
which `secure_delete` misses: without the padding, one deleted chat in 65 left some of its text.
"""
SCHEMA = (
    # A deleted chat keeps its row, without a header, so that no late write or import brings it back.
    # `day` is the ordinal of its last write's date, by which the owner tells a lost browser's chats from those in use.
    """CREATE TABLE chats (
        number INTEGER PRIMARY KEY, person BLOB NOT NULL, id TEXT NOT NULL, revision INTEGER NOT NULL DEFAULT 0,
        nbytes INTEGER NOT NULL DEFAULT 0, day INTEGER NOT NULL DEFAULT 1, header BLOB, UNIQUE (person, id))""",
    """CREATE TABLE records (
        number INTEGER PRIMARY KEY, chat INTEGER NOT NULL, kind TEXT NOT NULL, name TEXT NOT NULL, body BLOB NOT NULL)""",
    "CREATE INDEX records_by_name ON records (chat, kind, name)",
    f"PRAGMA user_version = {VERSION}",
)
SETTINGS = (
    "PRAGMA secure_delete = ON",  # Deleted text is overwritten.
    "PRAGMA temp_store = MEMORY",  # No text reaches a temporary file.
    "PRAGMA synchronous = EXTRA",  # A commit outlasts a power cut, so an imported chat's old copy may go.
    "PRAGMA fullfsync = ON",  # The same on macOS.
)


@contextmanager
def reading(path: Path) -> Iterator[sqlite3.Connection]:
    """Yield a consistent view of the database, or of an empty one if nothing has been written yet."""
    if private_file.exists(path):
        with _connected(path) as connection:
            connection.execute("BEGIN")
            if _has_schema(connection, path):
                yield connection
                return
    with closing(sqlite3.connect(":memory:")) as empty:
        _create_schema(empty)
        yield empty


@contextmanager
def writing(path: Path) -> Iterator[sqlite3.Connection]:
    """Yield a transaction that is durable once the block ends, and leaves no trace if the block raises."""
    if not private_file.exists(path):
        private_file.create(path, b"")  # SQLite would let other users read it. The journal inherits the file's mode.
    with _connected(path) as connection:
        if not _has_schema(connection, path):
            connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
            connection.execute("PRAGMA auto_vacuum = FULL")  # Deleting a chat then shrinks the file.
        connection.execute("BEGIN IMMEDIATE")
        if not _has_schema(connection, path):  # Another process may have been first.
            _create_schema(connection)
        yield connection
        connection.execute("COMMIT")


@contextmanager
def _connected(path: Path) -> Iterator[sqlite3.Connection]:
    try:
        with closing(sqlite3.connect(path, timeout=LOCK_TIMEOUT_SECONDS, isolation_level=None)) as connection:
            for setting in SETTINGS:
                connection.execute(setting)
            yield connection
    except sqlite3.Error as error:
        raise _explained(error, path) from None


def _has_schema(connection: sqlite3.Connection, path: Path) -> bool:
    [version] = connection.execute("PRAGMA user_version").fetchone()
    if version > VERSION:
        raise StoreUnavailable(f"the chats in {path} are from a later release", "update DSD")
    return bool(version)


def _create_schema(connection: sqlite3.Connection) -> None:
    for statement in SCHEMA:
        connection.execute(statement)


def _explained(error: sqlite3.Error, path: Path) -> DsdError:
    match getattr(error, "sqlite_errorcode", 0) & 0xFF:  # The low byte is the primary code.
        case sqlite3.SQLITE_FULL:
            return StorageFull(f"the disk of {path} is full", "free some space there")
        case sqlite3.SQLITE_BUSY:
            return StoreUnavailable(f"another program keeps {path} locked", "close it, and try again")
        case sqlite3.SQLITE_IOERR | sqlite3.SQLITE_CANTOPEN | sqlite3.SQLITE_READONLY:
            return StoreUnavailable(f"cannot use {path} ({error})", "check that its disk is writable and within your quota")
        case _:
            return StoreUnavailable(f"{path} is damaged ({error})", "restore it from a copy", "move it away to start anew")
