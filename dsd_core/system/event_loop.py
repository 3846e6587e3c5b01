"""The event loops that DSD creates, and their clock."""

import asyncio
import sys


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return asyncio's own event loop, on Windows with precise timers."""
    if sys.platform == "win32":
        from dsd_core.system.windows.event_loop import EventLoop

        return EventLoop()
    else:
        return asyncio.new_event_loop()


def loop_time() -> float:
    """Return the running event loop's monotonic time, in seconds."""
    return asyncio.get_running_loop().time()
