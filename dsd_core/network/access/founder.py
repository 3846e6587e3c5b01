"""The founder of a private swarm: the one key that may order its model, and invite people.

    join code = 100 bits of SHA-256(the founder's public key, a random nonce)

The founder's proof is that nonce, masked with the swarm's secret. Every member can check it, so nobody is trusted on first
use. A member who wants to pass for the founder needs a second preimage, and a stranger who sees the proof learns nothing.
"""

import hashlib
import hmac
import re
import secrets
import time
from collections.abc import Iterable
from functools import lru_cache
from pathlib import Path

from dsd_core.address import Address
from dsd_core.errors import UsageError
from dsd_core.membership.ids import PeerId, public_bytes_of
from dsd_core.membership.orders import Order
from dsd_core.membership.record import PeerRecord
from dsd_core.network import private_file
from dsd_core.network.access.invitation import SIGNATURE_BYTES, Anchor, Founder, Invitation
from dsd_core.network.identity import KEY_FILE, Identity, verify
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.wire.orders import order_from_bytes, order_to_bytes

PROOFS_FILE = "founded"
"""A file in the data directory with one proof in hex per line, for each swarm that was created with its key."""
MAX_KEPT_PROOFS = 100
"""The file must stay below `private_file.MAX_BYTES`."""
RESTORED_FILE = "restored"
"""A file in the data directory with the proof, in hex, of the swarm that was restored there from a backup."""
MAX_SEQUENCE_STEP = 1000
"""The largest step in milliseconds, which is less than the time between two of the owner's commands."""
NONCE_BYTES = 16
DOMAIN = b"dsd-order-v1"


def create_swarm(founder: PeerId, data_dir: Path | None) -> tuple[JoinCode, bytes]:
    """Return a new swarm's join code and the founder's proof, which is also saved. Raises StorageFull or UsageError."""
    nonce = secrets.token_bytes(NONCE_BYTES)
    code = _code_of(founder, nonce)
    proof = _masked(nonce, code.secret)
    if data_dir is not None:
        proofs = [*_saved_proofs(data_dir), proof][-MAX_KEPT_PROOFS:]
        private_file.replace(data_dir / PROOFS_FILE, "".join(f"{each.hex()}\n" for each in proofs).encode())
    return code, proof


def saved_proof(peer: PeerId, data_dir: Path | None, secret: bytes | None) -> bytes | None:
    """Return the proof that `peer` created the swarm with this secret, or None if it did not."""
    if data_dir is None or secret is None:
        return None
    return next((proof for proof in _saved_proofs(data_dir) if is_founder(peer, proof, secret)), None)


def founders_key(data_dir: Path | None, secret: bytes | None) -> tuple[Identity, bytes] | None:
    """Return the key in a node's data directory and its proof, if it created the swarm with this secret."""
    if data_dir is None or secret is None or not (data_dir / KEY_FILE).exists():
        return None
    identity = Identity.load_or_create(data_dir)
    proof = saved_proof(identity.peer_id, data_dir, secret)
    return (identity, proof) if proof else None


def is_restored(data_dir: Path | None, proof: bytes) -> bool:
    """Return whether a founder's directory is from a backup, and so may lack some of what its key has signed."""
    return data_dir is not None and proof.hex().encode() in (private_file.read_text(data_dir / RESTORED_FILE) or b"")


def second_founder(address: Address) -> UsageError:
    remedy = "stop one of the two for good, or let it join with an empty --data-dir"
    return UsageError(f"a copy of this swarm's founder, with the same key, runs at {address}", remedy)


def next_sequence(known: int, *, supersedes_unknown: bool) -> int:
    """Return the sequence number of the founder's next order or revocation list, given that of the latest one it knows.

    The wall clock in milliseconds also supersedes whatever was signed after a backup, and a small step does not. The step is
    random, so that two restores of one backup do not give one number to different statements.
    """
    if supersedes_unknown:
        return max(known + 1, int(time.time() * 1000))
    return known + 1 + secrets.randbelow(MAX_SEQUENCE_STEP)


def join_code_of(founder: PeerId, proof: bytes, secret: bytes) -> JoinCode:
    return _code_of(founder, _masked(proof, secret))


def founders_invitation(data_dir: Path | None, secret: bytes | None) -> Invitation | None:
    """Return what admits the founder's own programs after the shared code is retired, or None on another machine."""
    found = founders_key(data_dir, secret)
    return Invitation.of_founder(*found) if found else None


@lru_cache(maxsize=256)
def is_founder_of(anchor: Anchor | None, founder: Founder) -> bool:
    return is_founder(founder.peer, founder.proof, anchor) if isinstance(anchor, bytes) else founder == anchor


def is_founder(peer: PeerId, proof: bytes, secret: bytes) -> bool:
    return len(proof) == NONCE_BYTES and hmac.compare_digest(join_code_of(peer, proof, secret).secret, secret)


def sign_order(identity: Identity, order: Order) -> bytes:
    """Return the order as members pass it on: the signature, and then the signed bytes."""
    content = order_to_bytes(order)
    return identity.sign(DOMAIN, content) + content


@lru_cache(maxsize=256)
def verified_order(signed: bytes, anchor: Anchor) -> Order | None:
    """Return the order, or None unless the founder of this anchor's swarm signed it for that swarm."""
    signature, content = signed[:SIGNATURE_BYTES], signed[SIGNATURE_BYTES:]
    order = order_from_bytes(content)
    if order is None or not is_founder_of(anchor, Founder(order.founder, order.proof)):
        return None
    return order if verify(order.founder, DOMAIN, content, signature) else None


def latest_order(records: Iterable[PeerRecord], anchor: Anchor | None) -> Order | None:
    """Return the founder's latest order among those that `records` pass on, or None."""
    if anchor is None:
        return None
    orders = (verified_order(signed, anchor) for signed in {record.order for record in records} if signed)
    return max(filter(None, orders), key=lambda order: order.sequence, default=None)


def _code_of(founder: PeerId, nonce: bytes) -> JoinCode:
    return JoinCode.from_digest(hashlib.sha256(b"dsd-founder-v1:" + public_bytes_of(founder) + nonce).digest())


def _masked(value: bytes, secret: bytes) -> bytes:
    """Turn a nonce into a proof, or back."""
    mask = hmac.digest(secret, b"dsd-founder-mask-v1", hashlib.sha256)
    return bytes(one ^ other for one, other in zip(value, mask, strict=False))


def _saved_proofs(data_dir: Path) -> list[bytes]:
    lines = (private_file.read_text(data_dir / PROOFS_FILE) or b"").split()
    return [bytes.fromhex(line.decode()) for line in lines if re.fullmatch(rb"[0-9a-f]{32}", line)]
