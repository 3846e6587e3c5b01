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

from dsd_client.chat_store.chat_list import ChatListRows
from dsd_client.chat_store.errors import ChatDamaged, ChatNotFound
from dsd_client.chat_store.records import Answer, Chat, ChatHeader, Cut, TokenState, Turn
from dsd_client.chat_store.schema import PADDING, TABLES_BY_CHAT, row_checksum
from dsd_client.chat_store.sealing import Seal
from dsd_client.processing.surrogates import replace_surrogates
from dsd_core.errors import UsageError

Record = TypeVar("Record")

ROW_BYTES = 128
"""The bytes that a row counts towards a quota beyond its body: about its other columns and its entry in the index."""
_ADAPTERS: dict[type, TypeAdapter[Any]] = {each: TypeAdapter(each) for each in (ChatHeader, Cut, Turn, Answer, TokenState)}


class RowKind(StrEnum):
    """The kind of a row's content. Turns and their answers are named by the turn's id, and attachments by their key."""

    HEADER = auto()
    TURN = auto()
    ANSWER = auto()
    """A part of an answer. A running answer appends parts, and its end replaces them by one."""
    ATTACHMENT = auto()
    TOKENS = auto()


class ChatRows:
    """One chat of one person. After changing its rows, call `put_header` or `note_growth` once, which record their size.

    A row that is missing or changed raises ChatDamaged, and so never passes for one that was deleted.
    """

    def __init__(self, connection: sqlite3.Connection, seal: Seal, chat_id: str, number: int) -> None:
        self._connection = connection
        self._seal = seal
        self._id = chat_id
        self.number = number
        """The chat's key in the tables."""
        self._list = ChatListRows(connection, seal.person)
        self.added_bytes = 0
        """The bytes by which the chat has grown in this transaction."""

    @classmethod
    def find(cls, connection: sqlite3.Connection, seal: Seal, chat_id: str) -> Self:
        """Return an existing chat's rows. Raises ChatNotFound."""
        query = "SELECT number FROM chats WHERE person = ? AND id = ? AND header IS NOT NULL"
        row = connection.execute(query, (seal.person, replace_surrogates(chat_id))).fetchone()
        if row is not None:
            return cls(connection, seal, chat_id, row[0])
        listed = ChatListRows(connection, seal.person)
        ids = listed.ids()
        if chat_id in ids or not listed.is_whole(ids):
            raise _damaged()
        raise ChatNotFound("this chat has been deleted, or is not yours", "start a new one")

    @classmethod
    def create(cls, connection: sqlite3.Connection, seal: Seal, chat_id: str) -> Self | None:
        """Return the rows of a new chat, or None if this person has, or has had, one with this id."""
        # SQLite would reuse the number of a chat that damage has taken, whose records are still there.
        number = "1 + max(ifnull((SELECT max(number) FROM chats), 0), ifnull((SELECT max(chat) FROM chat_checksums), 0))"
        query = f"INSERT OR IGNORE INTO chats (number, person, id, nbytes) VALUES ({number}, ?, ?, ?)"
        cursor = connection.execute(query, (seal.person, _checked_name(chat_id), ROW_BYTES))
        if not (cursor.rowcount and cursor.lastrowid):
            return None
        rows = cls(connection, seal, chat_id, cursor.lastrowid)
        rows._list.note_change(row_checksum(chat_id))
        return rows

    def header(self) -> ChatHeader:
        revision, body = self._fetch("SELECT revision, header FROM chats WHERE number = ?", self.number)
        return open_header(self._seal, self._id, revision, body)

    def put_header(self, header: ChatHeader) -> None:
        body = PADDING + self._seal.close(_encode(header), _place(self._id, RowKind.HEADER))
        [old_bytes] = self._fetch("SELECT length(header) FROM chats WHERE number = ?", self.number)
        self.added_bytes += len(body) - (old_bytes or 0)
        self._connection.execute("UPDATE chats SET header = ? WHERE number = ?", (body, self.number))
        self.note_growth()
        self._list.note_change()

    def note_growth(self) -> None:
        """End a change that leaves the list of chats as it is."""
        query = "UPDATE chats SET revision = revision + 1, nbytes = nbytes + ?, day = ? WHERE number = ?"
        self._connection.execute(query, (self.added_bytes, date.today().toordinal(), self.number))

    def chat(self) -> Chat:
        parts = defaultdict[str, list[Answer]](list)
        for turn_id, part in self.records(RowKind.ANSWER, Answer):
            parts[turn_id].append(part)
        turns = (replace(turn, answer=Answer().extended(*parts[turn.id])) for _, turn in self.records(RowKind.TURN, Turn))
        chat = Chat(self.header(), tuple(turns))
        # The checksum of an upgraded chat cannot show what was missing before.
        if not all(parts[turn.id] for turn in chat.turns):
            raise _damaged()
        try:
            chat.require_tree()
        except UsageError:
            raise _damaged() from None
        return chat

    def answer(self, turn_id: str) -> Answer:
        """Return the answer of an existing turn."""
        keys = (key for key in self._keys() if key[1:] == (RowKind.ANSWER, turn_id))
        return Answer().extended(*(_decode(Answer, self._content(*key)) for key in keys))

    def put_turn(self, turn: Turn) -> None:
        self.put(RowKind.TURN, turn.id, replace(turn, answer=Answer()))
        self.put(RowKind.ANSWER, turn.id, turn.answer)

    def replace_answer(self, turn_id: str, answer: Answer) -> None:
        self.remove(RowKind.ANSWER, turn_id)
        self.put(RowKind.ANSWER, turn_id, answer)

    def replace_tokens(self, tokens: TokenState | None) -> None:
        """Drop the saved tokens, which repeat the text of the turns as they were, and save any new ones."""
        self.remove(RowKind.TOKENS)
        if tokens is not None:
            self.put(RowKind.TOKENS, "", tokens)

    def put_attachments(self, files: Mapping[str, bytes]) -> None:
        for key, content in files.items():
            if not self.has(RowKind.ATTACHMENT, key):
                self._insert(RowKind.ATTACHMENT, key, content)

    def attachment(self, key: str) -> bytes | None:
        return next((self._content(*each) for each in self._keys() if each[1:] == (RowKind.ATTACHMENT, key)), None)

    def records(self, kind: RowKind, record_type: type[Record]) -> list[tuple[str, Record]]:
        """Return the names and records of one kind, oldest first."""
        return [(key[2], _decode(record_type, self._content(*key))) for key in self._keys() if key[1] == kind]

    def unparsed_texts(self) -> list[str] | None:
        """Return the JSON of all turns and answers, or None if a word may span the parts of an answer.

        Parsing is most of the cost of reading.
        """
        keys = [key for key in self._keys() if key[1] in (RowKind.TURN, RowKind.ANSWER)]
        if len({key[1:] for key in keys}) < len(keys):
            return None
        return [self._content(*key).decode() for key in keys]

    def has(self, kind: RowKind, name: str) -> bool:
        """Return whether a record exists. If it does, the cost does not depend on the chat's length."""
        query = "SELECT 1 FROM records WHERE chat = ? AND kind = ? AND name = ?"
        if self._connection.execute(query, (self.number, kind, replace_surrogates(name))).fetchone():
            return True
        return any(key[1:] == (kind, name) for key in self._keys())

    def put(self, kind: RowKind, name: str, record: object) -> None:
        self._insert(kind, name, _encode(record))

    def remove(self, kind: RowKind, name: str = "") -> None:
        query = "SELECT number, length(body) FROM records WHERE chat = ? AND kind = ? AND name = ?"
        for number, nbytes in self._connection.execute(query, (self.number, kind, name)).fetchall():
            self._connection.execute("DELETE FROM records WHERE number = ?", (number,))
            self._add_to_checksum(-row_checksum(number, kind, name))
            self.added_bytes -= (nbytes or 0) + ROW_BYTES

    def copy_to(self, other: "ChatRows") -> None:
        """Copy the chat into a new one, which may have another id and seal. One record at a time is in memory."""
        for number, kind, name in self._keys():
            other._insert(kind, name, self._content(number, kind, name))
        other.put_header(self.header())

    def delete(self) -> None:
        delete_rows(self._connection, self.number)

    def _keys(self) -> list[tuple[int, RowKind, str]]:
        """Return the number, kind and name of every record, oldest first. This reads only an index."""
        query = "SELECT number, kind, name FROM records WHERE chat = ? ORDER BY number"
        keys = self._connection.execute(query, (self.number,)).fetchall()
        [checksum] = self._fetch("SELECT ifnull(sum(checksum), 0) FROM chat_checksums WHERE chat = ?", self.number)
        if sum(row_checksum(*key) for key in keys) != checksum:
            raise _damaged()
        return keys

    def _content(self, number: int, kind: RowKind, name: str) -> bytes:
        [body] = self._fetch("SELECT body FROM records WHERE number = ?", number)
        return _open(self._seal, body, _place(self._id, kind, name))

    def _fetch(self, query: str, number: int) -> Any:
        """Return a row that has to exist."""
        row = self._connection.execute(query, (number,)).fetchone()
        if row is None:
            raise _damaged()
        return row

    def _insert(self, kind: RowKind, name: str, content: bytes) -> None:
        body = PADDING + self._seal.close(content, _place(self._id, kind, _checked_name(name)))
        query = "INSERT INTO records (chat, kind, name, body) VALUES (?, ?, ?, ?)"
        number = self._connection.execute(query, (self.number, kind, name, body)).lastrowid
        self._add_to_checksum(row_checksum(number, kind, name))
        self.added_bytes += len(body) + ROW_BYTES

    def _add_to_checksum(self, change: int) -> None:
        query = (
            "INSERT INTO chat_checksums VALUES (?, ?) ON CONFLICT (chat) DO UPDATE SET checksum = checksum + excluded.checksum"
        )
        self._connection.execute(query, (self.number, change))


