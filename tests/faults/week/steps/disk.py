"""Days pass, and the user's other files fill the disk."""

import os
import shutil
from contextlib import suppress

from tests.faults.week.checks.files import layers_in
from tests.faults.week.steps.step import step

DAY_SECONDS = 25 * 3600
LEFT_BYTES = 1 << 20
"""Less than a machine's layers take, as when 63 GB of them lie on a disk with 50 GB left."""


@step(weight=1.5, choices=lambda household: [()])
def day_passes(household, random):
    """Make DSD's files a day older. Weights keep their times, since a change of those means another file to DSD."""
    household.day += 1
    for pc in household.pcs:
        for path in (*(pc.cache / "dsd").rglob("*"), *(pc.home / "node" / "prefix-cache").glob("*")):
            with suppress(FileNotFoundError):
                if path.is_dir() or not layers_in(household, path):
                    status = path.stat()
                    os.utime(path, (status.st_atime - DAY_SECONDS, status.st_mtime - DAY_SECONDS))


def with_their_layers(household):
    """A machine that is away may have to fetch other layers when it returns, and then the others too."""
    is_complete = household.running == household.pcs
    return [(pc,) for pc in household.pcs if is_complete and not pc.is_disk_tight]


@step(weight=1.0, choices=with_their_layers)
def fill_disk(household, random, pc):
    with open(pc.disk / "videos", "wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(pc.disk).free - LEFT_BYTES)
    pc.is_disk_tight = True


@step(weight=6, choices=lambda household: [(pc,) for pc in household.running if pc.is_disk_tight])
def free_disk(household, random, pc):
    (pc.disk / "videos").unlink()
    pc.is_disk_tight = False
