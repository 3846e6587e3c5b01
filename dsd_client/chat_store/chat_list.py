"""The list of one person's chats within a transaction, with the checksum that shows when one is missing from it."""

import sqlite3

from dsd_client.chat_store.schema import TABLES_BY_CHAT, row_checksum


class ChatListRows:
    """A person's rows in the tables `chats` and `people`."""

    def __init__(self, connection: sqlite3.Connection, person: bytes) -> None:
        self._connection = connection
        self._person = person

    def entries(self) -> list[tuple[str, int, bytes]]:
        """Return the id, the revision and the sealed header of each chat, the last one created first."""
        query = "SELECT id, revision, header FROM chats WHERE person = ? AND header IS NOT NULL ORDER BY number DESC"
        rows = self._connection.execute(query, (self._person,))
        return [(str(chat_id), revision, body) for chat_id, revision, body in rows]  # Damage can change a column's type.

    def ids(self) -> list[str]:
        query = "SELECT id FROM chats WHERE person = ? AND header IS NOT NULL"
        return [str(chat_id) for [chat_id] in self._connection.execute(query, (self._person,))]

    def is_whole(self, ids: list[str]) -> bool:
        """Return whether these are the ids of all chats that were added and not deleted."""
        return sum(map(row_checksum, ids)) == self._counters()[1]

    def revision(self) -> int:
        return self._counters()[0]

    def note_change(self, checksum_change: int = 0) -> None:
        """Raise the revision. A chat that comes adds the `row_checksum` of its id, and one that goes subtracts it."""
        self._connection.execute("INSERT OR IGNORE INTO people VALUES (?, 0, 0)", (self._person,))
        query = "UPDATE people SET revision = revision + 1, checksum = checksum + ? WHERE person = ?"
        self._connection.execute(query, (checksum_change, self._person))

    def give_up_missing(self) -> None:
        """Take the list as it is now for whole, and delete the rows that belong to no chat."""
        ids = self.ids()
        if self.is_whole(ids):  # Such rows are another person's, who may still want them rescued.
            return
        for table in TABLES_BY_CHAT:
            self._connection.execute(f"DELETE FROM {table} WHERE chat NOT IN (SELECT number FROM chats WHERE header NOT NULL)")
        self.note_change()
        query = "UPDATE people SET checksum = ? WHERE person = ?"
        self._connection.execute(query, (sum(map(row_checksum, ids)), self._person))

    def _counters(self) -> tuple[int, int]:
        row = self._connection.execute("SELECT revision, checksum FROM people WHERE person = ?", (self._person,)).fetchone()
        return row or (0, 0)
