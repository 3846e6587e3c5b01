"""A node that `dsd-node start` runs, as the commands of `dsd` see it."""

import time
from pathlib import Path

from dsd_core.address import DEFAULT_PORT
from dsd_core.errors import UsageError
from dsd_core.local_state.home_files import HomeFiles, LauncherState, Phase
from dsd_core.local_state.node_files import running_nodes
from dsd_core.system import data_dirs
from dsd_core.system.shell import command_line
from dsd_launcher.instance import Instance
from dsd_launcher.progress import HANDING_OVER

FIRST_STATE_SECONDS, POLL_SECONDS = 3.0, 0.1
"""How long a node may take from its lock to its first published state."""


class PlainNode(Instance):
    name = "the node"

    def __init__(self, directory: Path) -> None:
        self.directory = directory.absolute()
        is_default = self.directory == data_dirs.default(f"node-{DEFAULT_PORT}")
        flags = [] if is_default else ["--data-dir", str(self.directory)]
        self.start_command = f"`{command_line(['dsd-node', 'start', *flags])}`"

    def is_running(self) -> bool:
        return HomeFiles(self.directory).is_running()

    def require_obedient(self) -> None:
        deadline = time.monotonic() + FIRST_STATE_SECONDS
        while not (nodes := running_nodes(self.directory)) and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
        if self.is_running() and not (nodes and nodes[self.directory].phase):
            cause = f"what runs in {self.directory} is a relay, a node of an earlier release, or one that has yet to listen"
            raise UsageError(cause, "stop it with Ctrl-C or its service manager")

    def read_state(self) -> LauncherState:
        node = running_nodes(self.directory).get(self.directory)
        if node is None:
            return LauncherState()
        detail = node.activity.removeprefix("paused; ") if node.pause else ""
        if node.phase == Phase.DRAINING:
            detail = "" if node.is_needed else HANDING_OVER
        return LauncherState(node.phase, detail, is_needed=node.is_needed, is_sole_relay=node.is_sole_relay, pause=node.pause)
