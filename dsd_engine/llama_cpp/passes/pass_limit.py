"""The rows of a span's largest pass: those of the memory plan, fewer once memory has run short, more for a tall image."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from dsd_core.errors import OutOfCapacity
from dsd_core.planning.memory.layout import TILE_ROWS

log = logging.getLogger(__name__)


def halved_rows(rows: int) -> int:
    """Return the rows to try after a pass of `rows` rows has not fitted in memory."""
    return max(1, rows // (2 * TILE_ROWS)) * TILE_ROWS


class PassLimit:
    """The rows that each new context is asked for. The limit outlasts a worker that a pass has killed."""

    def __init__(self, planned_rows: int) -> None:
        self._wanted_rows = planned_rows
        self.min_rows = min(TILE_ROWS, planned_rows)
        """The rows that a context must take."""

    @property
    def rows(self) -> int:
        """The rows that a context should take."""
        return max(self._wanted_rows, self.min_rows)

    def shrink(self, failed_rows: int) -> bool:
        """Ask for half the rows of a pass that has failed. Return False if it was among the smallest."""
        if failed_rows <= self.min_rows:
            return False
        self._wanted_rows = halved_rows(failed_rows)
        log.warning("a pass of %d rows failed, so passes now have at most %d", failed_rows, self.rows)
        return True

    @contextmanager
    def requiring(self, rows: int) -> Iterator[None]:
        """Require passes of `rows` rows from now on, unless the block finds no memory for them."""
        min_rows, self.min_rows = self.min_rows, rows
        try:
            yield
        except OutOfCapacity:
            self.min_rows = min_rows
            raise

    @contextmanager
    def keeping(self, rows: int) -> Iterator[None]:
        """Require passes of `rows` rows within the block, whose allocation is not worth smaller ones."""
        min_rows, self.min_rows = self.min_rows, rows
        try:
            yield
        finally:
            self.min_rows = min_rows