def delete_rows(connection: sqlite3.Connection, number: int) -> None:
    """Delete the chat with this `number` in `chats`, unless it is deleted already. This needs no seal."""
    for table in TABLES_BY_CHAT:
        connection.execute(f"DELETE FROM {table} WHERE chat = ?", (number,))
    query = "SELECT person, id FROM chats WHERE number = ? AND header IS NOT NULL"
    for person, chat_id in connection.execute(query, (number,)).fetchall():
        ChatListRows(connection, person).note_change(-row_checksum(chat_id))
    query = "UPDATE chats SET header = NULL, nbytes = ?, revision = revision + 1 WHERE number = ?"
    connection.execute(query, (ROW_BYTES, number))


def open_header(seal: Seal, chat_id: str, revision: int, body: bytes) -> ChatHeader:
    """Return the header in a row of `chats`. Raises ChatDamaged if it is damaged."""
    content = _open(seal, body, _place(chat_id, RowKind.HEADER))
    header = replace(_decode(ChatHeader, content), id=chat_id, revision=revision)
    # Version 1 has the fields of one cut in the header itself. It was made for the version that is shown.
    if header.head and not header.cuts and (cut := _decode(Cut, content)) != Cut():
        return replace(header, cuts={header.head: cut})
    return header


def _checked_name(name: str) -> str:
    if len(name) > ROW_BYTES or not name.isprintable():
        raise UsageError(f"an id in the chat is not printable, or has more than {ROW_BYTES} characters")
    return name


def _place(chat_id: str, kind: RowKind, name: str = "") -> bytes:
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
