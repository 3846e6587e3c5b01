"""API key authentication. Each key identifies a separate caller."""

import hashlib
import hmac
import re
from collections.abc import Iterable, Mapping
from pathlib import Path

from dsd_core.errors import ErrorText, UsageError
from dsd_core.system.written_text import SAVE_AS_UTF_8, NotText, decode

MAX_KEY_BYTES = 1 << 20
"""Maximum size of an API key file, in bytes."""
WRONG_KEY = ErrorText("the API key is missing or wrong", "send `Authorization: Bearer KEY` or `x-api-key: KEY`")


class Keys:
    """A set of API keys. Raises UsageError for an empty key, or a non-ASCII one, which clients encode inconsistently."""

    def __init__(self, keys: Iterable[str]) -> None:
        self._callers = {key.encode(): hashlib.sha256(key.encode()).hexdigest() for key in map(_validated, keys)}

    def __bool__(self) -> bool:
        return bool(self._callers)

    def caller(self, shown: str) -> str | None:
        """Return the caller id (a SHA-256 digest) for the key `shown`, or None if the key is unknown.

        Every key is compared in constant time, so that timing reveals nothing about them.
        """
        given = shown.encode()
        matching = [caller for key, caller in self._callers.items() if hmac.compare_digest(given, key)]
        return matching[0] if matching else None

    def caller_in(self, headers: Mapping[str, str]) -> str | None:
        """Return the caller id for a request's headers. Anthropic's clients may send both kinds, with only one key for us."""
        scheme, _, token = headers.get("authorization", "").partition(" ")
        return self.caller(token.strip() if scheme.lower() == "bearer" else "") or self.caller(headers.get("x-api-key", ""))


def read_keys(file: Path) -> list[str]:
    """Read one API key per line. A `#` at the start of a line or after a blank starts a comment.

    Raises UsageError for a malformed line, and for a file without a key, which would leave the gateway open.
    """
    try:
        with file.open("rb") as opened:
            content = opened.read(MAX_KEY_BYTES + 1)
    except OSError as error:
        raise UsageError(f"the API keys in {file} cannot be read ({error.strerror})", "name a file with --api-keys") from None
    if len(content) > MAX_KEY_BYTES:
        raise UsageError(f"{file} has more than {MAX_KEY_BYTES} bytes", "name a file with an API key on each line")
    try:
        text = decode(content)
    except NotText as error:
        raise UsageError(f"the API keys in {file} cannot be read: {error}", SAVE_AS_UTF_8) from None
    keys = []
    # Not splitlines(): it also breaks at form feeds and U+2028, which would turn the rest of a comment into a key.
    for number, line in enumerate(text.split("\n"), 1):
        key = re.sub(r"(^|\s)#.*", "", line).strip()
        if not re.fullmatch(r"[!-~]*", key):
            raise UsageError(f"{file}, line {number} is not an API key", "write ASCII without blanks, and # before a comment")
        if key:
            keys.append(key)
    if not keys:
        raise UsageError(f"there is no API key in {file}", "write one on each line")
    return keys


def _validated(key: str) -> str:
    if not (key and key.isascii()):
        raise UsageError("an API key must be non-empty ASCII", "choose another with --api-key", "DSD_API_KEY")
    return key
