"""The SQLite file of the chats: its transactions, and what its errors mean to a user.

Each transaction has a connection of its own, so any thread may run one. The file has a rollback journal, since a write-ahead
log would keep deleted text, and fails on network drives. Nothing else in a process may open the file: closing it would release
SQLite's locks.
"""

import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from dsd_client.chat_store import reserve, schema, typed_lines
from dsd_client.chat_store.errors import StoreUnavailable, StoreUnwritable
from dsd_core.errors import DsdError, StorageFull
from dsd_core.network import private_file
from dsd_core.system import atomic_file

FILE_NAME = "chats.sqlite3"
JOURNAL_SUFFIX = "-journal"
LOCK_TIMEOUT_SECONDS = 30.0
"""How long a transaction waits for another. The longest, such as importing a chat with forty photos, take seconds."""
SETTINGS = (
    "PRAGMA secure_delete = ON",  # No deleted text stays in the file.
    "PRAGMA temp_store = MEMORY",  # No text reaches a temporary file.
    "PRAGMA synchronous = EXTRA",  # A commit outlasts a power cut, so an imported chat's old copy may go.
    "PRAGMA fullfsync = ON",  # The same on macOS.
)


@contextmanager
def reading(path: Path) -> Iterator[sqlite3.Connection]:
    """Yield a consistent view of the database, or of an empty one if nothing has been written yet."""
    if private_file.exists(path):
        with _connected(path) as connection:
            if _version(connection, path) == 1:
                _try_upgrade(path)
            connection.execute("BEGIN")
            version = _version(connection, path)
            if version == 1:
                schema.upgrade_in_memory(connection, _checksums_of_version_1(path))
            if version:
                yield connection
                return
    with closing(sqlite3.connect(":memory:")) as empty:
        schema.upgrade(empty, 0, schema.Checksums())
        yield empty


@contextmanager
def writing(path: Path) -> Iterator[sqlite3.Connection]:
    """Yield a transaction that is durable once the block ends, and leaves no trace if the block raises.

    It fails unless the reserve can grow with it, so whatever is stored can also be deleted.
    """
    with _transaction(path) as connection:
        yield connection
        reserve_file = _beside(path, reserve.SUFFIX)
        held_bytes = reserve.size(reserve_file)
        needed_bytes = _needed_reserve(connection, path)
        if needed_bytes <= held_bytes:
            return
        try:
            reserve.resize(reserve_file, needed_bytes)
        except OSError:
            reserve.resize(reserve_file, held_bytes)
            raise


def delete(path: Path, work: Callable[[sqlite3.Connection], None]) -> None:
    """Run `work` as a transaction that frees space. On a full disk it runs again, in the space of the reserve."""
    try:
        with _transaction(path) as connection:
            work(connection)
    except (StorageFull, StoreUnwritable):  # SQLite reports an exhausted quota as an I/O error.
        with _transaction(path, lambda: reserve.resize(_beside(path, reserve.SUFFIX), 0)) as connection:
            work(connection)
    finally:
        _fit_reserve(path)


def _try_upgrade(path: Path) -> None:
    with suppress(StorageFull, StoreUnwritable):
        with _transaction(path):
            pass
        _fit_reserve(path)


def _checksums_of_version_1(path: Path) -> schema.Checksums:
    """Read them on a connection of their own, since SQLite lets no transaction write once it has met a damaged page."""
    with _connected(path) as connection:
        connection.execute("BEGIN")
        return schema.checksums_of_version_1(connection)


def _fit_reserve(path: Path) -> None:
    """Give the reserve the size that it needs, or as much of that as the disk has."""
    with suppress(DsdError), _locked(path) as connection:
        reserve.resize(_beside(path, reserve.SUFFIX), _needed_reserve(connection, path))


@contextmanager
def _transaction(path: Path, prepare: Callable[[], None] = lambda: None) -> Iterator[sqlite3.Connection]:
    """Yield a transaction on the latest format. `prepare` runs once no other process can write."""
    with _locked(path) as connection:
        prepare()
        _create_journal(_beside(path, JOURNAL_SUFFIX))
        version = _version(connection, path)
        schema.upgrade(connection, version, _checksums_of_version_1(path) if version == 1 else schema.Checksums())
        yield connection
        connection.execute("COMMIT")


