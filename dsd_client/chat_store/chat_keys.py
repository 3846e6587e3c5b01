"""The secret of each chat, from which the keys of its prefixes on the nodes' disks are derived.

    DATA_DIR/chat-keys/PERSON-CHAT    32 random bytes; each half of the name is a hash

Deleting a chat destroys its secret. That needs no free space and no node, so what a node that is off has cached becomes
unreadable at once. The secrets are not in the store, so a copy of that opens no cache. A lost one only costs a prefill.
"""

import hashlib
import logging
import os
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from dsd_client.swarm.conversation_options import ChatKey
from dsd_core.errors import DsdError, UsageError
from dsd_core.network import private_file
from dsd_engine.weights.retention.deletion import Kind, delete

log = logging.getLogger(__name__)

FOLDER = "chat-keys"
SECRET_BYTES = 32
MAX_UNUSED_SECONDS = 8 * 86_400.0
"""A secret is deleted after so long without a use. Its prefixes have expired a day earlier."""

OnDeleted = Callable[[str], object]
"""Gets the `ChatKey.name` of each deleted chat, on the thread that deletes it, and has the nodes remove its prefixes."""


class ChatKeys:
    """The keys of one person's chats. Methods block, and any thread or process may call them at once."""

    def __init__(self, data_dir: Path, person: bytes) -> None:
        self._folder = data_dir / FOLDER
        self._person = _hash(person)
        self.on_deleted: OnDeleted = lambda _: None

    def of(self, chat_id: str, *, creates: bool = True) -> ChatKey:
        """Return a chat's key. If it has no secret, as on a full disk, the nodes cache the chat only in memory."""
        path = self._path(chat_id)
        try:
            if creates and not private_file.exists(path):
                self._delete_unused()
                private_file.create(path, secrets.token_bytes(SECRET_BYTES))
            secret = private_file.read(path) or b""
            os.utime(path)
        except (DsdError, OSError) as error:
            log.debug("a chat has no secret: %s", error)
            return ChatKey(path.name)
        return ChatKey(path.name, secret if len(secret) == SECRET_BYTES and any(secret) else b"")

    def destroy(self, chat_id: str) -> None:
        """Make a chat's prefixes unreadable, and report it to `on_deleted`. Raises UsageError."""
        self._destroy(self._path(chat_id))

    def destroy_all(self) -> None:
        """Destroy the keys of all of the person's chats that nodes may still have cached."""
        for path in list(self._folder.glob(f"{self._person}-*")):
            self._destroy(path)

    def _destroy(self, path: Path) -> None:
        with suppress(OSError), path.open("r+b", buffering=0) as file:  # A full disk that copies on write refuses this.
            file.write(bytes(SECRET_BYTES))
            os.fsync(file.fileno())
        try:
            delete([path], Kind.CHAT_KEY, "its chat has been deleted", level=logging.DEBUG)
        except OSError as error:
            raise UsageError(f"cannot delete {path}: {error.strerror}", "make its folder writable") from None
        self.on_deleted(path.name)

    def _delete_unused(self) -> None:
        oldest = time.time() - MAX_UNUSED_SECONDS
        with suppress(OSError):
            unused = [path for path in self._folder.iterdir() if path.stat().st_mtime < oldest]
            delete(unused, Kind.CHAT_KEY, "its prefixes have expired", level=logging.DEBUG)

    def _path(self, chat_id: str) -> Path:
        return self._folder / f"{self._person}-{_hash(chat_id.encode(errors='surrogatepass'))}"


def _hash(name: bytes) -> str:
    return hashlib.sha256(name).hexdigest()[:32]
