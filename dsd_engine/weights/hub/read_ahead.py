"""Reads a whole file on the hub in order, over several connections. A single one does not fill a fast link."""

import threading
from collections import deque
from collections.abc import Generator, Iterator
from contextlib import closing
from itertools import islice
from queue import Empty, SimpleQueue

from dsd_engine.weights.hub.listing import Listing
from dsd_engine.weights.hub.remote_file import HubFile

CONNECTIONS = 4
RANGE_BYTES = 32 << 20
"""The bytes of one request, which wait in memory for their turn. Shorter ranges would run into the hub's limit on requests."""
PIECE_BYTES = 1 << 20
POLL_SECONDS = 0.2
"""The longest time between two pieces. Each is a chance to stop, even while the hub sends nothing."""


def read_ahead(listing: Listing, file: str, start: int) -> Generator[bytes, None, None]:
    """Yield a file's bytes from `start` on, and b"" while none arrive. Close the generator to end its requests.

    Raises ModelNotFound, and of that kind RangesRefused.
    """
    size, stopped = listing.sizes[file], threading.Event()
    upcoming = (range(first, min(first + RANGE_BYTES, size)) for first in range(start, size, RANGE_BYTES))
    requests = (_Request(HubFile(listing, file, len(each)), each, stopped) for each in upcoming)
    try:
        running = deque(islice(requests, CONNECTIONS))
        while running:
            yield from running.popleft().pieces()
            running += islice(requests, 1)
    finally:
        stopped.set()


def read_whole(listing: Listing, file: str) -> Generator[bytes, None, None]:
    """Yield all of a file's bytes from one response, which a hub that ignores ranges sends too. Raises ModelNotFound."""
    size = listing.sizes[file]
    yield from _pieces_of(HubFile(listing, file, size), range(size))


def _pieces_of(remote: HubFile, wanted: range) -> Generator[bytes, None, None]:
    with closing(remote):
        for start in wanted[::PIECE_BYTES]:
            yield remote.read(start, min(PIECE_BYTES, wanted.stop - start))


class _Request:
    """Downloads one range into memory, until that is done or `stopped` is set."""

    def __init__(self, remote: HubFile, wanted: range, stopped: threading.Event) -> None:
        self._nbytes = len(wanted)
        self._received = SimpleQueue[bytes | Exception]()
        # A daemon, because a read from the hub cannot be interrupted.
        threading.Thread(target=self._run, args=(remote, wanted, stopped), name="hub download", daemon=True).start()

    def pieces(self) -> Iterator[bytes]:
        left = self._nbytes
        while left:
            try:
                piece = self._received.get(timeout=POLL_SECONDS)
            except Empty:
                piece = b""
            if isinstance(piece, Exception):
                raise piece
            left -= len(piece)
            yield piece

    def _run(self, remote: HubFile, wanted: range, stopped: threading.Event) -> None:
        try:
            with closing(_pieces_of(remote, wanted)) as pieces:
                for piece in pieces:
                    self._received.put(piece)
                    if stopped.is_set():
                        return
        except Exception as error:  # `pieces` raises it in the caller's thread.
            self._received.put(error)
