"""Keeps the interpreter's own pauses, garbage collections and waits for the GIL, out of a server's streams."""

import gc
import sys

SWITCH_SECONDS = 0.0002
"""How long a thread waits for the GIL before it interrupts another. A round takes the GIL some twenty times, so with Python's
5 ms it stands still while a thread renders another request's prompt, or plans for another model."""


def shorten_gil_waits() -> None:
    """Let the event loop interrupt other threads quickly."""
    sys.setswitchinterval(SWITCH_SECONDS)


def prepare_to_serve() -> None:
    """Exempt what has been loaded so far from garbage collections, and shorten the waits for the GIL.

    Calling it again for another model frees the earlier one. It takes as long as a full collection, about 0.1 s.
    """
    gc.unfreeze()
    gc.collect()
    gc.freeze()
    shorten_gil_waits()
