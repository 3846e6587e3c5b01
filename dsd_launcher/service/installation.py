"""`dsd service install` and `dsd service uninstall`."""

import sys
from contextlib import suppress
from pathlib import Path

from dsd_core.errors import UsageError
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_launcher import owner
from dsd_launcher.home import Home
from dsd_launcher.instance import Instance
from dsd_launcher.instance_choice import choose_instance, known_instances
from dsd_launcher.output import show
from dsd_launcher.saved_setup import updated
from dsd_launcher.service.environment import save_environment
from dsd_launcher.service.launchd import Launchd
from dsd_launcher.service.manager import Manager, ServiceFailed
from dsd_launcher.service.systemd import Systemd
from dsd_launcher.service.task_scheduler import TaskScheduler
from dsd_node.commands.saved_options import read_options


def manager_of(instance: Instance, platform: str = sys.platform) -> Manager:
    if platform == "win32":
        return TaskScheduler(instance.directory)
    return Launchd() if platform == "darwin" else Systemd()


def install(instance: Instance, platform: str = sys.platform) -> None:
    """Install and start the service. Raises UsageError without a setup, and ServiceFailed, which leaves nothing behind."""
    arguments = _arguments(instance)
    _require_no_other_service(instance, platform)
    manager, was_running = manager_of(instance, platform), instance.is_running()
    was_installed = manager.file.exists()
    # -P keeps the service's working directory out of the module path.
    command = [sys.executable, "-P", "-m", "dsd_launcher", *arguments, "--data-dir", str(instance.directory)]
    if removed := ", ".join(f"${name}" for name in save_environment(instance.directory)):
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
                _remove_files(instance, manager)
        if isinstance(error, OSError):
            raise ServiceFailed(f"cannot write {manager.file}: {error.strerror}", "make its directory writable") from None
        raise
    show(f"installed {manager.description}: {manager.file}")
    if was_running:
        show(f"{instance.name} is running already, and from now on it also starts at login")
    else:
        show(f"{instance.name} starts now and at every login; `dsd status` shows it")
    if isinstance(manager, Systemd):
        show("to run it from boot, without a login: loginctl enable-linger")
    elif isinstance(manager, Launchd):
        show("if macOS asks whether Python may use the local network, allow it; `dsd status` says if it is denied")
        if manager.is_headless:
            show("this Mac has no desktop login, so after a restart you may have to run `dsd service install` again")
    else:
        show("if Windows asks whether Python may use private networks, allow it; `dsd doctor` checks the firewall")


def _arguments(instance: Instance) -> list[str]:
    """Return the arguments of `dsd` that start the instance. Raises UsageError if its saved options would fail that."""
    if isinstance(instance, Home):
        updated(instance.require_setup(), None, (), {}, new=False)
        return ["up", "--service"]
    read_options(instance.directory)
    if LastSwarm(instance.directory).read() is None:
        raise UsageError("this node is in no swarm yet", "run `dsd-node start --join HOST` once before")
    return ["service", "node"]


def _require_no_other_service(instance: Instance, platform: str) -> None:
    """A user has one service. Replacing it would end the autostart of another node without a word."""
    for other in () if instance.environment_file.exists() else known_instances():
        if other.environment_file.exists() and manager_of(other, platform).file.exists():
            raise UsageError(f"the service starts {other.name} in {other.directory}", "run `dsd service uninstall` first")


def installed_instance(data_dir: Path | None) -> Instance:
    """Return the instance that `dsd service uninstall` means. One that the service does not start must keep running."""
    if data_dir:
        return choose_instance(data_dir)
    return next((each for each in known_instances() if each.environment_file.exists()), Home())


def uninstall(instance: Instance, platform: str = sys.platform) -> None:
    """Drain the node, and remove the service. Raises ServiceFailed."""
    manager = manager_of(instance, platform)
    if not manager.file.exists():
        show("no service is installed")
        return
    _require_no_other_service(instance, platform)
    if instance.environment_file.exists():
        owner.down(instance)  # The Task Scheduler can only kill.
    manager.unregister()
    _remove_files(instance, manager)
    show(f"removed {manager.description}: {manager.file}")


def _remove_files(instance: Instance, manager: Manager) -> None:
    instance.environment_file.unlink(missing_ok=True)
    manager.file.unlink(missing_ok=True)
