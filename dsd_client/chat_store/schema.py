"""The tables of the store of chats, and the upgrade from their version 1.

`chats` has each person's headers, each with the `day` of its last write (day 1 is 0001-01-01), and the ids of deleted chats.
`records` has turns, answers and tokens as JSON (`records.py`), and attachments as bytes. Each body is `PADDING`, and then a
CRC-32 and the content, or a guest's nonce and ciphertext (`sealing.py`).

A seal shows that a row has changed, but not that one is missing. So version 2 adds sums of `row_checksum`: in `people` over the
ids of a person's chats, and in `chat_checksums` over the keys of a chat's records. It also adds `writers` (`writers.py`).
It changes no row of version 1, so the upgrade needs no guest's secret, and little space.
"""

import sqlite3
import zlib
from collections import Counter
from dataclasses import dataclass, field

VERSION = 2
"""The format's version, as SQLite's `user_version`. It changes when an earlier release could no longer write correctly."""
PAGE_BYTES = 1024
"""The size of SQLite's pages. It is small, since `PADDING` costs a page for each record."""
PADDING = bytes(PAGE_BYTES)
"""The start of each stored body, which puts all of its text into overflow pages.

Only those are certain to be erased. When SQLite rebalances a tree, it leaves copies of cells in the unused part of a page,
which `secure_delete` misses: without the padding, one deleted chat in 65 left some of its text.
"""
TABLES_OF_VERSION_1 = (
    # A deleted chat keeps its row, without a header, so that no late write or import brings it back.
    # `day` is the ordinal of its last write's date, by which the owner tells a lost browser's chats from those in use.
    """CREATE TABLE chats (
        number INTEGER PRIMARY KEY, person BLOB NOT NULL, id TEXT NOT NULL, revision INTEGER NOT NULL DEFAULT 0,
        nbytes INTEGER NOT NULL DEFAULT 0, day INTEGER NOT NULL DEFAULT 1, header BLOB, UNIQUE (person, id))""",
    """CREATE TABLE records (
        number INTEGER PRIMARY KEY, chat INTEGER NOT NULL, kind TEXT NOT NULL, name TEXT NOT NULL, body BLOB NOT NULL)""",
    "CREATE INDEX records_by_name ON records (chat, kind, name)",
)
TABLES_OF_VERSION_2 = (
    "CREATE TABLE {}.people (person BLOB PRIMARY KEY, revision INTEGER NOT NULL, checksum INTEGER NOT NULL) WITHOUT ROWID",
    "CREATE TABLE {}.chat_checksums (chat INTEGER PRIMARY KEY, checksum INTEGER NOT NULL)",
    """CREATE TABLE {}.writers (
        chat INTEGER NOT NULL, turn TEXT NOT NULL, token TEXT NOT NULL, place TEXT NOT NULL,
        PRIMARY KEY (chat, turn)) WITHOUT ROWID""",
)
"""Each statement takes the name of SQLite's schema: `main` for the file, or `temp` for one connection."""
TABLES_BY_CHAT = ("records", "chat_checksums", "writers")
"""The tables whose column `chat` is a number in `chats`."""


@dataclass(frozen=True, slots=True)
class Checksums:
    """The checksums that version 2 adds to the chats of version 1."""

    of_lists: Counter[bytes] = field(default_factory=Counter)
    """The checksum of each list of chats, by its `person`."""
    of_chats: dict[int, int] = field(default_factory=dict)
    """The checksum of each chat, by its `number`."""


def row_checksum(*key: object) -> int:
    """Return the CRC-32 of the columns that identify a row."""
    return zlib.crc32("\n".join(map(str, key)).encode())


def checksums_of_version_1(connection: sqlite3.Connection) -> Checksums:
    """Sum the keys of each chat. One whose index is damaged gets no sum, and so counts as damaged while the others open."""
    checksums = Checksums()
    for number, person, chat_id in connection.execute("SELECT number, person, id FROM chats WHERE header NOT NULL").fetchall():
        checksums.of_lists[person] += row_checksum(chat_id)
        try:
            keys = connection.execute("SELECT number, kind, name FROM records WHERE chat = ?", (number,))
            checksums.of_chats[number] = sum(row_checksum(*key) for key in keys)
        except sqlite3.DatabaseError as error:
            if not error.sqlite_errorname.startswith("SQLITE_CORRUPT"):
                raise
    return checksums


def upgrade(connection: sqlite3.Connection, version: int, checksums: Checksums) -> None:
    """Bring a database from `version`, which is 0 for an empty one, to VERSION."""
    if version < 1:
        for statement in TABLES_OF_VERSION_1:
            connection.execute(statement)
    if version < 2:
        _add_version_2(connection, "main", checksums)
        connection.execute("CREATE INDEX chats_by_size ON chats (nbytes)")
        connection.execute(f"PRAGMA user_version = {VERSION}")


def upgrade_in_memory(connection: sqlite3.Connection, checksums: Checksums) -> None:
    """Let one connection read a file of version 1 that cannot be written."""
    _add_version_2(connection, "temp", checksums)


def _add_version_2(connection: sqlite3.Connection, schema: str, checksums: Checksums) -> None:
    for statement in TABLES_OF_VERSION_2:
        connection.execute(statement.format(schema))
    connection.executemany("INSERT INTO people VALUES (?, 1, ?)", checksums.of_lists.items())
    connection.executemany("INSERT INTO chat_checksums VALUES (?, ?)", checksums.of_chats.items())
