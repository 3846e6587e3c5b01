"""`/guests` in `dsd-client chat`: the space that other browsers' chats take, and deleting those of one."""

from collections.abc import Callable
from pathlib import Path

from dsd_client.chat_store.chat_keys import ChatKeys, OnDeleted
from dsd_client.chat_store.guests import Guest, delete_guest, list_guests
from dsd_client.chat_store.store import MAX_GUEST_BYTES
from dsd_core.errors import UsageError
from dsd_core.sizes import format_bytes

ID_BYTES = 4
"""The bytes of a guest's name in the store that the list shows. Unlike a number, they mean the same in every list."""


def run_guests(data_dir: Path, typed: str, confirm: Callable[[str], bool], on_deleted: OnDeleted = lambda _: None) -> str:
    """List the guests, or for "delete ID" delete one's chats if `confirm` agrees. Return what to say. Raises UsageError."""
    guests = list_guests(data_dir)
    if not typed:
        used = f"{format_bytes(sum(guest.nbytes for guest in guests))} of {format_bytes(MAX_GUEST_BYTES)}"
        total = f"The guests' chats take {used}; /guests delete ID deletes those of one browser."
        return "\n".join([*map(_line, guests), total]) if guests else "No other browser has chats here."
    named = [guest for guest in guests if typed.split() == ["delete", _id(guest)]]
    if len(named) != 1:
        raise UsageError("That names no guest", "write /guests delete ID, with an ID that /guests lists")
    if not confirm(f"{_line(named[0])}\nDelete all chats of this browser? It may still be using them."):
        return "Nothing was deleted."
    keys = ChatKeys(data_dir, named[0].person)
    keys.on_deleted = on_deleted
    keys.destroy_all()
    delete_guest(data_dir, named[0])
    return f"Deleted the chats of {_id(named[0])}."


def _id(guest: Guest) -> str:
    return guest.person[:ID_BYTES].hex()


def _line(guest: Guest) -> str:
    chats = "1 chat" if guest.num_chats == 1 else f"{guest.num_chats} chats"
    return f"{_id(guest)}  last wrote on {guest.last_write}  {chats}, {format_bytes(guest.nbytes)}"
