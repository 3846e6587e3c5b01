"""One person's chats in a data directory.

The owner's chats are those of the terminal, and of any browser with the owner's key. Anyone else is a guest, whose chats are
encrypted under a secret that only the guest's browser keeps. Only a person deletes a chat.

Several processes may write one chat. None replaces or removes text that it has not seen:

- A running answer belongs to its `Writer`. Nobody else extends, reopens or removes it while that lives.
- An answer that would replace another's text is saved as a further version.
- Whoever reopens or removes a turn, or deletes a chat, says what it has seen, and is refused if the store has more.
"""

import sqlite3
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from types import MappingProxyType
from typing import Any, TypedDict, Unpack

from dsd_client.chat_store import database
from dsd_client.chat_store.chat_keys import ChatKeys
from dsd_client.chat_store.chat_list import ChatListRows
from dsd_client.chat_store.chat_rows import ChatRows, RowKind, open_header
from dsd_client.chat_store.errors import ChatConflict, ChatDamaged, ChatNotFound, QuotaExceeded
from dsd_client.chat_store.records import Answer, Chat, ChatHeader, Cut, TokenState, Turn, fingerprint, new_id, no_such_turn
from dsd_client.chat_store.sealing import OWNER, Checksum, Encryption, Seal
from dsd_client.chat_store.search import Query, SearchHit
from dsd_client.chat_store.typed_lines import forget_typed
from dsd_client.chat_store.writers import PLACES, Writer, Writers
from dsd_core.sizes import format_bytes

MAX_PERSON_BYTES = 1 << 30
"""The bound on one guest's chats. It holds 200 chats of 30,000 tokens, each with four photos."""
MAX_GUEST_BYTES = 8 << 30
"""The bound on the chats of all guests together. The owner's have none."""
MAX_HITS = 50
"""The default number of chats that a search returns."""
SEARCH_BATCH = 32
"""The chats that a search reads in one transaction. Opening one costs more than a short chat, but writers wait for its end."""
DAMAGED_TITLE = "(damaged)"
MISSING_ID = "_missing"
"""The id of the entry that stands for chats which damage has taken from the list. Deleting it gives them up."""
NOT_SEARCHED = "This chat is damaged on the disk, and was not searched."
NO_FILES: Mapping[str, bytes] = MappingProxyType({})


@dataclass(frozen=True, slots=True)
class ListState:
    """Equal states mean that a person's list of chats is unchanged, although running answers may have grown."""

    revision: int
    writers: Sequence[tuple[str, str]]
    """The chat's id and the `Place` of each answer that is being written."""


class HeaderChanges(TypedDict, total=False):
    """The fields of `ChatHeader` that a caller may set."""

    title: str
    system: str
    model: str


