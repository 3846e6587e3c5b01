"""`dsd pause`, `resume`, `down`, `logs` and `service` act on an instance: a `dsd up`, or a node that was started by hand.

Either holds the lock of its directory while it runs, publishes its state there, and takes the owner's wishes as marker files.
So only the owner can control it, that needs no port, and it works while the gateway is down.
"""

from abc import ABC, abstractmethod
from enum import StrEnum
from pathlib import Path

from dsd_core.cli import log_file
from dsd_core.local_state.home_files import LauncherState
from dsd_core.local_state.resting_node import OwnNode
from dsd_core.network import private_file
from dsd_core.system.data_dirs import SERVICE_ENVIRONMENT_FILE
from dsd_node import control
from dsd_node.pause_request import request_pause, requested_pause


class Wish(StrEnum):
    """A request to the launcher or a node, and the name of its marker file."""

    PAUSE = control.PAUSE_FILE
    AT_ONCE = control.AT_ONCE_FILE
    """Pause without waiting for the other machines to take over."""
    RESTART = "restart"
    """Start the launcher's node again, with the saved setup."""
    STOP = control.STOP_FILE


class Instance(ABC):
    directory: Path
    name: str
    """Messages call the instance by this name."""
    start_command: str
    """The command that starts it again, in backticks."""

    @abstractmethod
    def is_running(self) -> bool: ...

    @abstractmethod
    def read_state(self) -> LauncherState:
        """Return the last published state, which is stale unless `is_running`."""

    def require_obedient(self) -> None:  # noqa: B027 - every `dsd up` is
        """Raise UsageError if what runs here would ignore the owner's wishes."""

    @property
    def log_file(self) -> Path:
        return self.directory / log_file.FILE

    @property
    def environment_file(self) -> Path:
        """The file of the service's environment. It exists while the service starts this instance."""
        return self.directory / SERVICE_ENVIRONMENT_FILE

    def set_paused(self, is_paused: bool, seconds: float | None = None) -> None:
        """Pause for `seconds`, or without an end. Asking for the latter during a pause ends the wait for the other machines."""
        self.set_wish(Wish.AT_ONCE, is_paused and seconds is None and self.has_wish(Wish.PAUSE))
        if is_paused:
            request_pause(self.directory, seconds)
        else:
            self.set_wish(Wish.PAUSE, False)

    def wake(self) -> bool:
        """Let a node that has paused on battery serve for its owner, and return whether there is one."""
        return OwnNode(self.directory).wake()

    def has_wish(self, wish: Wish) -> bool:
        if wish is Wish.PAUSE:
            return requested_pause(self.directory) is not None
        return (self.directory / wish).exists()

    def set_wish(self, wish: Wish, is_set: bool) -> None:
        if is_set:
            private_file.create(self.directory / wish, b"")
        else:
            (self.directory / wish).unlink(missing_ok=True)
