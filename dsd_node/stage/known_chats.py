"""The saved chats that a node's sessions and cached prefixes belong to, and which of them their users have deleted.

Everything of one chat refers to the same `KnownChat`. So one flag reaches it wherever it is: in a session that is opening or
closing, in the prefix cache, or on its way to the disk.
"""

import asyncio
import hashlib
from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass
from weakref import WeakValueDictionary

from dsd_core.membership.ids import PeerId

REFUSED_SECONDS = 600.0
"""How long new sessions of a deleted chat, such as its late audits, cache nothing. The limit is for a chat that has stayed
after all, because its client could not finish the deletion."""
MAX_REFUSED = 4096


@dataclass(slots=True, eq=False, weakref_slot=True)
class KnownChat:
    id: str
    """A hash of the client's peer id and its label for the chat."""
    is_deleted: bool = False


class KnownChats:
    """The chats of one node. They outlive its spans."""

    def __init__(self) -> None:
        self._in_use = WeakValueDictionary[str, KnownChat]()
        self._deleted_at = OrderedDict[str, float]()
        self.has_deleted = asyncio.Event()
        """The event that every deletion sets, for a drafter's prefixes, which refer to their chats only by id."""

    def of(self, client: PeerId, label: bytes, now: float) -> KnownChat:
        """Return the chat for a new session."""
        chat_id = _id_of(client, label)
        if chat_id in self._deleted_at and now - self._deleted_at[chat_id] < REFUSED_SECONDS:
            return KnownChat(chat_id, is_deleted=True)
        return self._in_use.setdefault(chat_id, KnownChat(chat_id))

    def was_deleted(self, chat_id: str) -> bool:
        return chat_id in self._deleted_at

    def delete(self, client: PeerId, labels: Iterable[bytes], now: float) -> set[str]:
        """Mark some of a client's chats as deleted, and return their ids."""
        chat_ids = {_id_of(client, label) for label in labels}
        for chat_id in chat_ids:
            if chat := self._in_use.pop(chat_id, None):
                chat.is_deleted = True
            self._deleted_at[chat_id] = now
            self._deleted_at.move_to_end(chat_id)
        while len(self._deleted_at) > MAX_REFUSED:
            self._deleted_at.popitem(last=False)
        self.has_deleted.set()
        return chat_ids


def _id_of(client: PeerId, label: bytes) -> str:
    return hashlib.sha256(f"{client} ".encode() + label).hexdigest()
