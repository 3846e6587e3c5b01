"""Hands `dsd-node doctor` over to `dsd doctor` where `dsd up` runs, whose node has taken the port and the memory."""

import subprocess
import sys
from collections.abc import Mapping
from typing import Any

from dsd_core.address import Address
from dsd_core.home_files import HomeFiles, Phase


def examine_running_home(given: Mapping[str, Any], port: int) -> int | None:
    """Return the exit code of `dsd doctor`, or None if the `given` options describe another node than that of `dsd up`."""
    directory = given["data_dir"]
    homes = [HomeFiles(directory), HomeFiles(directory.parent)] if directory else [HomeFiles()]
    home = next((each for each in homes if each.setup_file.exists() and each.is_running()), None)
    if home is None:
        return None
    state = home.read_state()
    has_port = state.phase != Phase.USING and state.listen and Address.parse(state.listen).port == port
    if not has_port and (given["listen"] or given["model"] or given["join"]):
        return None
    print("`dsd up` runs here, so this is `dsd doctor`; to check a second node, give it a --listen port", file=sys.stderr)
    words = [sys.executable, "-m", "dsd_launcher", "doctor", f"--data-dir={home.directory}", *["--json"] * given["json"]]
    return subprocess.run(words, check=False).returncode
