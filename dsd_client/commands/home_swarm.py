"""Finds the swarm of a `dsd up` that runs on this machine, from the files that docs/HOME.md lists."""

import json
from typing import Any

import psutil

from dsd_core import data_dirs
from dsd_core.address import Address
from dsd_core.errors import UsageError
from dsd_core.network import private_file

MAX_FILE_BYTES = 1 << 16


def home_swarm_options() -> dict[str, Any]:
    """Return the `join`, `data_dir` and `model` that `dsd status` would use, or nothing unless `dsd up` is running."""
    home = data_dirs.default("home")
    try:
        setup = json.loads(private_file.read(home / "setup.json", MAX_FILE_BYTES) or "{}")
        state = json.loads(private_file.read(home / "state.json", MAX_FILE_BYTES) or "{}")
    except (ValueError, RecursionError, UsageError):  # `dsd` itself reports damaged files.
        return {}
    match setup, state:
        case {"join": [*join]}, {"pids": dict(pids)} if any(isinstance(n, int) and psutil.pid_exists(n) for n in pids.values()):
            if listen := state.get("listen"):  # This machine's node is found without multicast, which a VPN may block.
                node = Address.parse(str(listen))
                join.insert(0, Address("127.0.0.1", node.port) if node.is_unspecified else node)
            return {"join": tuple(map(str, join)), "data_dir": home / "client", "model": setup.get("model")}
        case _:
            return {}
