"""Private swarms: each RPC proves knowledge of the shared secret without revealing it.

The proof is an HMAC over the caller's and the server's peer ids. TLS authenticates both, so a proof cannot be replayed by
another caller or against another server.
"""

import hashlib
import hmac
from collections.abc import Callable
from typing import TypeAlias

import grpc

from dsd_core.errors import Code, Refused
from dsd_core.membership.ids import PeerId, public_bytes_of

SECRET_BYTES = 32
"""Bytes of a private swarm's secret. Join tokens depend on it."""
PROOF_KEY = "dsd-swarm-proof"
PRIVATE = "this swarm is private"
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
        raise Refused(PRIVATE, "join it with a token that one of its members gives you", code=Code.PRIVATE_SWARM)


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
