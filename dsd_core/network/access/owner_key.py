"""The owner's key, by which a gateway tells its machine's owner from other accounts and devices, and the link that carries it.

It is derived from a random salt in a private file. On a founder it is derived from the founder's key too, and there is no salt
until it is first replaced, so the keys that browsers have saved since 0.6.0 stay valid.
"""

import hashlib
import html
import json
import secrets
from contextlib import suppress
from pathlib import Path

from dsd_core.errors import UsageError
from dsd_core.network import private_file
from dsd_core.network.access.founder import founders_key

FILE, VERSION = "owner-salt.json", 1
KEY_BYTES = 16
REDIRECT_FILE = "open-page.html"
_REDIRECT = '<!doctype html><title>DSD</title><meta http-equiv="refresh" content="0;url={link}"><a href="{link}">Open DSD</a>\n'
_DOMAIN = b"dsd-owner-key-v1"


def owner_key(directory: Path, secret: bytes | None = None) -> str:
    """Return the key of a data directory in hex, and create it if needed. Raises StorageFull or UsageError.

    `directory` is the node's under `dsd up`, with the `secret` of its swarm, and otherwise the client's.
    """
    path = directory / FILE
    if found := founders_key(directory, secret):
        identity, proof = found
        material = identity.sign(_DOMAIN, proof + _salt(path, "run `dsd revoke --owner-key`"))
    else:
        if not path.exists():
            private_file.create(path, _new_salt())
        material = _DOMAIN + _salt(path, "delete it")
    return hashlib.sha256(material).digest()[:KEY_BYTES].hex()


def replace_owner_key(directory: Path) -> None:
    """Make every earlier key invalid. Raises StorageFull or UsageError."""
    private_file.replace(directory / FILE, _new_salt())


def owners_link(url: str, key: str) -> str:
    """Return the link that hands `key` to the page at `url`. Browsers never send a fragment, so the key is in no log."""
    return f"{url}/#owner={key}"


def write_redirect(directory: Path, link: str) -> Path:
    """Write a private page that leads to `link`, and return its path. Raises StorageFull or UsageError."""
    path = directory / REDIRECT_FILE
    private_file.replace(path, _REDIRECT.format(link=html.escape(link)).encode())
    return path


def _new_salt() -> bytes:
    return json.dumps({"version": VERSION, "salt": secrets.token_hex(KEY_BYTES)}, indent=2).encode() + b"\n"


def _salt(path: Path, remedy: str) -> bytes:
    """A damaged file is refused, since ignoring it would make the first key valid again."""
    if (content := private_file.read(path)) is None:
        return b""
    with suppress(ValueError, RecursionError):
        match json.loads(content):
            case {"version": 1, "salt": str(text)} if len(salt := bytes.fromhex(text)) == KEY_BYTES:
                return salt
    raise UsageError(f"{path} is damaged or from a later release", remedy)