class ChatStore:
    """The chats of the owner, or of the guest with this `secret`.

    Methods block, and any thread or process may call them at once. Each write is one durable transaction. They raise
    ChatNotFound, ChatConflict, StoreUnavailable, StorageFull or its subclass QuotaExceeded, and UsageError for a file that
    others can read.
    """

    def __init__(self, data_dir: Path, secret: bytes | None = None) -> None:
        self._path = data_dir / database.FILE_NAME
        self._seal: Seal = Checksum() if secret is None else Encryption(secret)
        self.keys = ChatKeys(data_dir, self._seal.person)

    @property
    def person(self) -> bytes:
        """The name under which the database lists these chats."""
        return self._seal.person

    # -- reading -----------------------------------------------------------------------------------------------------

    def headers(self) -> list[ChatHeader]:
        """List the chats without reading any turn: the damaged ones, so that they are noticed, and then the newest first."""
        with database.reading(self._path) as connection:
            listed = ChatListRows(connection, self.person)
            entries = listed.entries()
            is_whole = listed.is_whole([chat_id for chat_id, _, _ in entries])
        headers = [self._listed(*entry) for entry in entries]
        if not is_whole:
            headers.append(ChatHeader(MISSING_ID, DAMAGED_TITLE, updated=0))
        return sorted(headers, key=lambda header: (header.head is not None, -header.updated))

    def list_state(self) -> ListState:
        """Return what tells whether any process has changed the list. The cost does not depend on the number of chats."""
        with database.reading(self._path) as connection:
            revision = ChatListRows(connection, self.person).revision()
            return ListState(revision, self._writers(connection).of_person(self.person))

    def header(self, chat_id: str) -> ChatHeader:
        with self._reading(chat_id) as rows:
            return rows.header()

    def read(self, chat_id: str) -> Chat:
        """Return a chat with all versions of its turns, but without the content of its attachments."""
        with database.reading(self._path) as connection:
            rows = ChatRows.find(connection, self._seal, chat_id)
            return replace(rows.chat(), writers=self._writers(connection).in_chat(rows.number))

    def attachment(self, chat_id: str, key: str) -> bytes | None:
        """Return an attachment's content, or None if it was lost before the chat was imported."""
        with self._reading(chat_id) as rows:
            return rows.attachment(key)

    def token_state(self, chat_id: str) -> TokenState | None:
        """Return the tokens that were last saved with the chat, unless a turn has changed since."""
        with self._reading(chat_id) as rows:
            return next((state for _, state in rows.records(RowKind.TOKENS, TokenState)), None)

    def search(self, text: str, limit: int = MAX_HITS) -> list[SearchHit]:
        """Return the newest chats that have all words of `text` in their title, messages, answers or documents' names."""
        query = Query(text)
        headers = self.headers()
        hits: list[SearchHit] = []
        for start in range(0, len(headers), SEARCH_BATCH):
            with database.reading(self._path) as connection:
                found = (self._search_chat(connection, header, query) for header in headers[start : start + SEARCH_BATCH])
                hits += islice(filter(None, found), limit - len(hits))
            if len(hits) >= limit:
                break
        return hits

    # -- answers -----------------------------------------------------------------------------------------------------

    def add(
        self, chat: Chat, files: Mapping[str, bytes] = NO_FILES, tokens: TokenState | None = None, writer: Writer | None = None
    ) -> bool:
        """Add a whole chat, with its attachments by key. Return False, and change nothing, if its id exists or was deleted.

        `writer` is about to write the answer of its head.
        """
        chat.require_tree()
        with database.writing(self._path) as connection:
            rows = ChatRows.create(connection, self._seal, chat.header.id)
            if rows is None:
                return False
            for turn in chat.turns:
                rows.put_turn(turn)
            rows.put_attachments(files)
            rows.replace_tokens(tokens)
            rows.put_header(chat.header)
            self._require_quota(connection)
            if writer and chat.header.head:
                self._writers(connection).assign(rows.number, chat.header.head, writer)
        return True

    def add_turn(
        self,
        chat_id: str,
        turn: Turn,
        files: Mapping[str, bytes] = NO_FILES,
        cut: Cut | None = None,
        writer: Writer | None = None,
    ) -> bool:
        """Add a turn as the chat's head. Return False, and change nothing, if it is there.

        `files` has those of its attachments that are new to the chat. Without a `cut` it has that of its parent.
        `writer` is about to write its answer.
        """
        with self._writing(chat_id) as (rows, writers):
            if turn.parent is not None:
                _require_turn(rows, turn.parent)
            if rows.has(RowKind.TURN, turn.id):
                return False
            rows.put_attachments(files)
            _put_head(rows, turn, cut)
            if writer:
                writers.assign(rows.number, turn.id, writer)
        return True

    def reopen_answer(self, chat_id: str, turn: Turn, writer: Writer) -> None:
        """Let `writer` go on from `turn.answer`. Raises ChatConflict if that lacks stored text, or has a living writer."""
        with self._writing(chat_id) as (rows, writers):
            _require_turn(rows, turn.id)
            _require_no_writer(writers.in_chat(rows.number), [turn.id])
            if not turn.answer.starts_with(rows.answer(turn.id)):
                raise changed_elsewhere()
            rows.replace_answer(turn.id, turn.answer)
            rows.replace_tokens(None)
            rows.put_header(_touched(rows.header()))
            writers.assign(rows.number, turn.id, writer)

    def append_answer(self, chat_id: str, turn_id: str, delta: Answer, writer: Writer | None = None) -> None:
        """Extend a running answer as `Answer.extended` does. The cost depends on neither its length nor the chat's.

        Raises ChatConflict if the answer is another writer's.
        """
        with self._writing(chat_id) as (rows, writers):
            _require_turn(rows, turn_id)
            if not writers.is_held_by(rows.number, turn_id, writer):
                raise changed_elsewhere()
            rows.put(RowKind.ANSWER, turn_id, delta)
            rows.replace_tokens(None)
            rows.note_growth()

    def save_answer(
        self, chat_id: str, turn_id: str, answer: Answer, tokens: TokenState | None = None, writer: Writer | None = None
    ) -> None:
        """End a turn's answer, and move the chat to the top of the list.

        If that would replace another writer's work, the answer becomes a further version of the turn.
        """
        with self._writing(chat_id) as (rows, writers):
            _require_turn(rows, turn_id)
            is_own = writer is not None and writers.is_held_by(rows.number, turn_id, writer)
            if is_own or (turn_id not in writers.in_chat(rows.number) and answer.starts_with(rows.answer(turn_id))):
                rows.replace_answer(turn_id, answer)
                rows.replace_tokens(tokens)
                rows.put_header(_touched(rows.header()))
                writers.release(rows.number, turn_id)
                return
            chat = rows.chat()
            turn = chat.turn(turn_id)
            if not any(each.prompt == turn.prompt and each.answer.starts_with(answer) for each in chat.versions(turn)):
                _put_head(rows, replace(turn, id=new_id(), answer=answer), chat.header.cuts.get(turn_id))

    def withdraw_turn(self, chat_id: str, turn_id: str, writer: Writer, replaced_id: str | None = None) -> bool:
        """Remove the turn of an attempt that `writer` gives up, and show the version `replaced_id` again if the turn was shown.

        Return False, and change nothing, if somebody else has taken the answer, or has gone on from it.
        """
        with self._writing(chat_id) as (rows, writers):
            chat = rows.chat()
            if len(chat.subtree(turn_id)) > 1 or not writers.is_held_by(rows.number, turn_id, writer):
                return False
            rest = chat.without(turn_id)
            if replaced_id and chat.header.head == turn_id:
                with suppress(ChatNotFound):
                    rest = rest.selecting(replaced_id)
            self._reduce(rows, writers, chat, rest)
        return True

    def note_error(self, chat_id: str, turn_id: str, error: dict[str, Any] | None) -> None:
        """Give an answer the error of a later attempt that had no text, unless the answer is being written."""
        with self._writing(chat_id) as (rows, writers):
            if rows.has(RowKind.TURN, turn_id) and turn_id not in writers.in_chat(rows.number):
                rows.replace_answer(turn_id, replace(rows.answer(turn_id), error=error))
                rows.put_header(rows.header())

    # -- other changes -----------------------------------------------------------------------------------------------

    def select(self, chat_id: str, turn_id: str) -> None:
        """Show the version of the chat that has this turn: the newest turn at or below it becomes the head."""
        with self._writing(chat_id) as (rows, _):
            rows.put_header(rows.chat().selecting(turn_id).header)

    def set_cut(self, chat_id: str, turn_id: str, cut: Cut) -> None:
        """Say what the prompts of this turn and of those below it leave out."""
        with self._writing(chat_id) as (rows, _):
            rows.put_header(rows.chat().with_cut(turn_id, cut).header)

    def remove_turn(self, seen: Chat, turn_id: str) -> None:
        """Delete a turn and all below it, and the chat if no turn is left. `seen` is the chat as the caller knows it.

        If the head is among them, the newest sibling is selected, or else the parent. Raises ChatConflict if one of them is
        being written, or differs from `seen`.
        """

        def remove(rows: ChatRows, writers: Writers) -> None:
            chat = rows.chat()
            removed = chat.subtree(turn_id)
            _require_no_writer(writers.in_chat(rows.number), [turn.id for turn in removed])
            if fingerprint(removed) != fingerprint(seen.subtree(turn_id)):
                raise changed_elsewhere()
            rest = chat.without(turn_id)
            self._forget_typed(_typed(chat) - _typed(rest))
            self._reduce(rows, writers, chat, rest)

        self._deleting(seen.header.id, remove)

    def update(self, chat_id: str, **changes: Unpack[HeaderChanges]) -> ChatHeader:
        """Change a chat's title or settings, and return its header. The chat keeps its place in the list."""
        with self._writing(chat_id) as (rows, _):
            rows.put_header(replace(rows.header(), **changes))
            return rows.header()

    def delete(self, chat_id: str, updated: int | None = None, writer: Writer | None = None) -> None:
        """Delete a chat, if it exists, from the file and from the terminal's typed lines. This works on a full disk.

        Raises ChatConflict if anybody but `writer` is answering in it, or if it is newer than the `updated` that was seen.
        """

        def delete(rows: ChatRows, writers: Writers) -> None:
            places = writers.in_chat(rows.number)
            _require_no_writer(places, [turn_id for turn_id in places if not writers.is_held_by(rows.number, turn_id, writer)])
            with suppress(ChatDamaged):
                if updated is not None and rows.header().updated > updated:
                    raise changed_elsewhere()
            self.keys.destroy(chat_id)
            with suppress(ChatDamaged):
                self._forget_typed(_typed(rows.chat()))
            rows.delete()

        if chat_id == MISSING_ID:
            database.delete(self._path, lambda connection: ChatListRows(connection, self.person).give_up_missing())
            return
        with suppress(ChatNotFound):
            self._deleting(chat_id, delete)

    def move_to_owner(self) -> int:
        """Make a guest's chats the owner's, and return their number. Each keeps its id, unless the owner has used that."""
        if self.person == OWNER:
            return 0
        moved = 0
        for header in self.headers():
            with suppress(ChatNotFound, ChatDamaged), database.writing(self._path) as connection:
                rows = ChatRows.find(connection, self._seal, header.id)
                chat_id = header.id
                while (owned := ChatRows.create(connection, Checksum(), chat_id)) is None:
                    chat_id = new_id()
                rows.copy_to(owned)
                self.keys.destroy(header.id)  # The owner's chat has another.
                self._writers(connection).move(rows.number, owned.number)
                rows.delete()
                moved += 1
        return moved

    # -- steps -------------------------------------------------------------------------------------------------------

    @contextmanager
    def _reading(self, chat_id: str) -> Iterator[ChatRows]:
        with database.reading(self._path) as connection:
            yield ChatRows.find(connection, self._seal, chat_id)

    @contextmanager
    def _writing(self, chat_id: str) -> Iterator[tuple[ChatRows, Writers]]:
        with database.writing(self._path) as connection:
            rows = ChatRows.find(connection, self._seal, chat_id)
            yield rows, self._writers(connection)
            if rows.added_bytes > 0:
                self._require_quota(connection)

    def _search_chat(self, connection: sqlite3.Connection, header: ChatHeader, query: Query) -> SearchHit | None:
        try:
            rows = ChatRows.find(connection, self._seal, header.id)
            texts = rows.unparsed_texts()
            is_damaged = header.head is None
            if is_damaged or texts is None or query.may_be_in([header.title, *texts]):
                return query.find(rows.chat())
        except ChatDamaged:
            return SearchHit(header, None, NOT_SEARCHED)
        except ChatNotFound:  # It has just been deleted.
            pass
        return None

    def _deleting(self, chat_id: str, work: Callable[[ChatRows, Writers], None]) -> None:
        def run(connection: sqlite3.Connection) -> None:
            work(ChatRows.find(connection, self._seal, chat_id), self._writers(connection))

        database.delete(self._path, run)

    def _reduce(self, rows: ChatRows, writers: Writers, chat: Chat, rest: Chat) -> None:
        """Delete all of a stored chat that `rest` lacks."""
        if not rest.turns:
            self.keys.destroy(chat.header.id)
            rows.delete()
            return
        for turn_id in {turn.id for turn in chat.turns} - {turn.id for turn in rest.turns}:
            rows.remove(RowKind.TURN, turn_id)
            rows.remove(RowKind.ANSWER, turn_id)
            writers.release(rows.number, turn_id)
        for key in _attachment_keys(chat) - _attachment_keys(rest):
            rows.remove(RowKind.ATTACHMENT, key)
        rows.replace_tokens(None)
        rows.put_header(rest.header)

    def _writers(self, connection: sqlite3.Connection) -> Writers:
        return Writers(connection, self._path.parent)

    def _forget_typed(self, messages: set[str]) -> None:
        if self.person == OWNER:
            forget_typed(self._path.parent, messages)

    def _listed(self, chat_id: str, revision: int, body: bytes) -> ChatHeader:
        """Return a row's header. A damaged chat is listed too, so that it can be deleted."""
        try:
            return open_header(self._seal, chat_id, revision, body)
        except ChatDamaged:
            return ChatHeader(chat_id, DAMAGED_TITLE, updated=0, revision=revision)

    def _require_quota(self, connection: sqlite3.Connection) -> None:
        if self.person == OWNER:
            return
        query = "SELECT total(nbytes * (person = ?)), total(nbytes) FROM chats WHERE person > ?"
        own_bytes, guest_bytes = connection.execute(query, (self.person, OWNER)).fetchone()
        if own_bytes > MAX_PERSON_BYTES:
            raise QuotaExceeded(f"your chats have reached their limit of {format_bytes(MAX_PERSON_BYTES)}", "delete some")
        if guest_bytes > MAX_GUEST_BYTES:
            cause = f"the chats of all guests have reached their limit of {format_bytes(MAX_GUEST_BYTES)}"
            raise QuotaExceeded(cause, "delete some of yours", "ask the owner to free space with /guests in `dsd chat`")


