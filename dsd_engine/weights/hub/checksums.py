"""Verify weight files against their published SHA-256, since a flipped bit would otherwise go unnoticed."""

import hashlib
import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from huggingface_hub import constants

from dsd_core.errors import InvalidWeights
from dsd_core.system.written_text import SAVE_AS_UTF_8, NotText, read_text
from dsd_engine.weights.hub.file_stamp import STAMP_RESOLUTION_SECONDS, file_stamp
from dsd_engine.weights.hub.repair import how_to_repair

CHECKSUMS = "SHA256SUMS"
MIN_REMEMBERED_BYTES = 64 << 20
"""Smaller files are hashed in a fraction of a second, and so at every start."""
READ_BYTES = 2 << 20
_LINE = re.compile(r"[ \t]*(?P<escaped>\\?)(?P<sum>[0-9a-fA-F]{64})[ \t][ *]?(?P<name>.+)", re.DOTALL)
_TAGGED_LINE = re.compile(
    r"[ \t]*(?P<escaped>\\?)SHA256 ?\((?P<name>.+)\)[ \t]*=[ \t]*(?P<sum>[0-9a-fA-F]{64})[ \t]*", re.DOTALL
)
"""The tagged checksum line of `sha256sum --tag`, BSD and OpenSSL. `sha256sum --check` accepts it like the plain form."""
_ESCAPES = {r"\\": "\\", r"\n": "\n", r"\r": "\r"}
_SHA256 = re.compile(r"[0-9a-f]{64}")


def listed_checksum(directory: Path, file: str) -> str | None:
    """Return a file's SHA-256 from the directory's SHA256SUMS (in `sha256sum --check` format), or None if there is no list.

    Raises InvalidWeights if the list is unreadable, contradicts itself, or omits the file, which means that one of them
    changed.
    """
    sums = directory / CHECKSUMS
    try:
        text = read_text(sums)
    except FileNotFoundError:
        return None
    except NotText as error:
        raise InvalidWeights(f"{sums} cannot be read: {error}", SAVE_AS_UTF_8, "delete it") from None
    except OSError as error:
        raise InvalidWeights(f"{sums} cannot be read", "regenerate or delete it") from error
    path = os.path.realpath(directory / file)
    found = {checksum for name, checksum in _lines(text) if os.path.realpath(directory / name) == path}
    if len(found) > 1:
        raise InvalidWeights(f"{sums} has lines for {file} that differ", "regenerate or delete it")
    if not found:
        raise InvalidWeights(f"{sums} has no line for {file}", "regenerate or delete it")
    return found.pop()


def _lines(text: str) -> Iterator[tuple[str, str]]:
    """Yield (file name or path, hex SHA-256) for each entry of a SHA256SUMS file."""
    for line in text.split("\n"):
        match = _TAGGED_LINE.fullmatch(line) or _LINE.fullmatch(line)
        if match is None:  # a comment
            continue
        name = match["name"]
        if match["escaped"]:
            name = re.sub(r"\\[\\nr]", lambda escape: _ESCAPES[escape[0]], name)
        yield name, match["sum"].lower()


def blob_checksum(path: Path) -> str | None:
    """Return the SHA-256 of a file in the hub cache from its blob's name, or None. Only large files are named that way.

    Only the first symlink is followed: the blob may itself link to a shared blob that is named by another kind of hash.
    """
    blob = path.parent / path.readlink() if path.is_symlink() else path
    return blob.name if _SHA256.fullmatch(blob.name) else None


def require_intact(path: Path, expected: str, on_read: Callable[[int], None] = lambda nbytes: None) -> None:
    """Raise InvalidWeights, naming the file and both hashes, unless its SHA-256 is `expected`. `on_read` may pause or raise.

    A large file that passes leaves its stamp in HF_HOME/dsd/verified, and is not read again until the stamp changes.
    """
    record = _record_of(path)
    intact = f"{expected} {file_stamp(path)}".encode()
    with suppress(OSError):
        if record.read_bytes() == intact:
            return
    try:
        status, started = path.stat(), time.time()
        found = sha256_of(path, on_read)
    except OSError as error:
        raise InvalidWeights(f"cannot read {path}: {error.strerror or error}", "check the file") from error
    if found != expected:
        cause = f"{path} is damaged: its SHA-256 is {found}, and should be {expected}"
        raise InvalidWeights(cause, how_to_repair(path))
    if status.st_size >= MIN_REMEMBERED_BYTES and started - status.st_mtime > STAMP_RESOLUTION_SECONDS:
        with suppress(OSError):  # the cache may be read-only
            record.parent.mkdir(parents=True, exist_ok=True)
            record.write_bytes(intact)


def forget_verification(path: Path) -> None:
    """Make `require_intact` read a file again, although it has kept its stamp."""
    with suppress(OSError):
        _record_of(path).write_bytes(b"")


def _record_of(path: Path) -> Path:
    return Path(constants.HF_HOME, "dsd", "verified", hashlib.sha256(os.fsencode(os.path.realpath(path))).hexdigest())


def sha256_of(path: Path, on_read: Callable[[int], None] = lambda nbytes: None) -> str:
    digest, buffer = hashlib.sha256(), memoryview(bytearray(READ_BYTES))
    with path.open("rb", buffering=0) as file:
        while count := file.readinto(buffer):
            digest.update(buffer[:count])
            on_read(count)
    return digest.hexdigest()
