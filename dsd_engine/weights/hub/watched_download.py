"""Downloads a whole weight file into the Hugging Face cache by ranges, so that it can be watched, stopped and resumed.

    models--OWNER--NAME/blobs/ETAG.dsd.incomplete   the bytes so far, without gaps
                        blobs/ETAG                  the finished file
                        snapshots/COMMIT/FILE       a link to it

huggingface_hub begins each attempt in a new file, and leaves that behind if its process is killed.
"""

import hashlib
import os
import re
from collections.abc import Callable, Generator
from contextlib import closing
from pathlib import Path

from huggingface_hub import constants, errors

from dsd_core.errors import InvalidWeights, ModelNotFound, StorageFull
from dsd_engine.weights.hub.cache import download_directory
from dsd_engine.weights.hub.checksums import READ_BYTES, blob_checksum
from dsd_engine.weights.hub.errors import hub_errors, not_cached, wait_or_raise
from dsd_engine.weights.hub.http import NetworkError
from dsd_engine.weights.hub.listing import Listing
from dsd_engine.weights.hub.read_ahead import read_ahead, read_whole
from dsd_engine.weights.hub.remote_file import RangesRefused
from dsd_engine.weights.retention.deletion import PART_SUFFIX, Kind, delete
from dsd_engine.weights.retention.lease import Lease

_ETAG = re.compile(r"[\w-]{1,128}", re.ASCII)
"""An ETag that is safe as a file name."""


def watched_download(repository_id: str, file: str, commit: str, on_bytes: Callable[[int], None]) -> Path:
    """Download a file into the cache, and call `on_bytes` with its bytes so far. An exception from that stops the transfer.

    Raises ModelNotFound, StorageFull, or InvalidWeights if the file fails the hub's checksum.
    """
    directory = download_directory(repository_id)
    with hub_errors(repository_id, file):
        etag, size = describe(repository_id, file, commit)
        listing = Listing(repository_id, commit, {file: size}, {})
        blob, path = directory / "blobs" / etag, listing.snapshot / file
        lock = directory.parent / ".locks" / directory.name / f"{etag}.lock"  # huggingface_hub takes the same one.
        with closing(Lease.take(lock, alone=True)):
            if not (path.is_file() or blob.is_file()):
                _complete(blob, listing, file, on_bytes)
            delete(blob.parent.glob(f"{etag}*.incomplete"), Kind.HUB_PART, "its file is complete")
            if not path.is_file():
                _link(path, blob)
    return path


def describe(repository_id: str, file: str, commit: str) -> tuple[str, int]:
    """Return a file's ETag, which names it in the cache, and its bytes. Call it within `hub_errors`."""
    from huggingface_hub import get_hf_file_metadata, hf_hub_url  # Slow to import, and a stored model does not need it.

    url, failures = hf_hub_url(repository_id, file, revision=commit), 0
    while True:
        try:
            found = get_hf_file_metadata(url, timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT)
            break
        except errors.HfHubHTTPError as error:
            wait_or_raise(error, failures)
            failures += 1
        except NetworkError as error:
            raise not_cached(repository_id, error) from error
    if found.size is None or found.etag is None or not _ETAG.fullmatch(found.etag):
        raise ModelNotFound(f"the hub does not state the size and hash of {file}", "check HF_ENDPOINT")
    return found.etag, found.size


def _complete(blob: Path, listing: Listing, file: str, on_bytes: Callable[[int], None]) -> None:
    """Download what the blob's part lacks, and rename that to the blob. Other programs trust a blob, so verify it first."""
    part, expected = blob.with_name(blob.name + PART_SUFFIX), blob_checksum(blob)
    part.parent.mkdir(parents=True, exist_ok=True)
    part.touch()
    start = min(part.stat().st_size, listing.sizes[file])
    try:
        found = _write(part, start, read_ahead(listing, file, start), on_bytes)
        if start and expected not in (None, found):  # A power cut may have left the part with a wrong end.
            found = _write(part, 0, read_ahead(listing, file, 0), on_bytes)
    except RangesRefused:
        found = _write(part, 0, read_whole(listing, file), on_bytes)
    if expected not in (None, found):
        delete([part], Kind.HUB_PART, "it fails its checksum")
        cause = f"{file} of {listing.repository_id} has arrived damaged: its SHA-256 is {found}, and should be {expected}"
        raise InvalidWeights(cause, "try again, or check HF_ENDPOINT")
    os.replace(part, blob)


def _write(part: Path, start: int, pieces: Generator[bytes, None, None], on_bytes: Callable[[int], None]) -> str:
    """Replace what follows byte `start` of a part by `pieces`, and return the hex SHA-256 of the result."""
    digest = hashlib.sha256()
    try:
        with closing(pieces), part.open("r+b") as stored:
            stored.truncate(start)
            on_bytes(start)
            while earlier := stored.read(READ_BYTES):
                digest.update(earlier)
                on_bytes(start)
            for piece in pieces:
                stored.write(piece)
                digest.update(piece)
                on_bytes(stored.tell())
            stored.flush()
            os.fsync(stored.fileno())
    except OSError as error:
        if error.errno in StorageFull.NUMBERS:
            delete([part], Kind.HUB_PART, "it could not be written to its end")
        raise
    return digest.hexdigest()


def _link(path: Path, blob: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        path.symlink_to(os.path.relpath(blob, path.parent))
    except OSError:  # Windows allows links only in its developer mode. huggingface_hub moves the file too.
        os.replace(blob, path)
