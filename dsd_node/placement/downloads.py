"""The download of a node's next layers, which runs while it serves its present ones."""

import asyncio
import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import TypeAlias

from dsd_core.errors import DsdError
from dsd_core.system.tasks import cancel_all
from dsd_engine.model.interface import Progress
from dsd_engine.model.load_attempt import LoadAbandoned

log = logging.getLogger(__name__)

Fetch: TypeAlias = Callable[[range, Progress], object]
"""A function that puts the weights of a span on the disk. It is called in a worker thread, and returns their claim."""


class Download:
    """One download in a thread. A later download of the same layers resumes it."""

    def __init__(self, fetch: Fetch, layers: range) -> None:
        self.layers = layers
        self.error: DsdError | None = None
        self.is_complete = False
        self.claim: object = None
        """Keeps the weights on the disk until this download is dropped."""
        self.progress = (0, 0)
        self._is_abandoned = threading.Event()
        self.task = asyncio.create_task(self._run(fetch))

    def abandon(self) -> None:
        """Make the thread stop at its next progress report. `task` ends then."""
        self._is_abandoned.set()

    async def _run(self, fetch: Fetch) -> None:
        try:
            with suppress(LoadAbandoned):
                self.claim = await asyncio.to_thread(fetch, self.layers, self._on_progress)
                self.is_complete = True
        except DsdError as error:
            self.error = error

    def _on_progress(self, loaded: int, total: int) -> None:
        if self._is_abandoned.is_set():
            raise LoadAbandoned
        self.progress = loaded, total


class Downloader:
    """Keeps the one span on the disk that a node wants next. Use `close` at the end."""

    def __init__(self, fetch: Fetch) -> None:
        self._fetch = fetch
        self._download: Download | None = None

    @property
    def progress(self) -> tuple[int, int]:
        """The loaded and the total bytes."""
        return self._download.progress if self._download else (0, 0)

    def prepare(self, layers: range | None) -> bool:
        """Download `layers` and nothing else, and return whether they are on the disk. Raises the download's DsdError."""
        download = self._download
        if download is not None and download.layers != layers:
            download.abandon()
        if download is not None and download.task.done():
            download.task.result()  # raises what is not a DsdError
            if download.layers == layers and download.is_complete:
                return True
            self._download = None
            if download.layers == layers and download.error:
                raise download.error
        if self._download is None and layers is not None:
            log.info("downloading layers %d:%d, to serve them next", layers.start, layers.stop)
            self._download = Download(self._fetch, layers)
        return False

    async def wait(self) -> None:
        """Wait until an abandoned download has stopped."""
        if self._download is not None:
            await asyncio.wait([self._download.task])

    async def close(self) -> None:
        if self._download is not None:
            self._download.abandon()
            await cancel_all([self._download.task])
            self._download = None
