"""Lets a request that grows after it has arrived, as by the text of a PDF, count that towards the gateway's backlog."""

from collections.abc import Callable
from contextvars import ContextVar


def _unbounded(nbytes: int) -> None:
    """Take any size, for a request that did not come over HTTP."""


add_request_bytes = ContextVar[Callable[[int], None]]("add_request_bytes", default=_unbounded)
"""The function that adds bytes to the running request. It raises OutOfCapacity if the backlog is full."""
