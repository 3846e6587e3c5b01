"""Counts the bytes of models' files that this process has downloaded, for a node's traffic limit."""

import threading


class ByteCounter:
    """A total to which any thread may add."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.total = 0

    def add(self, nbytes: int) -> None:
        with self._lock:
            self.total += nbytes


DOWNLOADED = ByteCounter()
