"""Notices that the founder's file has other weights than this node has received of it.

An edit that the fingerprint does not sample leaves a model's identity as it was, so no switch is ordered. Only the root of its
hash list changes.
"""

from collections.abc import Sequence

from dsd_core.membership.record import PeerRecord
from dsd_engine.loader.shared_models import peer_file_of
from dsd_engine.model.interface import Model
from dsd_engine.weights.sharing.peer_weights import vouched_for


def newer_root(model: Model, records: Sequence[PeerRecord], secret: bytes) -> str | None:
    """Return the root that has replaced that of `model`, "" while the founder hashes its file, or None if it is current."""
    file = peer_file_of(model)
    if file is None or file.listed.origin:  # The list of a hub model grows, but its weights stay.
        return None
    info = vouched_for(model.shape, records, secret, None)
    if not info.root:
        return "" if info.is_hashing else None
    return None if info.root == file.model.root else info.root
