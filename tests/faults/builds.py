"""The builds that take minutes. All checkouts and runs of a user share them, in `dsd-tests` of the user's cache."""

import hashlib
import os
import shutil
from collections.abc import Callable
from pathlib import Path

from filelock import FileLock

BUILDS_VARIABLE = "DSD_TEST_BUILDS"
"""Names the folder to the processes that have the tests' own home."""
_USERS_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
BUILDS = Path(os.environ.get(BUILDS_VARIABLE) or _USERS_CACHE / "dsd-tests")


def built_once(name: str, recipe: object, build: Callable[[Path], None]) -> Path:
    """Return a directory that `build` has filled, now or earlier. `recipe` is all that the result depends on."""
    directory = BUILDS / f"{name}-{hashlib.sha256(repr(recipe).encode()).hexdigest()[:12]}"
    finished = directory.with_name(f"{directory.name}.finished")
    BUILDS.mkdir(parents=True, exist_ok=True)
    with FileLock(directory.with_name(f"{directory.name}.lock")):
        if not (finished.exists() and directory.exists()):
            finished.unlink(missing_ok=True)
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()
            build(directory)
            finished.touch()
    return directory
