"""The id of a model's exact weights, by which KV caches are keyed. The fingerprint only samples them, and so misses edits."""

import hashlib
import os
from collections.abc import Collection

from dsd_engine.weights.hub.names import is_commit

WIRE_BYTES = 16


def weights_id(revision: str, stamps: Collection[str], remote_files: Collection[str] = ()) -> str:
    """Return a string that changes with any byte of the weights, without reading them.

    That is the hub commit if it vouches for all files, and so equal on all machines. `stamps` has the `file_stamp` of each
    local file for which it does not, and `remote_files` the identity of each other file.
    """
    if is_commit(revision) and not stamps:
        return revision
    return hashlib.sha256(os.fsencode("\n".join([revision, *sorted(stamps), *sorted(remote_files)]))).hexdigest()


def weights_id_to_wire(identifier: str) -> bytes:
    return hashlib.sha256(identifier.encode()).digest()[:WIRE_BYTES]
