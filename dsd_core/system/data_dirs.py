"""Default locations of the data directory, which stores a peer's private key and known peers."""

import os
import sys
from pathlib import Path

SERVICE_ENVIRONMENT_FILE = "service-environment.json"
"""The variables of `dsd service install`, in the directory of the `dsd up` or the node that the service starts."""


def of_node(port: int) -> Path | None:
    """Return the default data directory of the node on `port`, or None for port 0 (any free port).

    Each port has its own directory, because nodes on one machine need separate identities.
    """
    return default(f"node-{port}") if port else None


def of_all_nodes() -> list[Path]:
    """Return the default data directories of the nodes that have run, on any port."""
    pattern = default("node-*")
    return list(pattern.parent.glob(pattern.name))


def default(name: str) -> Path:
    """Return the path `dsd/<name>` under the platform's per-user data directory."""
    if sys.platform == "win32":
        home = Path(os.environ.get("LOCALAPPDATA") or Path.home() / "AppData" / "Local")
    else:
        home = Path(os.environ.get("XDG_DATA_HOME") or Path.home() / ".local" / "share")
    return home / "dsd" / name
