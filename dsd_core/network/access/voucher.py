"""A voucher shows that a second node runs on the same machine as a first one, so that trust in the first covers both.

    voucher = the first node's public key (32)   its signature of the second node's peer id (64)
"""

from contextlib import suppress
from functools import lru_cache

from dsd_core.errors import UsageError
from dsd_core.membership.ids import PeerId, peer_id_of, public_bytes_of
from dsd_core.network.identity import Identity, verify

_KEY_BYTES = 32
_DOMAIN = b"dsd-second-node-v1"


def vouch_for(second: PeerId, first: Identity) -> bytes:
    return public_bytes_of(first.peer_id) + first.sign(_DOMAIN, second.encode())


@lru_cache(maxsize=256)
def first_node_of(second: PeerId, voucher: bytes) -> PeerId | None:
    """Return the node that has signed a voucher for `second`, or None if the voucher is not valid for it."""
    with suppress(UsageError):
        first = peer_id_of(voucher[:_KEY_BYTES])
        if verify(first, _DOMAIN, second.encode(), voucher[_KEY_BYTES:]):
            return first
    return None
