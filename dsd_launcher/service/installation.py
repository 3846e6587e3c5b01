"""`dsd service install` and `dsd service uninstall`."""

import sys
from contextlib import suppress

from dsd_launcher import owner
from dsd_launcher.home import Home
from dsd_launcher.output import show
from dsd_launcher.saved_setup import updated
from dsd_launcher.service.environment import save_environment
from dsd_launcher.service.launchd import Launchd
from dsd_launcher.service.manager import Manager, ServiceFailed
from dsd_launcher.service.systemd import Systemd
from dsd_launcher.service.task_scheduler import TaskScheduler


def manager_of(home: Home, platform: str = sys.platform) -> Manager:
    if platform == "win32":
        return TaskScheduler(home.directory)
    return Launchd() if platform == "darwin" else Systemd()


def install(home: Home, platform: str = sys.platform) -> None:
    """Install and start the service. Raises UsageError without a setup, and ServiceFailed, which leaves nothing behind."""
    updated(home.require_setup(), None, (), {}, new=False)  # raises if `dsd up` alone would
    manager, was_running = manager_of(home, platform), home.is_running()
    was_installed = manager.file.exists()
    # -P keeps the service's working directory out of the module path.
    command = [sys.executable, "-P", "-m", "dsd_launcher", "up", "--service", "--data-dir", str(home.directory)]
    if removed := ", ".join(f"${name}" for name in save_environment(home)):
        show(f"note: the service no longer has {removed}, which this shell lacks; to keep one, set it and install again")
    try:
        manager.file.parent.mkdir(parents=True, exist_ok=True)
        manager.file.write_bytes(manager.definition(command))
        manager.register()
    except (OSError, ServiceFailed) as error:
        if not was_installed:
            with suppress(ServiceFailed):
                manager.unregister()
            with suppress(OSError):
                _remove_files(home, manager)
        if isinstance(error, OSError):
            raise ServiceFailed(f"cannot write {manager.file}: {error.strerror}", "make its directory writable") from None
        raise
    show(f"installed {manager.description}: {manager.file}")
    if was_running:
        show("`dsd up` is running already, and from now on it also starts at login")
    else:
        show("`dsd up` starts now and at every login; `dsd status` shows it")
    if isinstance(manager, Systemd):
        show("to run it from boot, without a login: loginctl enable-linger")
    elif isinstance(manager, Launchd):
        show("if macOS asks whether Python may use the local network, allow it; `dsd status` says if it is denied")
        if manager.is_headless:
            show("this Mac has no desktop login, so after a restart you may have to run `dsd service install` again")
    else:
        show("if Windows asks whether Python may use private networks, allow it; `dsd doctor` checks the firewall")


def uninstall(home: Home, platform: str = sys.platform) -> None:
    """Drain the node, and remove the service. Raises ServiceFailed."""
    manager = manager_of(home, platform)
    if not manager.file.exists():
        show("no service is installed")
        return
    owner.down(home)  # The Task Scheduler can only kill.
    manager.unregister()
    _remove_files(home, manager)
    show(f"removed {manager.description}: {manager.file}")


def _remove_files(home: Home, manager: Manager) -> None:
    home.environment_file.unlink(missing_ok=True)
    manager.file.unlink(missing_ok=True)
