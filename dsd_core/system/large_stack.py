"""Runs native code that recurses with the size of its input. A stack overflow there would kill the process."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

Result = TypeVar("Result")

_stack_size_lock = threading.Lock()
"""The stack size of new threads is a setting of the whole process."""


def on_large_stack(compute: Callable[[], Result], stack_bytes: int) -> Result:
    """Call `compute` on a new thread with a stack of this size, and wait for it. Only the part that is used takes memory."""
    with ThreadPoolExecutor(1) as thread, _stack_size_lock:
        before = threading.stack_size(stack_bytes)
        try:
            result = thread.submit(compute)
        finally:
            threading.stack_size(before)
    return result.result()
