"""Counts work in a way that does not depend on the host's speed."""

import sys


def python_lines(work):
    """Return the number of lines of Python that `work` runs on this thread."""
    lines, previous = 0, sys.gettrace()

    def trace(frame, event, argument):
        nonlocal lines
        lines += event == "line"
        return trace

    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(previous)
    return lines
