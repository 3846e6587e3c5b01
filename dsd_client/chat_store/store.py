"""One person's chats in a data directory.

The owner's chats are those of the terminal, and of any browser with the owner's key. Anyone else is a guest, whose chats are
encrypted under a secret that only the guest's browser keeps. Only a person deletes a chat.
"""

import sqlite3
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType
from typing import TypedDict, Unpack

from dsd_client.chat_store import database
from dsd_client.chat_store.chat_keys import ChatKeys
from dsd_client.chat_store.chat_rows import ChatRows, Kind, open_header
from dsd_client.chat_store.errors import ChatDamaged, ChatNotFound, QuotaExceeded
from dsd_client.chat_store.records import Answer, Chat, ChatHeader, SearchHit, TokenState, Turn, new_id, no_such_turn
from dsd_client.chat_store.sealing import OWNER, Checksum, Encryption, Seal
from dsd_client.chat_store.typed_lines import forget_typed
from dsd_core.sizes import format_bytes

MAX_PERSON_BYTES = 1 << 30
"""The bound on one guest's chats. It holds 200 chats of 30,000 tokens, each with four photos."""
MAX_GUEST_BYTES = 8 << 30
"""The bound on the chats of all guests together. The owner's have none."""
MAX_HITS = 50
"""The default number of chats that a search returns."""
DAMAGED_TITLE = "(damaged)"
NO_FILES: Mapping[str, bytes] = MappingProxyType({})
EXCERPT_MARGIN = 40
"""The characters of an excerpt on each side of the match."""


class HeaderChanges(TypedDict, total=False):
    """The fields of `ChatHeader` that a caller may set."""

    title: str
    system: str
    model: str
    first_turn: int
    first_reasoning: int


