"""Private swarms: each RPC proves knowledge of the shared secret without revealing it.

The proof is an HMAC over the caller's and the server's peer ids. TLS authenticates both, so a proof cannot be replayed by
another caller or against another server.

An invited peer must not have the secret, or its holder could return after a revocation. It has the public half of a key that is
derived from the secret, the code key. Holders of the secret sign their own peer id with that key, for calls and for records.
Among themselves they keep to the HMAC, which every release verifies, so that they can tell each other to upgrade.
"""

import hashlib
import hmac
from collections.abc import Callable
from functools import lru_cache
from typing import TypeAlias

import grpc

from dsd_core.errors import Code, Refused
from dsd_core.membership.ids import PeerId, public_bytes_of
from dsd_core.network.identity import Identity, verify

SECRET_BYTES = 32
"""Bytes of a private swarm's secret. Join tokens depend on it."""
PROOF_KEY = "dsd-swarm-proof"
SIGNATURE_KEY = "dsd-code-signature-bin"
PRIVATE = "this swarm is private"
_SIGNATURE_DOMAIN = b"dsd-code-signature-v1"
_SWARM_ID_BYTES = 16
"""Length in bytes of the public swarm id that is derived from the secret."""

Metadata: TypeAlias = tuple[tuple[str, str | bytes], ...]


def swarm_id(secret: bytes) -> bytes:
    """Derive a private swarm's public id, which reveals nothing about the secret."""
    return hmac.digest(secret, b"dsd-swarm-id-v1", hashlib.sha256)[:_SWARM_ID_BYTES]


def proof(secret: bytes, caller: PeerId, server: PeerId) -> str:
    message = b"dsd-swarm-proof-v1:" + public_bytes_of(caller) + public_bytes_of(server)
    return hmac.digest(secret, message, hashlib.sha256).hex()


def require_proof(secret: bytes, caller: PeerId, server: PeerId, shown: object) -> None:
    """Verify the caller's proof of the swarm secret. Raises Refused if it is missing or wrong."""
    if not isinstance(shown, str) or not hmac.compare_digest(shown.encode(), proof(secret, caller, server).encode()):
        raise not_a_member()


def not_a_member() -> Refused:
    return Refused(PRIVATE, "join it with a token that one of its members gives you", code=Code.PRIVATE_SWARM)


@lru_cache(maxsize=16)
def code_key(secret: bytes) -> Identity:
    return Identity.from_private_bytes(hmac.digest(secret, b"dsd-code-key-v1", hashlib.sha256))


def code_signature(secret: bytes, peer: PeerId) -> bytes:
    """Return what shows to an invited peer that `peer` has the secret. It may be public: it is of no use without that key."""
    return code_key(secret).sign(_SIGNATURE_DOMAIN, peer.encode())


@lru_cache(maxsize=8192)
def is_code_signature(key: PeerId, peer: PeerId, signature: bytes) -> bool:
    """Return whether `signature` is that of `peer`, under the public code key `key`."""
    return verify(key, _SIGNATURE_DOMAIN, peer.encode(), signature)


def membership_proof(secret: bytes, peer: PeerId) -> str:
    """Return the proof that the holder of a key knows the secret. It may be public: it is of no use without that key."""
    return proof(secret, peer, peer)


def is_member(secret: bytes, peer: PeerId, shown: object) -> bool:
    return isinstance(shown, str) and hmac.compare_digest(shown.encode(), membership_proof(secret, peer).encode())


class ProofInEachCall(grpc.AuthMetadataPlugin):
    """A gRPC call credentials plugin that attaches the proofs of membership to every RPC to one peer."""

    def __init__(self, metadata: Metadata) -> None:
        self._metadata = metadata

    def __call__(self, context: object, callback: Callable[[Metadata, Exception | None], None]) -> None:
        callback(self._metadata, None)
