"""Lets the owner see the size of the guests' chats without their secrets, and free their space.

The chats of a browser that has lost its cookie can never be read again, and still count towards the guests' bound.
"""

from dataclasses import dataclass
from datetime import date
from functools import partial
from pathlib import Path

from dsd_client.chat_store import database
from dsd_client.chat_store.chat_rows import delete_rows
from dsd_client.chat_store.sealing import OWNER


@dataclass(frozen=True, slots=True)
class Guest:
    """A browser that has chats in the store."""

    person: bytes
    num_chats: int
    nbytes: int
    last_write: date


def list_guests(data_dir: Path) -> list[Guest]:
    """List the guests who have chats, starting with the one who has not written for the longest."""
    query = "SELECT person, count(header), sum(nbytes), max(day) FROM chats WHERE person > ? GROUP BY person ORDER BY 4, 1"
    with database.reading(data_dir / database.FILE_NAME) as connection:
        rows = connection.execute(query, (OWNER,)).fetchall()
    return [Guest(person, num_chats, nbytes, date.fromordinal(day)) for person, num_chats, nbytes, day in rows if num_chats]


def delete_guest(data_dir: Path, guest: Guest) -> None:
    """Delete all chats of a guest. Each is a transaction, so the journal needs no more space than the reserve has."""
    path = data_dir / database.FILE_NAME
    with database.reading(path) as connection:
        rows = connection.execute(
            "SELECT number FROM chats WHERE person = ? AND header IS NOT NULL", (guest.person,)
        ).fetchall()
    for [number] in rows:
        database.delete(path, partial(delete_rows, number=number))
