"""Fork safety for clients. If a process forks with open gRPC connections, gRPC hangs in the child.

Clients therefore disconnect before a fork if they can, and reconnect on their next request. A client works only in the process
that opened it.
"""

import gc
import os
from collections.abc import Callable
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from dsd_core.errors import UsageError


@dataclass(frozen=True, slots=True)
class Pause:
    """The callbacks that disconnect a client before a fork and resume it afterwards."""

    begin: Callable[[], None]
    end: Callable[[], None]


_open: "WeakKeyDictionary[object, Pause | None]" = WeakKeyDictionary()
"""The open clients and their fork callbacks. None marks a client that cannot pause, because the fork blocks its loop."""
_CHANNELS = "grpc.aio._channel"
"""The module that defines gRPC's channel class."""
_is_connected = False
"""True if gRPC channels remained at this process's last fork, because a request was running."""
_was_connected = False
"""True if this process was forked from a parent with open gRPC connections."""


def opened(client: object, pause: Pause | None = None) -> None:
    """Register an open client. Raise UsageError if this process was forked with open connections."""
    if _was_connected:
        raise UsageError("this process was forked while a request was running", "fork before or after that, or use spawn")
    _open[client] = pause


def closed(client: object) -> None:
    _open.pop(client, None)


def require_own(owner: int) -> None:
    """Raise UsageError unless `owner`, the id of the process that opened a client, is the current process."""
    if owner != os.getpid():
        raise UsageError("this client belongs to the process that opened it", "open another one after the fork")


def _before() -> None:
    for pause in list(_open.values()):
        if pause is not None:
            pause.begin()
    global _is_connected
    if _open:
        gc.collect()  # gRPC shuts down only when its last channel is collected.
        _is_connected = any(type(each).__module__ == _CHANNELS for each in gc.get_objects())


def _after_in_parent() -> None:
    for pause in list(_open.values()):
        if pause is not None:
            pause.end()


def _after_in_child() -> None:
    global _was_connected
    _was_connected = _was_connected or _is_connected or None in _open.values()
    _open.clear()


if hasattr(os, "register_at_fork"):  # Windows does not fork
    os.register_at_fork(before=_before, after_in_parent=_after_in_parent, after_in_child=_after_in_child)
