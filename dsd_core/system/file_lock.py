"""Advisory file locks on every platform. Closing the file releases its lock, and so does the end of the process."""

import sys

if sys.platform == "win32":
    from dsd_core.system.windows import kernel
else:
    import fcntl


def lock_file(descriptor: int, *, exclusive: bool = True, wait: bool = False) -> None:
    """Lock an open file. Raises BlockingIOError on a conflict unless `wait` is set, and OSError if the disk has no locks."""
    if sys.platform == "win32":
        kernel.lock_file(descriptor, exclusive=exclusive, wait=wait)
    else:
        fcntl.flock(descriptor, (fcntl.LOCK_EX if exclusive else fcntl.LOCK_SH) | (0 if wait else fcntl.LOCK_NB))


def try_lock(descriptor: int, *, exclusive: bool = True) -> bool:
    """Lock an open file, or return False on a conflict. On a disk without locks, return True: the caller goes on unlocked."""
    try:
        lock_file(descriptor, exclusive=exclusive)
    except OSError as error:
        return not isinstance(error, (BlockingIOError, PermissionError))
    return True
