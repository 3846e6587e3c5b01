"""The labels by which a client names a saved chat to a node, so that it can have the chat's prefixes removed later."""

import hashlib
from collections.abc import Sequence

from dsd_core.errors import ProtocolError
from dsd_core.membership.ids import PeerId, public_bytes_of
from dsd_core.wire.codec import caller_tag_from_wire

MAX_FORGOTTEN_CHATS = 256
"""The most labels in one call."""


def chat_label(name: str, node: PeerId) -> bytes:
    """Return a chat's label at one node. It needs no secret, since a node keeps the labels of different clients apart."""
    return hashlib.sha256(b"dsd-chat-v1:" + public_bytes_of(node) + name.encode()).digest()


def chat_labels_from_wire(labels: Sequence[bytes]) -> list[bytes]:
    if len(labels) > MAX_FORGOTTEN_CHATS:
        raise ProtocolError(f"a call names at most {MAX_FORGOTTEN_CHATS} chats, not {len(labels)}")
    return [caller_tag_from_wire(label) for label in labels]
