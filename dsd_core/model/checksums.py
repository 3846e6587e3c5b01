"""Whether a weight file is, byte for byte, what its publisher made. A flipped bit otherwise is just another weight."""

import hashlib
import os
import re
from collections.abc import Iterator
from pathlib import Path

from dsd_core.errors import InvalidWeights
from dsd_core.written_text import encoding_of

CHECKSUMS = "SHA256SUMS"
_LINE = re.compile(r"[ \t]*(?P<escaped>\\?)(?P<sum>[0-9a-fA-F]{64})[ \t][ *]?(?P<name>.+)", re.DOTALL)
_TAGGED_LINE = re.compile(
    r"[ \t]*(?P<escaped>\\?)SHA256 ?\((?P<name>.+)\)[ \t]*=[ \t]*(?P<sum>[0-9a-fA-F]{64})[ \t]*", re.DOTALL
)
"""The forms that `sha256sum --check` takes; the second is that of --tag, of BSD and of openssl."""
_ESCAPES = {r"\\": "\\", r"\n": "\n", r"\r": "\r"}
_SHA256 = re.compile(r"[0-9a-f]{64}")


def listed(directory: Path, file: str) -> str | None:
    """The SHA-256 of a file by the directory's own list, which is whatever `sha256sum --check` takes there; None without.

    Raises InvalidWeights for a list that leaves the file out: then one of the two is not as it was made.
    """
    sums = directory / CHECKSUMS
    try:
        content = sums.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise InvalidWeights(f"{sums} cannot be read; make it anew, or delete it") from error
    path = os.path.realpath(directory / file)
    found = {checksum for name, checksum in _lines(content) if os.path.realpath(directory / name) == path}
    if len(found) > 1:
        raise InvalidWeights(f"{sums} has lines for {file} that differ; make it anew, or delete it")
    if not found:
        raise InvalidWeights(f"{sums} has no line for {file}; make it anew, or delete it")
    return found.pop()


def _lines(content: bytes) -> Iterator[tuple[str, str]]:
    """Each name, which may be a path, and its sum."""
    encoding = encoding_of(content)
    text = content.decode(encoding, "surrogateescape" if encoding == "utf-8-sig" else "replace")  # file names may be any bytes
    for line in text.split("\n"):
        match = _TAGGED_LINE.fullmatch(line.removesuffix("\r")) or _LINE.fullmatch(line.removesuffix("\r"))
        if match is None or "\0" in line:  # a remark, or what no file can be called
            continue
        name = match["name"]
        if match["escaped"]:
            name = re.sub(r"\\[\\nr]", lambda escape: _ESCAPES[escape[0]], name)
        yield name, match["sum"].lower()


def write_checksums(directory: Path) -> None:
    """List the weight files of a directory."""
    sums = [f"{_sha256(path)}  {path.name}\n" for path in sorted(directory.glob("*.safetensors"))]
    (directory / CHECKSUMS).write_text("".join(sums), "utf-8")


def of_blob(path: Path) -> str | None:
    """The SHA-256 that the hub gave for a file in its cache: the blob behind it bears it as its name, if it is large.

    The first one does. It may itself be a link, to a blob that repositories share and that is named by another kind of hash.
    """
    blob = path.parent / path.readlink() if path.is_symlink() else path
    return blob.name if _SHA256.fullmatch(blob.name) else None


def require_intact(path: Path, expected: str) -> None:
    """Raises InvalidWeights, naming the file and both sums."""
    try:
        found = _sha256(path)
    except OSError as error:
        raise InvalidWeights(f"cannot read {path}: {error.strerror or error}; check the file") from error
    if found != expected:
        raise InvalidWeights(f"{path} is damaged: its SHA-256 is {found}, and should be {expected}; download it again")


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
