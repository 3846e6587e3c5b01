"""The process's limit of open files, which is 1,024 on most Linux systems and 256 on macOS until it is raised."""

import sys
from contextlib import suppress

MACOS_OPEN_MAX = 10_240
"""The most that every macOS grants, although it states no hard limit."""


def allow_open_files(wanted: int) -> int:
    """Raise the limit towards `wanted`, and return how many of these files the process may open."""
    if sys.platform == "win32":
        return wanted
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return wanted
    most = wanted if hard == resource.RLIM_INFINITY else min(hard, wanted)
    for raised in (most, max(soft, min(most, MACOS_OPEN_MAX))):
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (raised, hard))
            return raised
    return soft
