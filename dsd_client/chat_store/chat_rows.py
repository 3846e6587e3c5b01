"""The rows of one chat within a transaction: records as sealed JSON, and attachments as sealed bytes."""

import json
import sqlite3
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import fields, replace
from datetime import date
from enum import StrEnum, auto
from typing import Any, Self, TypeVar

from pydantic import TypeAdapter

from dsd_client.chat_store.database import PADDING
from dsd_client.chat_store.errors import ChatDamaged, ChatNotFound
from dsd_client.chat_store.records import Answer, Chat, ChatHeader, TokenState, Turn
from dsd_client.chat_store.sealing import Seal
from dsd_client.surrogates import replace_surrogates
from dsd_core.errors import UsageError

Record = TypeVar("Record")

ROW_BYTES = 128
"""What a row counts towards a quota beyond its body: about its other columns and its entry in the index."""
_ADAPTERS: dict[type, TypeAdapter[Any]] = {each: TypeAdapter(each) for each in (ChatHeader, Turn, Answer, TokenState)}


class Kind(StrEnum):
    """What a row holds. Turns and their answers are named by the turn's id, and attachments by their key."""

    HEADER = auto()
    TURN = auto()
    ANSWER = auto()
    """A part of an answer. A running answer appends parts, and its end replaces them by one."""
    ATTACHMENT = auto()
    TOKENS = auto()


class ChatRows:
    """One chat of one person. After changing its rows, call `put_header` once, which also records their size."""

    def __init__(self, connection: sqlite3.Connection, seal: Seal, chat_id: str, number: int) -> None:
        self._connection = connection
        self._seal = seal
        self._id = chat_id
        self._number = number
        self.added_bytes = 0
        """By how much the chat has grown in this transaction."""

    @classmethod
    def find(cls, connection: sqlite3.Connection, seal: Seal, chat_id: str) -> Self:
        """Return an existing chat's rows. Raises ChatNotFound."""
        query = "SELECT number FROM chats WHERE person = ? AND id = ? AND header IS NOT NULL"
        row = connection.execute(query, (seal.person, replace_surrogates(chat_id))).fetchone()
        if row is None:
            raise ChatNotFound("this chat has been deleted, or is not yours", "start a new one")
        return cls(connection, seal, chat_id, row[0])

    @classmethod
    def create(cls, connection: sqlite3.Connection, seal: Seal, chat_id: str) -> Self | None:
        """Return the rows of a new chat, or None if this person has, or has had, one with this id."""
        query = "INSERT OR IGNORE INTO chats (person, id, nbytes) VALUES (?, ?, ?)"
        cursor = connection.execute(query, (seal.person, _checked_name(chat_id), ROW_BYTES))
        return cls(connection, seal, chat_id, cursor.lastrowid) if cursor.rowcount and cursor.lastrowid else None

    def header(self) -> ChatHeader:
        query = "SELECT revision, header FROM chats WHERE number = ?"
        revision, body = self._connection.execute(query, (self._number,)).fetchone()
        return open_header(self._seal, self._id, revision, body)

    def put_header(self, header: ChatHeader) -> None:
        body = PADDING + self._seal.close(_encode(header), _place(self._id, Kind.HEADER))
        [old_bytes] = self._connection.execute("SELECT length(header) FROM chats WHERE number = ?", (self._number,)).fetchone()
        self.added_bytes += len(body) - (old_bytes or 0)
        query = "UPDATE chats SET header = ?, revision = revision + 1, nbytes = nbytes + ?, day = ? WHERE number = ?"
        self._connection.execute(query, (body, self.added_bytes, date.today().toordinal(), self._number))

    def chat(self) -> Chat:
        parts = defaultdict[str, list[Answer]](list)
        for turn_id, part in self.records(Kind.ANSWER, Answer):
            parts[turn_id].append(part)
        turns = (replace(turn, answer=Answer().extended(*parts[turn.id])) for _, turn in self.records(Kind.TURN, Turn))
        return Chat(self.header(), tuple(turns))

    def put_turn(self, turn: Turn) -> None:
        self.put(Kind.TURN, turn.id, replace(turn, answer=Answer()))
        self.put(Kind.ANSWER, turn.id, turn.answer)

    def put_attachments(self, files: Mapping[str, bytes]) -> None:
        for key, content in files.items():
            if not self.has(Kind.ATTACHMENT, key):
                self._insert(Kind.ATTACHMENT, key, content)

    def attachment(self, key: str) -> bytes | None:
        query = "SELECT body FROM records WHERE chat = ? AND kind = ? AND name = ?"
        row = self._connection.execute(query, (self._number, Kind.ATTACHMENT, replace_surrogates(key))).fetchone()
        return None if row is None else _open(self._seal, row[0], _place(self._id, Kind.ATTACHMENT, key))

    def records(self, kind: Kind, record_type: type[Record]) -> list[tuple[str, Record]]:
        """Return the names and records of one kind, oldest first."""
        query = "SELECT name, body FROM records WHERE chat = ? AND kind = ? ORDER BY number"
        rows = self._connection.execute(query, (self._number, kind)).fetchall()
        return [(name, _decode(record_type, _open(self._seal, body, _place(self._id, kind, name)))) for name, body in rows]

    def may_contain(self, text: str) -> bool:
        """Return False if no turn has `text` in any case. This parses no record, which is most of the cost of reading."""
        query = "SELECT kind, name, body FROM records WHERE chat = ? AND kind IN (?, ?)"
        rows = self._connection.execute(query, (self._number, Kind.TURN, Kind.ANSWER)).fetchall()
        if len({(kind, name) for kind, name, _ in rows}) < len(rows):  # The text may span the parts of an answer.
            return True
        wanted = json.dumps(text, ensure_ascii=False)[1:-1].casefold()
        contents = (_open(self._seal, body, _place(self._id, kind, name)) for kind, name, body in rows)
        return any(wanted in content.decode().casefold() for content in contents)

    def has(self, kind: Kind, name: str) -> bool:
        query = "SELECT 1 FROM records WHERE chat = ? AND kind = ? AND name = ?"
        return self._connection.execute(query, (self._number, kind, replace_surrogates(name))).fetchone() is not None

    def put(self, kind: Kind, name: str, record: object) -> None:
        self._insert(kind, name, _encode(record))

    def remove(self, kind: Kind, name: str = "") -> None:
        rows = "FROM records WHERE chat = ? AND kind = ? AND name = ?"
        key = (self._number, kind, name)
        self.added_bytes -= int(self._connection.execute(f"SELECT total(length(body) + {ROW_BYTES}) {rows}", key).fetchone()[0])
        self._connection.execute(f"DELETE {rows}", key)

    def copy_to(self, other: "ChatRows") -> None:
        """Copy the chat into a new one, which may have another id and seal. One record at a time is in memory."""
        query = "SELECT number FROM records WHERE chat = ? ORDER BY number"
        for row in self._connection.execute(query, (self._number,)).fetchall():
            kind, name, body = self._connection.execute("SELECT kind, name, body FROM records WHERE number = ?", row).fetchone()
            other._insert(kind, name, _open(self._seal, body, _place(self._id, kind, name)))
        other.put_header(self.header())

    def delete(self) -> None:
        delete_rows(self._connection, self._number)

    def _insert(self, kind: Kind, name: str, content: bytes) -> None:
        body = PADDING + self._seal.close(content, _place(self._id, kind, _checked_name(name)))
        query = "INSERT INTO records (chat, kind, name, body) VALUES (?, ?, ?, ?)"
        self._connection.execute(query, (self._number, kind, name, body))
        self.added_bytes += len(body) + ROW_BYTES


