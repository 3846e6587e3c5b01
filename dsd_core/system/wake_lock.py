"""Keeps the machine from falling asleep while it works for the swarm. The display may still turn off."""

import asyncio
import logging
import math
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from dsd_core.system import battery

log = logging.getLogger(__name__)

POLL_SECONDS = 1.0
LINGER_SECONDS, BATTERY_LINGER_SECONDS = 600.0, 30.0
"""How long the lock outlasts the work. The idle timer has usually expired, so the machine would sleep between two messages."""
REFUSAL_SECONDS = 1.0
"""A tool that is still running after this has got its lock."""
SYSTEMD_MARK = Path("/run/systemd/system")
"""The path that exists if systemd runs the machine. In a container there is nobody to ask."""
ES_CONTINUOUS, ES_SYSTEM_REQUIRED = 0x80000000, 0x1


async def stay_awake_while(is_busy: Callable[[], bool]) -> None:
    """Hold the system's wake lock from each moment at which `is_busy()` until a while later. Runs until cancelled."""
    clock = asyncio.get_running_loop().time
    while True:
        while not is_busy():  # noqa: ASYNC110 - work has many sources, which need not know of this
            await asyncio.sleep(POLL_SECONDS)
        async with _wake_lock():
            busy_at, linger = clock(), math.inf
            while clock() - busy_at < linger:
                await asyncio.sleep(POLL_SECONDS)
                if is_busy():
                    busy_at, linger = clock(), math.inf
                elif linger == math.inf:
                    linger = BATTERY_LINGER_SECONDS if await asyncio.to_thread(battery.is_on_battery) else LINGER_SECONDS


def inhibitors(platform: str = sys.platform) -> Sequence[Sequence[str]]:
    """Return the commands to try. Each holds the lock while `cat` reads its input, so none outlives this process."""
    if platform == "darwin":
        return [["caffeinate", "-i", "cat"]]
    # Desktops suspend by their own timers, which only `sleep` blocks. A session that may not block that can still block `idle`.
    kinds = ("idle:sleep", "idle") if SYSTEMD_MARK.is_dir() else ()
    return [["systemd-inhibit", f"--what={kind}", "--who=DSD", "--why=Serving a model", "cat"] for kind in kinds]


@asynccontextmanager
async def _wake_lock() -> AsyncIterator[None]:
    if sys.platform == "win32":
        from ctypes import c_uint32

        from dsd_core.system.windows.kernel import kernel32

        kernel32.SetThreadExecutionState(c_uint32(ES_CONTINUOUS | ES_SYSTEM_REQUIRED))
        try:
            yield
        finally:
            kernel32.SetThreadExecutionState(c_uint32(ES_CONTINUOUS))
    else:
        holder = await asyncio.to_thread(_start_inhibitor)
        try:
            yield
        finally:
            if holder is not None:
                await asyncio.to_thread(_release, holder)


def _start_inhibitor() -> "subprocess.Popen[bytes] | None":
    for command in inhibitors():
        with suppress(OSError):
            holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            try:
                holder.wait(REFUSAL_SECONDS)
            except subprocess.TimeoutExpired:
                return holder
            _release(holder)
        log.info("`%s` does not keep this machine awake; if it falls asleep, change its power settings", " ".join(command[:2]))
    return None


def _release(holder: "subprocess.Popen[bytes]") -> None:
    with holder, suppress(subprocess.TimeoutExpired):
        try:
            holder.communicate(timeout=REFUSAL_SECONDS)
        finally:
            holder.kill()
