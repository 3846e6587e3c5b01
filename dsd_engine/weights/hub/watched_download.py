"""Reports the progress of huggingface_hub's downloads, and stops them. It has no call for either, only its progress bars."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from pathlib import Path
from typing import Any

from dsd_engine.weights.hub.download import download
from dsd_engine.weights.hub.errors import hub_errors

POLL_SECONDS = 0.2
"""The interval of progress reports. Each is a chance to stop, even while the hub sends nothing."""


def watched_download(repository_id: str, file: str, revision: str, on_bytes: Callable[[int], None]) -> Path:
    """Download a file into the cache, and call `on_bytes` with its bytes so far. An exception from that stops the transfer.

    Raises ModelNotFound or StorageFull.
    """
    on_bytes(0)
    transfer = _Transfer()
    threading.Thread(target=transfer.run, args=(repository_id, file, revision), name="hub download", daemon=True).start()
    try:
        while not wait([transfer.outcome], POLL_SECONDS).done:
            on_bytes(transfer.received_bytes)
    except BaseException:
        transfer.stop()
        raise
    return transfer.outcome.result()


class _Stopped(Exception):
    """Ends a download whose caller has left."""


class _Transfer:
    """One file's download, in a thread of its own."""

    def __init__(self) -> None:
        self.outcome = Future[Path]()
        self.received_bytes = 0
        self._is_stopped = False

    def run(self, repository_id: str, file: str, revision: str) -> None:
        try:
            with hub_errors(repository_id, file):
                path = download(repository_id, file, revision, self._bar_class(), self._require_wanted)
        except BaseException as error:
            self.outcome.set_exception(error)
        else:
            self.outcome.set_result(path)

    def stop(self) -> None:
        """End plain HTTP at its next chunk of 10 MB, and Xet at once.

        Xet ignores the exceptions of a bar, and can only be aborted for the whole process. Any other download then goes on
        over plain HTTP.
        """
        self._is_stopped = True
        with suppress(ImportError):  # Early releases of huggingface_hub finish the file.
            from huggingface_hub.utils._xet import abort_xet_session

            abort_xet_session()  # type: ignore[no-untyped-call]

    def _require_wanted(self) -> None:
        if self._is_stopped:
            raise _Stopped

    def _bar_class(self) -> type[Any]:
        """Return a progress bar that draws nothing. Xet has one for received and one for written bytes; the higher counts."""
        from huggingface_hub.utils.tqdm import tqdm  # Slow to import, and a stored model does not need it.

        transfer = self

        class Bar(tqdm):
            def __init__(self, **options: Any) -> None:
                super().__init__(**options | {"disable": True})  # type: ignore[no-untyped-call]
                transfer._require_wanted()

            def update(self, n: int = 1) -> None:
                transfer._require_wanted()
                self.n += n
                transfer.received_bytes = max(transfer.received_bytes, self.n)

        return Bar