class ChatStore:
    """The chats of the owner, or of the guest with this `secret`.

    Methods block, and any thread or process may call them at once. Each write is one durable transaction. They raise
    ChatNotFound, StoreUnavailable, StorageFull or its subclass QuotaExceeded, and UsageError for a file that others can read.
    """

    def __init__(self, data_dir: Path, secret: bytes | None = None) -> None:
        self._path = data_dir / database.FILE_NAME
        self._seal: Seal = Checksum() if secret is None else Encryption(secret)
        self.keys = ChatKeys(data_dir, self._seal.person)

    def headers(self) -> list[ChatHeader]:
        """List the chats, newest first, without reading any turn."""
        query = "SELECT id, revision, header FROM chats WHERE person = ? AND header IS NOT NULL ORDER BY number DESC"
        with database.reading(self._path) as connection:
            rows = connection.execute(query, (self._seal.person,)).fetchall()
        return sorted((self._listed(*row) for row in rows), key=lambda header: -header.updated)

    def revision(self) -> int:
        """Return a number that rises with every write to this person's chats, by any process."""
        with database.reading(self._path) as connection:
            return int(
                connection.execute("SELECT total(revision) FROM chats WHERE person = ?", (self._seal.person,)).fetchone()[0]
            )

    def header(self, chat_id: str) -> ChatHeader:
        with self._reading(chat_id) as rows:
            return rows.header()

    def read(self, chat_id: str) -> Chat:
        """Return a chat with all versions of its turns, but without the content of its attachments."""
        with self._reading(chat_id) as rows:
            return rows.chat()

    def attachment(self, chat_id: str, key: str) -> bytes | None:
        """Return an attachment's content, or None if it was lost before the chat was imported."""
        with self._reading(chat_id) as rows:
            return rows.attachment(key)

    def token_state(self, chat_id: str) -> TokenState | None:
        """Return the tokens that were last saved with the chat, unless a turn has changed since."""
        with self._reading(chat_id) as rows:
            return next((state for _, state in rows.records(Kind.TOKENS, TokenState)), None)

    def search(self, query: str, limit: int = MAX_HITS) -> list[SearchHit]:
        """Return the newest chats that have `query` in their title, a message, an answer or the name of a document."""
        hits: list[SearchHit] = []
        for header in self.headers():
            if len(hits) >= limit:
                break
            # Each chat is a transaction, so that no writer waits for long.
            with suppress(ChatNotFound, ChatDamaged), self._reading(header.id) as rows:
                may_match = query.casefold() in header.title.casefold() or rows.may_contain(query)
                if may_match and (hit := find_text(rows.chat(), query)):
                    hits.append(hit)
        return hits

    def add(self, chat: Chat, files: Mapping[str, bytes] = NO_FILES, tokens: TokenState | None = None) -> bool:
        """Add a whole chat, with its attachments by key. Return False, and change nothing, if its id exists or was deleted."""
        chat.require_tree()
        with database.writing(self._path) as connection:
            rows = ChatRows.create(connection, self._seal, chat.header.id)
            if rows is None:
                return False
            for turn in chat.turns:
                rows.put_turn(turn)
            rows.put_attachments(files)
            _replace_tokens(rows, tokens)
            rows.put_header(chat.header)
            self._require_quota(connection)
        return True

    def add_turn(self, chat_id: str, turn: Turn, files: Mapping[str, bytes] = NO_FILES) -> None:
        """Add a turn as the chat's head, unless it is there. `files` has those of its attachments that are new to the chat."""
        with self._writing(chat_id) as rows:
            if turn.parent is not None:
                _require_turn(rows, turn.parent)
            if rows.has(Kind.TURN, turn.id):
                return
            rows.put_turn(turn)
            rows.put_attachments(files)
            header = rows.header()
            if turn.parent != header.head:  # A version of an earlier turn shortens the path.
                header = rows.chat().with_head(turn.id).header
            rows.put_header(replace(_touched(header), head=turn.id))

    def append_answer(self, chat_id: str, turn_id: str, delta: Answer) -> None:
        """Extend a running answer as `Answer.extended` does. The cost depends on neither its length nor the chat's."""
        with self._writing(chat_id) as rows:
            _require_turn(rows, turn_id)
            rows.put(Kind.ANSWER, turn_id, delta)
            _replace_tokens(rows, None)
            rows.put_header(rows.header())

    def save_answer(self, chat_id: str, turn_id: str, answer: Answer, tokens: TokenState | None = None) -> None:
        """Replace a turn's answer, and move the chat to the top of the list."""
        with self._writing(chat_id) as rows:
            _require_turn(rows, turn_id)
            rows.remove(Kind.ANSWER, turn_id)
            rows.put(Kind.ANSWER, turn_id, answer)
            _replace_tokens(rows, tokens)
            rows.put_header(_touched(rows.header()))

    def select(self, chat_id: str, turn_id: str) -> None:
        """Show the version of the chat that has this turn: the newest turn at or below it becomes the head."""
        with self._writing(chat_id) as rows:
            rows.put_header(rows.chat().selecting(turn_id).header)

    def remove_turn(self, chat_id: str, turn_id: str) -> None:
        """Delete a turn and all below it, and the chat if no turn is left.

        If the head is among them, the newest sibling is selected, or else the parent.
        """
        with self._writing(chat_id) as rows:
            chat = rows.chat()
            rest = chat.without(turn_id)
            if not rest.turns:
                self._delete(rows, chat_id)
                return
            for turn in chat.subtree(turn_id):
                rows.remove(Kind.TURN, turn.id)
                rows.remove(Kind.ANSWER, turn.id)
            for key in _attachment_keys(chat) - _attachment_keys(rest):
                rows.remove(Kind.ATTACHMENT, key)
            _replace_tokens(rows, None)
            rows.put_header(rest.header)
            self._forget_typed(_prompts(chat) - _prompts(rest))

    def update(self, chat_id: str, **changes: Unpack[HeaderChanges]) -> ChatHeader:
        """Change a chat's title or settings, and return its header. The chat keeps its place in the list."""
        with self._writing(chat_id) as rows:
            rows.put_header(replace(rows.header(), **changes))
            return rows.header()

    def delete(self, chat_id: str) -> None:
        """Delete a chat, if it exists, overwrite its text in the file, and remove it from the terminal's typed lines."""
        with suppress(ChatNotFound), database.writing(self._path) as connection:
            self._delete(ChatRows.find(connection, self._seal, chat_id), chat_id)

    def move_to_owner(self) -> int:
        """Make a guest's chats the owner's, and return their number. Each keeps its id, unless the owner has used that."""
        if self._seal.person == OWNER:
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
                rows.delete()
                moved += 1
        return moved

    @contextmanager
    def _reading(self, chat_id: str) -> Iterator[ChatRows]:
        with database.reading(self._path) as connection:
            yield ChatRows.find(connection, self._seal, chat_id)

    @contextmanager
    def _writing(self, chat_id: str) -> Iterator[ChatRows]:
        with database.writing(self._path) as connection:
            rows = ChatRows.find(connection, self._seal, chat_id)
            yield rows
            if rows.added_bytes > 0:
                self._require_quota(connection)

    def _delete(self, rows: ChatRows, chat_id: str) -> None:
        self.keys.destroy(chat_id)
        with suppress(ChatDamaged):
            chat = rows.chat()
            self._forget_typed({*_prompts(chat), chat.header.system})
        rows.delete()

    def _forget_typed(self, messages: set[str]) -> None:
        if self._seal.person == OWNER:
            forget_typed(self._path.parent, messages)

    def _listed(self, chat_id: str, revision: int, body: bytes) -> ChatHeader:
        """Return a row's header. A damaged chat is listed too, so that it can be deleted."""
        try:
            return open_header(self._seal, chat_id, revision, body)
        except ChatDamaged:
            return ChatHeader(chat_id, DAMAGED_TITLE, updated=0, revision=revision)

    def _require_quota(self, connection: sqlite3.Connection) -> None:
        if self._seal.person == OWNER:
            return
        query = "SELECT total(nbytes * (person = ?)), total(nbytes) FROM chats WHERE person > ?"
        own_bytes, guest_bytes = connection.execute(query, (self._seal.person, OWNER)).fetchone()
        if own_bytes > MAX_PERSON_BYTES:
            raise QuotaExceeded(f"your chats have reached their limit of {format_bytes(MAX_PERSON_BYTES)}", "delete some")
        if guest_bytes > MAX_GUEST_BYTES:
            cause = f"the chats of all guests have reached their limit of {format_bytes(MAX_GUEST_BYTES)}"
            raise QuotaExceeded(cause, "delete some of yours", "ask the owner to free space with /guests in `dsd chat`")


