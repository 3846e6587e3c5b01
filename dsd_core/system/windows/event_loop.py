"""asyncio's event loop for Windows, with millisecond timers and listeners that survive a failed connection."""

import asyncio
import ctypes
import signal
import socket
import sys
import threading
import time
from typing import Any

assert sys.platform == "win32"

from dsd_core.system.windows.kernel import disable_power_throttling  # noqa: E402

ERROR_NETNAME_DELETED = 64


class EventLoop(asyncio.ProactorEventLoop):
    """An event loop on `time.perf_counter`. The default clock and timers tick every 15.6 ms, longer than a forward pass."""

    def __init__(self) -> None:
        super().__init__(_Proactor())
        if threading.current_thread() is threading.main_thread():
            # If a signal cannot write to the wakeup socket, another write wakes the loop, so Python's traceback is only noise.
            signal.set_wakeup_fd(signal.set_wakeup_fd(-1), warn_on_full_buffer=False)
        self._clock_resolution = time.get_clock_info("perf_counter").resolution
        ctypes.WinDLL("winmm").timeBeginPeriod(1)
        disable_power_throttling()

    def time(self) -> float:
        return time.perf_counter()

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """Log an error, unless it is a peer's reset, which asyncio reports when it shuts down or accepts the connection."""
        is_from_asyncio = "_call_connection_lost" in context["message"] or "accept_coro" in repr(context.get("future"))
        if not (is_from_asyncio and _is_reset(context.get("exception"))):
            super().default_exception_handler(context)


class _Proactor(asyncio.IocpProactor):
    def accept(self, listener: socket.socket) -> "asyncio.Future[Any]":
        """Accept the next connection that is still open. asyncio would close the listener after one that was reset."""
        accept_once = super().accept

        async def accept_open() -> Any:
            while True:
                try:
                    return await accept_once(listener)
                except OSError as error:
                    if not _is_reset(error):
                        raise

        return asyncio.ensure_future(accept_open())


def _is_reset(error: object) -> bool:
    return isinstance(error, ConnectionResetError) or getattr(error, "winerror", None) == ERROR_NETNAME_DELETED
