"""The record of the build of llama.cpp, for a GPU or the CPU, that `dsd-node setup` has installed and tested.

Each build has a directory of its own, which never changes. Replacing `installed.json` switches to another build atomically,
and a process keeps the build that it started with.
"""

import atexit
import json
import os
import sys
from contextlib import suppress
from dataclasses import asdict, dataclass, fields
from functools import cache
from pathlib import Path

from dsd_core.system import atomic_file, data_dirs
from dsd_engine.llama_cpp.native.release_lock import LOCK
from dsd_engine.weights.retention.deletion import Kind, delete_folder
from dsd_engine.weights.retention.lease import Lease

SETUP = "dsd setup"
RELEASE_TAGS = (LOCK.tag, "b11550", "b11552", "b11554")
"""The llama.cpp releases whose archives `setup` installs, the preferred one first.

The first is the lock file's. The others follow the pinned wheel closely: llama.cpp publishes a tag's archives only if all of
its builds succeed, and the wheel's own tag has none.
"""
LIBRARY_NAME = {"win32": "llama.dll", "darwin": "libllama.dylib"}.get(sys.platform, "libllama.so")
RECORD_NAME, LOCK_NAME = "installed.json", "in-use.lock"
RECORD_VERSION = 1
"""The format of `installed.json`. A record without a version has the first."""


@dataclass(frozen=True, slots=True)
class Record:
    """The content of `installed.json`. The last three fields are empty if no build is installed."""

    choice: str = "auto"
    """The last `--backend` of `dsd-node setup`, which later runs keep."""
    tag: str = ""
    """The llama.cpp release, such as b11550."""
    backend: str = ""
    directory: str = ""
    """The name of the build's directory under `root()`."""

    @property
    def library(self) -> Path | None:
        return root() / self.directory / LIBRARY_NAME if self.directory else None

    @property
    def gpu_library(self) -> Path | None:
        return None if self.backend == "cpu" else self.library


def root() -> Path:
    return data_dirs.default("llama.cpp")


def read_record() -> Record:
    """Return the record. A missing or damaged one means that no build is installed, so that the wheel takes over."""
    try:
        stored = json.loads((root() / RECORD_NAME).read_bytes())
        if stored.get("version", 1) != RECORD_VERSION:
            return Record()
        return Record(*(str(stored[field.name]) for field in fields(Record)))
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        return Record()


def write_record(record: Record) -> None:
    """Replace the record atomically. Raises OSError."""
    atomic_file.replace(root() / RECORD_NAME, json.dumps({"version": RECORD_VERSION, **asdict(record)}).encode())


@cache
def leased_library() -> Path | None:
    """Return the installed build's library, and keep `remove_unused` from deleting it until this process exits.

    The result is cached because a worker that restarts must find the same devices.
    """
    library = read_record().library
    if library is None or not os.path.isfile(library):
        return None
    with suppress(OSError):  # a read-only directory
        atexit.register(Lease.take(library.with_name(LOCK_NAME), alone=False).close)
    return library


def remove_unused() -> int:
    """Delete every build but the recorded one, and return how many stay because a process still uses them."""
    current = read_record().directory
    return sum(not _remove(path) for path in list(root().iterdir()) if _is_build(path) and path.name != current)


def _is_build(path: Path) -> bool:
    return Kind.LLAMA_BUILD.owns(path) and path.is_dir() and not path.is_symlink()


def _remove(directory: Path) -> bool:
    try:
        if (lease := Lease.try_take(directory / LOCK_NAME)) is None:
            return False
        lease.close()
        # Renaming first deletes all or nothing: Windows refuses it while any file in the directory is open.
        renamed = directory.rename(directory.with_name(f"{directory.name}.old"))
        delete_folder(renamed, Kind.LLAMA_BUILD, "this build of llama.cpp has been replaced")
    except OSError:
        return False
    return True