def now_milliseconds() -> int:
    """Return the time for a new chat's `updated`."""
    return time.time_ns() // 1_000_000


def _touched(header: ChatHeader) -> ChatHeader:
    return replace(header, updated=max(now_milliseconds(), header.updated + 1))  # The clock may have been set back.


def _require_turn(rows: ChatRows, turn_id: str) -> None:
    if not rows.has(Kind.TURN, turn_id):
        raise no_such_turn()


def _replace_tokens(rows: ChatRows, tokens: TokenState | None) -> None:
    """Drop the saved tokens, which repeat the text of the turns as they were, and save any new ones."""
    rows.remove(Kind.TOKENS)
    if tokens is not None:
        rows.put(Kind.TOKENS, "", tokens)


def _prompts(chat: Chat) -> set[str]:
    return {turn.prompt for turn in chat.turns}


def _attachment_keys(chat: Chat) -> set[str]:
    return {attachment.key for turn in chat.turns for attachment in turn.attachments}


def find_text(chat: Chat, query: str) -> SearchHit | None:
    """Return the first place in any version of a chat that has `query`, literally but in any case.

    There is no index, since one would reveal the words of encrypted chats, and keep deleted ones.
    """
    wanted = query.casefold()
    for turn_id, text in _texts(chat):
        folded = text.casefold()
        if (at := folded.find(wanted)) >= 0:
            start = at if len(folded) == len(text) else _unfolded_offset(text, at)
            excerpt = text[max(0, start - EXCERPT_MARGIN) : start + len(query) + EXCERPT_MARGIN]
            return SearchHit(chat.header, turn_id, " ".join(excerpt.split()))
    return None


def _texts(chat: Chat) -> Iterator[tuple[str | None, str]]:
    """Yield the searched texts with the ids of their turns, those of the version that is shown first."""
    yield None, chat.header.title
    for turn in {turn.id: turn for turn in (*chat.path, *chat.turns)}.values():
        yield turn.id, turn.prompt
        yield turn.id, turn.answer.content.text
        yield from ((turn.id, attachment.name) for attachment in turn.attachments)


def _unfolded_offset(text: str, folded_offset: int) -> int:
    """Return the offset in `text` for one in its casefold, in which a letter such as ß has become two."""
    for offset, character in enumerate(text):
        folded_offset -= len(character.casefold())
        if folded_offset < 0:
            return offset
    return len(text)
