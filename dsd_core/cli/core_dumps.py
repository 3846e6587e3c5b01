"""Keeps a crash from writing a process's memory to the disk, with its prompts and the keys of the prefix cache."""

import sys

NO_CORE_BYTES = 1
"""Less than any dump. With 0, Linux would still pipe one to a collector, such as Ubuntu's Apport."""


def disable_core_dumps() -> None:
    """Lower the soft limit of this process and its later children. `prlimit --core` raises it again for debugging."""
    if sys.platform == "win32":
        return
    import resource

    _, hard = resource.getrlimit(resource.RLIMIT_CORE)
    if hard != 0:
        resource.setrlimit(resource.RLIMIT_CORE, (NO_CORE_BYTES, hard))
