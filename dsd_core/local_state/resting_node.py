"""Finds this machine's node while it pauses on battery, and wakes it through a file that only its owner can write."""

import math
import os
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from dsd_core.errors import UsageError
from dsd_core.local_state.home_files import HomeFiles, Phase
from dsd_core.local_state.node_files import STATE_FILE, NodeState, node_directories
from dsd_core.network import private_file
from dsd_core.network.private_json import read_json
from dsd_core.waiting import Reason

WAKE_FILE = "wake"
"""An empty file whose time is that of the owner's last request that needed the node, while it was paused on battery."""
WAKE_SECONDS = 300.0
"""How long a woken node may take to load its layers, which are on its disk."""
DIRECTORY_VARIABLE = "_DSD_OWN_NODE"
"""The variable by which `dsd` tells its clients the directory of its node, which need not be a default one."""


@dataclass(frozen=True, slots=True)
class OwnNode:
    """The node of the `dsd up` or the `dsd-node start` that has this data directory."""

    directory: Path

    def is_resting(self) -> bool:
        """Return whether the node has paused on battery, or has been woken from that and does not serve yet."""
        phase, pause = self._published()
        is_waking = phase in (Phase.STARTING, Phase.LOADING) and self.seconds_since_wake() < WAKE_SECONDS
        return (pause == Reason.BATTERY or is_waking) and HomeFiles(self.directory).is_running()

    def wake(self) -> bool:
        """Let the node serve if it has paused on battery, and return whether it had. Raises StorageFull or UsageError."""
        _, pause = self._published()
        if pause == Reason.BATTERY:
            private_file.replace(self.directory / WAKE_FILE, b"")
        return pause == Reason.BATTERY

    def seconds_since_wake(self) -> float:
        with suppress(OSError):
            return abs(time.time() - (self.directory / WAKE_FILE).stat().st_mtime)
        return math.inf

    def _published(self) -> tuple[str, str]:
        """Return the node's last published phase, and the reason of its pause."""
        state = read_json(self.directory / STATE_FILE, NodeState) or HomeFiles(self.directory).read_state()
        return state.phase, state.pause


def resting_node() -> OwnNode | None:
    """Return a node of this machine that `is_resting`. This reads a few small files."""
    named = os.environ.get(DIRECTORY_VARIABLE)
    with suppress(UsageError, OSError):  # `dsd` itself reports damaged files.
        directories = [Path(named)] if named else [HomeFiles().directory, *node_directories()]
        return next((node for node in map(OwnNode, directories) if node.is_resting()), None)
    return None
