"""Peer identities. A peer id is an Ed25519 public key in base32, so a signature proves ownership of the id."""

import re
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InternalError, InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from dsd_core.errors import UsageError
from dsd_core.membership.ids import PeerId, peer_id_of, public_bytes_of
from dsd_core.network import private_file

KEY_FILE = "identity.key"
_DOMAIN = re.compile(rb"dsd-[a-z0-9-]+-v[0-9]+")


def public_key_of(peer: PeerId) -> Ed25519PublicKey:
    return Ed25519PublicKey.from_public_bytes(public_bytes_of(peer))


def verify(peer: PeerId, domain: bytes, message: bytes, signature: bytes) -> bool:
    """Return whether `peer` signed `message` under `domain`. A malformed id or signature gives False."""
    try:
        public_key_of(peer).verify(signature, _signed(domain, message))
    except (InvalidSignature, UsageError):
        return False
    return True


class Identity:
    """This peer's private signing key, which is exported only to its key file and a founder's backup."""

    def __init__(self, key: Ed25519PrivateKey) -> None:
        self._key = key
        self.peer_id = peer_id_of(key.public_key().public_bytes_raw())

    @classmethod
    def load_or_create(cls, data_dir: Path) -> "Identity":
        """Load the identity in `data_dir`, creating it if absent. Raises UsageError for a damaged or insecure key file."""
        path = data_dir / KEY_FILE
        kept = private_file.read_text(path)
        if kept is None:
            private_file.create(path, cls.ephemeral().to_file())
            kept = private_file.read_text(path)  # Another process may have been first.
        return cls.from_file(path, kept or b"")

    @classmethod
    def ephemeral(cls) -> "Identity":
        """Generate an identity that is not saved to disk."""
        return cls(Ed25519PrivateKey.generate())

    @classmethod
    def from_private_bytes(cls, key: bytes) -> "Identity":
        return cls(Ed25519PrivateKey.from_private_bytes(key))

    def sign(self, domain: bytes, message: bytes) -> bytes:
        """Sign `message` under a domain such as b"dsd-record-v1". The signature is invalid in any other domain."""
        return self._key.sign(_signed(domain, message))

    def issue(self, certificate: x509.CertificateBuilder) -> x509.Certificate:
        """Sign a certificate. Its bytes begin with 0x30, so it is never mistaken for a message."""
        return certificate.sign(self._key, None)

    def vouch(self, statement: bytes) -> bytes:
        """Sign exact bytes defined by another protocol. They must not start like a DSD domain or a certificate."""
        assert not statement.startswith((b"dsd-", b"\x30"))
        return self._key.sign(statement)

    def to_file(self) -> bytes:
        return self._heading() + self._key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )

    def _heading(self) -> bytes:
        """Return the key file's first line, which names the peer id.

        It acts as a checksum, since a corrupted key is still a valid key. PEM allows leading text.
        """
        return f"peer id: {self.peer_id}\n".encode()

    @classmethod
    def from_file(cls, path: Path, kept: bytes) -> "Identity":
        try:
            key = serialization.load_pem_private_key(kept, password=None)
        except (ValueError, TypeError, UnsupportedAlgorithm, InternalError):  # InternalError: a truncated key.
            key = None
        if isinstance(key, Ed25519PrivateKey):
            identity = cls(key)
            if kept.startswith(identity._heading()):
                return identity
        raise UsageError(f"{path} is damaged, or is not a DSD key", "restore it, or move it away to become a new peer")

    def __repr__(self) -> str:
        return f"Identity({self.peer_id})"


def _signed(domain: bytes, message: bytes) -> bytes:
    if not _DOMAIN.fullmatch(domain):
        raise ValueError(f"{domain!r} is not a domain of signatures")
    # Domains have no colon, so these bytes split into a domain and a message in only one way.
    return domain + b":" + message