@contextmanager
def _locked(path: Path) -> Iterator[sqlite3.Connection]:
    if not private_file.exists(path):
        private_file.create(path, b"")  # SQLite would let other users read it.
    with _connected(path) as connection:
        if not _version(connection, path):
            connection.execute(f"PRAGMA page_size = {schema.PAGE_BYTES}")
            connection.execute("PRAGMA auto_vacuum = FULL")  # Deleting a chat then shrinks the file.
        connection.execute("BEGIN IMMEDIATE")
        yield connection


def _create_journal(path: Path) -> None:
    """Create an empty, private journal, which SQLite opens at the first change and deletes at the end.

    On Windows, one that SQLite creates has the rights of its folder, which other accounts may share.
    """
    try:
        os.close(atomic_file.retry_while_busy(lambda: atomic_file.create_new(str(path), is_private=True)))
    except FileExistsError:
        private_file.exists(path)  # It refuses another user's file.


def _needed_reserve(connection: sqlite3.Connection, path: Path) -> int:
    """Return the bytes in which any one chat can be deleted, which also rewrites the terminal's typed lines."""
    # The file's size bounds what a damaged number can claim.
    query = "SELECT min(ifnull((SELECT max(nbytes) FROM chats), 0), page_count * ?) FROM pragma_page_count"
    [largest_bytes] = connection.execute(query, (schema.PAGE_BYTES,)).fetchone()
    return reserve.needed_bytes(max(int(largest_bytes), reserve.size(path.with_name(typed_lines.FILE_NAME))))


def _beside(path: Path, suffix: str) -> Path:
    return path.with_name(path.name + suffix)


@contextmanager
def _connected(path: Path) -> Iterator[sqlite3.Connection]:
    try:
        with closing(sqlite3.connect(path, timeout=LOCK_TIMEOUT_SECONDS, isolation_level=None)) as connection:
            connection.text_factory = _lenient_text
            for setting in SETTINGS:
                connection.execute(setting)
            yield connection
    except sqlite3.Error as error:
        raise _explained(error, path) from None
    except UnicodeDecodeError:  # SQLite's message has quoted a damaged statement of the schema.
        raise _damaged(path, "malformed database schema") from None
    except OSError as error:
        raise _full(path) if error.errno in StorageFull.NUMBERS else _unwritable(path, error.strerror) from None


def _lenient_text(content: bytes) -> str:
    """Decode a column. A damaged name then fails its own chat's checksum, and not the query for all chats."""
    return content.decode(errors="replace")


def _version(connection: sqlite3.Connection, path: Path) -> int:
    """Return the version of the file's format, or 0 if it has no tables yet."""
    query = "SELECT user_version, EXISTS (SELECT 1 FROM sqlite_master) FROM pragma_user_version"
    version, has_tables = connection.execute(query).fetchone()
    if version > schema.VERSION:
        raise StoreUnavailable(f"the chats in {path} are from a later release", "update DSD")
    if version < 0 or (has_tables and not version):
        raise _damaged(path, "it has no version")
    return int(version)


def _explained(error: sqlite3.Error, path: Path) -> DsdError:
    match getattr(error, "sqlite_errorcode", 0) & 0xFF:  # The low byte is the primary code.
        case sqlite3.SQLITE_FULL:
            return _full(path)
        case sqlite3.SQLITE_BUSY:
            return StoreUnavailable(f"another program keeps {path} locked", "close it, and try again")
        case sqlite3.SQLITE_IOERR | sqlite3.SQLITE_CANTOPEN | sqlite3.SQLITE_READONLY:
            return _unwritable(path, error)
        case _:
            return _damaged(path, error)


def _full(path: Path) -> StorageFull:
    return StorageFull(f"the disk of {path} is full", "free some space there")


def _unwritable(path: Path, reason: object) -> StoreUnwritable:
    return StoreUnwritable(f"cannot use {path} ({reason})", "check that its disk is writable and within your quota")


def _damaged(path: Path, reason: object) -> StoreUnavailable:
    return StoreUnavailable(f"{path} is damaged ({reason})", "restore it from a copy", "move it away to start anew")