def now_milliseconds() -> int:
    """Return the time for a new chat's `updated`."""
    return time.time_ns() // 1_000_000


def changed_elsewhere() -> ChatConflict:
    return ChatConflict("this conversation has changed in another place", "look at it, and try again")


def _touched(header: ChatHeader) -> ChatHeader:
    return replace(header, updated=max(now_milliseconds(), header.updated + 1))  # The clock may have been set back.


def _require_turn(rows: ChatRows, turn_id: str) -> None:
    if not rows.has(RowKind.TURN, turn_id):
        raise no_such_turn()


def _require_no_writer(places: Mapping[str, str], turn_ids: Sequence[str]) -> None:
    for turn_id in turn_ids:
        if place := places.get(turn_id):
            raise ChatConflict(f"an answer is still being written {PLACES[place]}", "wait for it", "stop it there")


def _put_head(rows: ChatRows, turn: Turn, cut: Cut | None) -> None:
    rows.put_turn(turn)
    header = _touched(rows.header())
    cuts = header.cuts if cut is None else {**header.cuts, turn.id: cut}
    rows.put_header(replace(header, head=turn.id, cuts=cuts))


def _typed(chat: Chat) -> set[str]:
    """Return what a person has typed for a chat. Without a turn, its system prompt is gone too."""
    return {text for turn in chat.turns for text in (turn.prompt, chat.header.system)}


def _attachment_keys(chat: Chat) -> set[str]:
    return {attachment.key for turn in chat.turns for attachment in turn.attachments}
