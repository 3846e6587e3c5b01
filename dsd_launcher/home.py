"""The launcher's data directory, through which `dsd up` and the other commands talk to each other.

docs/FORMATS.md lists the files.
"""

import hashlib
import time
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from dsd_core.errors import StorageFull, UsageError
from dsd_core.local_state.home_files import SETUP_VERSION, HomeFiles, LauncherState, Setup
from dsd_core.network import private_file
from dsd_core.network.access.founder import RESTORED_FILE, create_swarm
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.joining.last_swarm import SWARMS_FOLDER, LastSwarm, swarm_file_stem
from dsd_core.network.private_json import write_json
from dsd_launcher.instance import Instance, Wish

__all__ = ["START_POLL_SECONDS", "Home", "Wish"]

START_SECONDS, START_POLL_SECONDS = 60.0, 0.2
"""How long a command waits for a new founder, which checks its model for up to 20 s before it starts its node."""
LAUNCH_SECONDS = 3.0
"""How much later a `dsd up &` may take its lock than the script's next command looks for it."""


class Home(HomeFiles, Instance):
    """The files of one machine's launcher, for reading and writing."""

    name = start_command = "`dsd up`"

    def __init__(self, directory: Path | None = None) -> None:
        super().__init__(directory)
        self.previous_setup_file = self.directory / "previous-setup.json"
        self.pairing_file = self.directory / "pairing.json"
        self.backup_advised_file = self.directory / "backup-advised"

    @property
    def is_restored(self) -> bool:
        return (self.node_dir / RESTORED_FILE).exists()

    def create_swarm(self) -> JoinCode:
        """Return the code of a new swarm, whose founder is this machine's node. Raises StorageFull or UsageError."""
        if not self.directory.exists():
            self.publish(LauncherState())  # creates the directory, for its owner only
        return create_swarm(Identity.load_or_create(self.node_dir).peer_id, self.node_dir)[0]

    def wait_for_launch(self) -> None:
        """Wait briefly for a `dsd up` that may have been started at the same moment, if this machine has no swarm."""
        deadline = time.monotonic() + LAUNCH_SECONDS
        while not (self.setup_file.exists() or self.is_running()) and time.monotonic() < deadline:
            time.sleep(START_POLL_SECONDS)

    def wait_for_founding(self) -> None:
        """Wait while a running `dsd up` has yet to save the swarm that invitations and backups name. Raises UsageError."""
        deadline = time.monotonic() + START_SECONDS
        while self._is_founding() and self.is_running():
            if time.monotonic() > deadline:
                raise UsageError("`dsd up` is still starting this machine's node", "try again once `dsd status` lists it")
            time.sleep(START_POLL_SECONDS)

    def _is_founding(self) -> bool:
        if (setup := self.read_setup()) is None:
            return self.state_file.exists()  # Otherwise the directory, and its lock, may be those of a plain node.
        return setup.is_founder and LastSwarm(self.node_dir).seeds(()).secret != setup.seeds.secret

    def save_setup(self, setup: Setup, file: Path | None = None) -> None:
        write_json(file or self.setup_file, {"version": SETUP_VERSION, **asdict(setup)})

    def swarm_file(self, setup: Setup) -> Path:
        """Return the file that keeps the code of a setup's swarm for good."""
        return self.directory / SWARMS_FOLDER / f"{swarm_file_stem(setup.seeds)}.json"

    def replace_setup(self, setup: Setup, previous: Setup | None) -> None:
        """Save `setup` in place of `previous`, and lose no swarm's code. Raises StorageFull or UsageError."""
        if previous and previous.join != setup.join:
            self.save_setup(previous, self.swarm_file(previous))
        if previous and not previous.is_same_swarm(setup):
            self._keep_previous_setup_file()
            self.save_setup(previous, self.previous_setup_file)
        if setup != previous:
            self.save_setup(setup)
        if not self.swarm_file(setup).exists():  # To go back to another swarm, the user overwrites setup.json.
            with suppress(StorageFull):  # A full disk is no reason not to serve.
                self.save_setup(setup, self.swarm_file(setup))

    def _keep_previous_setup_file(self) -> None:
        """Keep the previous setup file, which up to 0.12.0 was the only copy of its code.

        It is not parsed, since a damaged one may still show the code.
        """
        folder = self.directory / SWARMS_FOLDER
        try:
            content = self.previous_setup_file.read_bytes()
            is_kept = any(path.read_bytes() == content for path in folder.glob("*.json"))
        except FileNotFoundError:
            return
        except OSError as error:
            raise UsageError(f"cannot read {error.filename}: {error.strerror}", "move it away") from None
        if not is_kept:
            private_file.create(folder / f"{hashlib.sha256(content).hexdigest()[:12]}.json", content)

    def publish(self, state: LauncherState) -> None:
        write_json(self.state_file, asdict(state))
