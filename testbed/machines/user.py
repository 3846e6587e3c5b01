"""A user who has just cloned DSD: the environment, the install, and the disk space that it takes."""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from rich.table import Table

CHECKOUT = Path(__file__).parents[2]
LARGEST = 6
"""The number of packages to list."""


def user_environment(home: Path) -> dict[str, str]:
    """Return this process's environment for a user with the directory `home`, without the checkout on Python's path."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "XDG_", "VIRTUAL_ENV"))}
    path = f"{home}/.local/bin:{kept['PATH']}"
    setup = {"DSD_BACKEND": "cpu", "DSD_RELEASES": "http://127.0.0.1"}  # Setup refuses this address, and downloads nothing.
    return kept | setup | {"HOME": str(home), "PATH": path, "UV_PYTHON": sys.executable}


def measure(home: Path, uv: Path) -> Table:
    root = install(home)
    rows = {"installed": disk_bytes(root)}
    packages = {f"  {path.name}": disk_bytes(path) for path in root.glob("env/lib/*/site-packages/*")}
    rows |= dict(sorted(packages.items(), key=lambda row: -row[1])[:LARGEST])
    _run([home / ".local/bin/dsd-client", "demo", "--no-chat", "--delay", "0"], home)
    rows["after the demo, with its bytecode"] = disk_bytes(root)
    rows["besides, if missing: uv"] = disk_bytes(uv.resolve())
    table = Table("", "MB", title="Disk space of the light install")
    for name, nbytes in rows.items():
        table.add_row(name, f"{nbytes / 1e6:.0f}")
    return table


def install(home: Path) -> Path:
    """Run the installer for a user whose home directory is `home`, and return the directory that it installed into."""
    _run(["sh", CHECKOUT / "install.sh"], home)
    return home / ".local/lib/dsd"


def disk_bytes(path: Path) -> int:
    """Return the bytes allocated to a file or a tree, as du counts them."""
    return sum(each.lstat().st_blocks for each in (path, *path.rglob("*"))) * 512


def _run(command: Sequence[str | Path], home: Path) -> None:
    subprocess.run(command, env=user_environment(home), cwd=home, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, check=True)
