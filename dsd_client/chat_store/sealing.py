"""How a person's records are protected in the database: the owner's by a checksum, and a guest's by encryption.

Each record is bound to its `place`, so one that has moved to another chat or turn does not open.
"""

import secrets
import zlib
from typing import Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from dsd_core.errors import UsageError

OWNER = b""
MIN_SECRET_BYTES = 16
"""Keys are derived without stretching, so a secret must be too long to guess."""
CHECKSUM_BYTES = 4
NONCE_BYTES = 12


class Seal(Protocol):
    person: bytes
    """The name under which the database lists this person's chats."""

    def close(self, content: bytes, place: bytes) -> bytes: ...

    def open(self, body: bytes, place: bytes) -> bytes:
        """Return what `close` was given. Raises ValueError if the body is damaged."""


class Checksum:
    """The owner's seal. SQLite has no checksums, and one wrong digit in a token id would silently change a prompt."""

    person = OWNER

    def close(self, content: bytes, place: bytes) -> bytes:
        return zlib.crc32(content, zlib.crc32(place)).to_bytes(CHECKSUM_BYTES) + content

    def open(self, body: bytes, place: bytes) -> bytes:
        content = body[CHECKSUM_BYTES:]
        if self.close(content, place) != body:
            raise ValueError("wrong checksum")
        return content


class Encryption:
    """A guest's seal: AES-256-GCM under a key from the guest's secret, which is never stored."""

    def __init__(self, secret: bytes) -> None:
        if len(secret) < MIN_SECRET_BYTES:
            raise UsageError(f"the secret of a person's chats has fewer than {MIN_SECRET_BYTES} bytes")
        self.person = HKDF(SHA256(), 16, salt=None, info=b"dsd chats 1: person").derive(secret)
        self._cipher = AESGCM(HKDF(SHA256(), 32, salt=None, info=b"dsd chats 1: key").derive(secret))

    def close(self, content: bytes, place: bytes) -> bytes:
        nonce = secrets.token_bytes(NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, content, place)

    def open(self, body: bytes, place: bytes) -> bytes:
        try:
            return self._cipher.decrypt(body[:NONCE_BYTES], body[NONCE_BYTES:], place)
        except InvalidTag:
            raise ValueError("wrong tag") from None
