"""Whether a user sits at this node. It outlasts a restart, which would otherwise look like a reason to reorder the pipeline."""

import logging
import math
import time
from contextlib import suppress
from pathlib import Path

log = logging.getLogger(__name__)

FILE = "used"
"""An empty file in the data directory, touched when the node's own machine or LAN has made enough requests."""
MIN_SESSIONS = 10
"""How many requests make a user. Someone who only tries the model does not move its layers."""
USER_SECONDS = 7 * 86_400.0
"""How long a user counts after those requests."""


class LocalUse:
    """Counts the sessions that come from this node's machine or LAN."""

    def __init__(self, data_dir: Path | None) -> None:
        self._file = data_dir / FILE if data_dir else None
        self._sessions = 0
        self._used_at = -math.inf
        with suppress(OSError):
            self._used_at = self._file.stat().st_mtime if self._file else -math.inf

    @property
    def has_user(self) -> bool:
        return time.time() - self._used_at < USER_SECONDS

    def presume_user(self) -> None:
        """Count this node as used, unless it has a history. Whoever founds a swarm is likely to be its first user."""
        if self._used_at == -math.inf:
            self._note_use()

    def count_session(self) -> None:
        self._sessions += 1
        if self._sessions % MIN_SESSIONS == 0:
            self._note_use()

    def _note_use(self) -> None:
        self._used_at = time.time()
        try:
            if self._file:
                self._file.touch(0o600)
        except OSError as error:
            log.debug("cannot note this machine's use: %s", error)
