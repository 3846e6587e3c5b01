"""Lets a node end a load that runs in another thread. llama.cpp reads weights in a worker, which only a kill stops at once."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TypeVar

Result = TypeVar("Result")


class LoadAbandoned(Exception):
    """Ends a download or a load, because the node wants other layers by now, or none. No fallback may catch it."""


class LoadAttempt:
    """One load of a span, with its retries and fallbacks."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._is_abandoned = False
        self._end_worker: Callable[[], None] | None = None

    def run(self, load: Callable[[], Result]) -> Result:
        """Call `load` in this thread as a part of the attempt."""
        token = _running.set(self)
        try:
            return load()
        finally:
            _running.reset(token)

    def abandon(self) -> None:
        """End the worker that is loading, and wait for its exit. The load then raises LoadAbandoned, unless it is complete."""
        with self._lock:
            self._is_abandoned = True
            end_worker = self._end_worker
        if end_worker is not None:
            end_worker()

    def set_worker(self, end_worker: Callable[[], None] | None) -> None:
        """Say how to end the worker that is loading, if any. Raises LoadAbandoned."""
        with self._lock:
            if self._is_abandoned:
                raise LoadAbandoned
            self._end_worker = end_worker


_running = ContextVar[LoadAttempt | None]("running load attempt", default=None)
_ending_workers = ContextVar[LoadAttempt | None]("load attempt that owns new workers", default=None)
"""The attempt is set only within `abandonable`. Other workers that a load starts, such as a tokenizer's, may outlive it."""


def end_if_abandoned(end_worker: Callable[[], None]) -> None:
    """Register a new worker of the `abandonable` block that this thread is in, if any. Raises LoadAbandoned."""
    if attempt := _ending_workers.get():
        attempt.set_worker(end_worker)


def raise_if_abandoned() -> None:
    """Raise LoadAbandoned if that is why this thread's worker has ended, so that no self-test takes the blame."""
    if attempt := _ending_workers.get():
        attempt.set_worker(None)


@contextmanager
def abandonable() -> Iterator[None]:
    """Raise LoadAbandoned if this thread's attempt is abandoned during the block, in place of the killed worker's error."""
    attempt = _running.get() or LoadAttempt()
    token = _ending_workers.set(attempt)
    try:
        yield
    finally:
        _ending_workers.reset(token)
        attempt.set_worker(None)
