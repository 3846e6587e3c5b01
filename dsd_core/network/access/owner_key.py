"""The key with which the founder's browser manages the members.

It is derived from the founder's key and a random salt. Until it is first replaced there is no salt, as in 0.6.0, so the keys
that browsers have saved from that release stay valid.
"""

import hashlib
import json
import secrets
from contextlib import suppress
from pathlib import Path

from dsd_core.errors import UsageError
from dsd_core.network import private_file
from dsd_core.network.access.founder import founders_key
from dsd_core.network.private_json import write_json

FILE, VERSION = "owner-salt.json", 1
KEY_BYTES = 16
_DOMAIN = b"dsd-owner-key-v1"


def owner_key(node_dir: Path, secret: bytes | None) -> str | None:
    """Return the key in hex, or None unless this node created the swarm. Raises UsageError if a file is damaged."""
    if (found := founders_key(node_dir, secret)) is None:
        return None
    identity, proof = found
    return hashlib.sha256(identity.sign(_DOMAIN, proof + _salt(node_dir / FILE))).digest()[:KEY_BYTES].hex()


def replace_owner_key(node_dir: Path) -> None:
    """Make every earlier key invalid. Raises StorageFull or UsageError."""
    write_json(node_dir / FILE, {"version": VERSION, "salt": secrets.token_hex(KEY_BYTES)})


def _salt(path: Path) -> bytes:
    """A damaged file is refused, since ignoring it would make the first key valid again."""
    if (content := private_file.read(path)) is None:
        return b""
    with suppress(ValueError, RecursionError):
        match json.loads(content):
            case {"version": 1, "salt": str(text)} if len(salt := bytes.fromhex(text)) == KEY_BYTES:
                return salt
    raise UsageError(f"{path} is damaged or from a later release", "run `dsd revoke --owner-key`")
