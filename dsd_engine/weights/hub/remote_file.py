"""A file on the hub, read with HTTP range requests: a node downloads only the layers that it serves."""

import contextlib
import sys
from collections.abc import Iterator

from huggingface_hub import constants
from huggingface_hub.utils import build_hf_headers, get_session, hf_raise_for_status  # type: ignore[attr-defined]

from dsd_core.errors import ModelNotFound
from dsd_engine.weights.downloaded_bytes import DOWNLOADED
from dsd_engine.weights.hub.cache import cache_path, read_metadata, store, write_metadata
from dsd_engine.weights.hub.errors import hub_errors, wait_or_raise
from dsd_engine.weights.hub.http import NetworkError
from dsd_engine.weights.hub.listing import Listing

SMALL_GAP = 1 << 20
"""Up to this many bytes are read and discarded instead of starting a new request."""
MAX_RANGE_BYTES = 64_000_000
"""The longest range of one request. The hub's storage has refused to send very large files in one response."""


class RangesRefused(ModelNotFound):
    """The hub, or a mirror or proxy before it, has answered a request for a range with the whole file."""

    code = ModelNotFound.code


class HubFile:
    """A file at one commit. Consecutive reads share a request; only `sample` is thread-safe."""

    def __init__(self, files: Listing, name: str, range_bytes: int | None = None) -> None:
        """`range_bytes` replaces MAX_RANGE_BYTES."""
        self.name = name
        self._range_bytes = range_bytes or MAX_RANGE_BYTES
        self.size = files.sizes[name]
        self._files = files
        self._beginning = cache_path(files.commit, f"{name}.beginning")
        self._download: _Download | None = None

    def __str__(self) -> str:
        return f"{self.name} of {self._files.repository_id}"

    @property
    def is_here(self) -> bool:
        return False

    @property
    def identity(self) -> str:
        """The hub's SHA-256 of the file, which outlasts commits to other files; without one, its commit and path."""
        return self._files.checksums.get(self.name) or f"{self._files.repository_id}@{self._files.commit}/{self.name}"

    def beginning(self, count: int) -> bytes:
        """Return the first `count` bytes. They are cached, since every start reads the header."""
        try:
            cached = self._beginning.read_bytes()
        except OSError:
            cached = b""
        if len(cached) < count:
            start = len(cached) if len(cached) >= SMALL_GAP else 0
            cached = cached[:start] + self._read_alone(start, count - start)
            store(self._beginning, cached)
        return cached[:count]

    @property
    def has_beginning(self) -> bool:
        """Whether its first bytes are cached."""
        return self._beginning.is_file()

    def require_hub(self, *, is_patient: bool = False) -> None:
        self._files.require_hub(is_patient=is_patient)

    def forget_beginning(self) -> None:
        """Drop the cached first bytes, so that they are downloaded again."""
        store(self._beginning, b"")

    def sample(self, start: int, count: int) -> bytes:
        """Return a short byte range of the file, caching it on disk."""
        record = f"{self.name} {start}-{count}"
        with contextlib.suppress(TypeError, ValueError):  # not cached, or damaged
            return bytes.fromhex(read_metadata(self._files.commit, record))
        sample = self._read_alone(start, count)
        write_metadata(self._files.commit, record, sample.hex())
        return sample

    def read(self, start: int, count: int) -> bytes:
        """Read `count` bytes, resuming after interruptions. Raises ModelNotFound if the hub does not come back."""
        return self._read(start, count, self.size or sys.maxsize)

    def close(self) -> None:
        """End the open request. The file can still be read afterwards."""
        if self._download is not None:
            self._download.close()
            self._download = None

    def _read_alone(self, start: int, count: int) -> bytes:
        """Read a range with a request of its own, and without read-ahead."""
        with contextlib.closing(HubFile(self._files, self.name)) as file:
            return file._read(start, count, start + count)

    def _read(self, start: int, count: int, limit: int) -> bytes:
        """Read `count` bytes with requests that end at byte `limit` at the latest."""
        content, failures = bytearray(), 0
        with hub_errors(self._files.repository_id, self.name):
            while len(content) < count:
                try:
                    content += self._download_at(start + len(content), limit).take(count - len(content))
                    failures = 0
                except NetworkError as error:
                    self.close()
                    wait_or_raise(error, failures)
                    failures += 1
        return bytes(content)

    def _download_at(self, position: int, limit: int) -> "_Download":
        """Advance the open request to `position` if that is near, or start another there."""
        download = self._download
        if download is None or position >= download.end or not 0 <= position - download.position <= SMALL_GAP:
            self.close()
            download = self._download = _Download(self._files, self.name, position, min(limit, position + self._range_bytes))
        while download.position < position:
            download.take(position - download.position)
        return download


class _Download:
    """One streamed request for the bytes `position:end` of a file."""

    def __init__(self, files: Listing, name: str, position: int, end: int) -> None:
        from huggingface_hub import hf_hub_url  # Slow to import, and a stored model does not need it.

        self.position = position
        self.end = end
        self._left = b""
        url = hf_hub_url(files.repository_id, name, revision=files.commit)
        headers = build_hf_headers() | {"range": f"bytes={position}-{end - 1}", "accept-encoding": "identity"}
        with contextlib.ExitStack() as stack:
            request = get_session().stream("GET", url, headers=headers, timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT)
            response = stack.enter_context(request)
            if response.status_code >= 400:
                response.read()
                hf_raise_for_status(response)
            is_whole_file = position == 0 and end == files.sizes[name]
            if response.status_code != 206 and not is_whole_file:
                raise RangesRefused(
                    f"the hub sends {name} whole or not at all, not in parts",
                    f"fetch it first: hf download {files.repository_id} {name}",
                )
            self._pieces: Iterator[bytes] = response.iter_bytes()
            self._open = stack.pop_all()

    def take(self, max_bytes: int) -> bytes:
        """Return the next 1 to `max_bytes` bytes. Raises NetworkError if none come."""
        if not self._left:
            self._left = next(self._pieces, b"")
        if not self._left:
            raise NetworkError("the hub ended its response too soon")
        taken, self._left = self._left[:max_bytes], self._left[max_bytes:]
        self.position += len(taken)
        DOWNLOADED.add(len(taken))
        if self.position == self.end and not self._left:
            self._left = next(self._pieces, b"")  # only a response that is read to its end leaves its connection reusable
        return taken

    def close(self) -> None:
        self._open.close()
