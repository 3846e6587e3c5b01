"""A timeout for blocking pipe reads and writes, which Windows cannot poll."""

import math
import threading
from collections.abc import Callable

TICK_SECONDS = 0.25
"""The resolution of timeouts. Counting ticks, rather than reading a clock, leaves out the time that a laptop is suspended."""


class Watchdog:
    """Calls `on_timeout` from its own thread if `stop` follows `start` too late. It sleeps while nothing is watched."""

    def __init__(self, on_timeout: Callable[[], None]) -> None:
        self.has_timed_out = False
        self._on_timeout = on_timeout
        self._ticks = 0
        self._last_tick = math.inf
        self._needed = threading.Event()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._count, name="llama.cpp watchdog", daemon=True)
        self._thread.start()

    def start(self, seconds: float) -> None:
        self._last_tick = self._ticks + 1 + seconds / TICK_SECONDS  # The current tick has partly passed.
        if not self._needed.is_set():
            self._needed.set()

    def stop(self) -> None:
        self._last_tick = math.inf

    def close(self) -> None:
        self._closed.set()
        self._needed.set()
        self._thread.join()

    def _count(self) -> None:
        while not self._closed.wait(TICK_SECONDS):
            self._ticks += 1
            if self._ticks >= self._last_tick:
                self.has_timed_out = True
                return self._on_timeout()
            self._needed.clear()
            if self._last_tick == math.inf and not self._closed.is_set():
                self._needed.wait()