def delete_rows(connection: sqlite3.Connection, number: int) -> None:
    """Delete the chat with this `number` in `chats`, which needs no seal."""
    connection.execute("DELETE FROM records WHERE chat = ?", (number,))
    query = "UPDATE chats SET header = NULL, nbytes = ?, revision = revision + 1 WHERE number = ?"
    connection.execute(query, (ROW_BYTES, number))


def open_header(seal: Seal, chat_id: str, revision: int, body: bytes) -> ChatHeader:
    """Return the header in a row of `chats`. Raises ChatDamaged if it is damaged."""
    header = _decode(ChatHeader, _open(seal, body, _place(chat_id, Kind.HEADER)))
    return replace(header, id=chat_id, revision=revision)


def _checked_name(name: str) -> str:
    if len(name) > ROW_BYTES or not name.isprintable():
        raise UsageError(f"an id in the chat is not printable, or has more than {ROW_BYTES} characters")
    return name


def _place(chat_id: str, kind: Kind, name: str = "") -> bytes:
    return f"{chat_id}\n{kind}\n{name}".encode()


def _open(seal: Seal, body: bytes, place: bytes) -> bytes:
    try:
        return seal.open(body[len(PADDING) :], place)
    except (ValueError, TypeError):
        raise _damaged() from None


def _encode(record: object) -> bytes:
    """Return a record as JSON. Raises UsageError for one that would not read back."""
    try:
        text = json.dumps(record, ensure_ascii=False, separators=(",", ":"), default=_fields)
        _ADAPTERS[type(record)].validate_python(json.loads(text))
    except (ValueError, TypeError, RecursionError):
        raise UsageError("a field of the chat has the wrong type, or is nested too deeply") from None
    if not isinstance(record, TokenState):  # Its text quotes control tokens between lone surrogates.
        text = replace_surrogates(text)
    return text.encode(errors="surrogatepass")


def _fields(record: Any) -> dict[str, Any]:
    """Return a dataclass's fields. Unlike `asdict`, this copies no list of tokens."""
    return {field.name: getattr(record, field.name) for field in fields(record)}


def _decode(record_type: type[Record], content: bytes) -> Record:
    try:
        record: Record = _ADAPTERS[record_type].validate_python(json.loads(content))
    except (ValueError, RecursionError):
        raise _damaged() from None
    return record


def _damaged() -> ChatDamaged:
    return ChatDamaged("this chat is damaged on the disk", "delete it", "restore the data directory from a copy")
