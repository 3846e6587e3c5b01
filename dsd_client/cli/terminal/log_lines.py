"""Hands log lines to whoever is drawing on the terminal, so that none lands inside an answer or the line being typed."""

import io
import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager


class _LineStream(io.StringIO):
    def __init__(self, show: Callable[[str], object]) -> None:
        super().__init__()
        self._show = show

    def write(self, record: str) -> int:
        self._show(record.removesuffix("\n"))
        return len(record)


@contextmanager
def showing_logs(show: Callable[[str], object]) -> Iterator[None]:
    """Call `show`, in the thread that logs, with each record that would go to a terminal. Log files are unaffected."""
    with ExitStack() as restore:
        for handler in logging.getLogger().handlers:
            if type(handler) is logging.StreamHandler and handler.stream.isatty():
                restore.callback(handler.setStream, handler.setStream(_LineStream(show)))
        yield
