"""The steps of `dsd upgrade`, and what it tells the user."""

import importlib
import os
import signal
import subprocess
import sys
from importlib.metadata import Distribution, distribution

import psutil

from dsd_core.errors import UsageError
from dsd_launcher.home import Home
from dsd_launcher.output import show
from dsd_launcher.service.installation import manager_of
from dsd_launcher.upgrade.environment import copied_environment
from dsd_launcher.upgrade.source import InstallSource
from dsd_launcher.upgrade.steps import UpgradeFailed

PROGRAM_MODULES = ("dsd_launcher.up", "dsd_launcher.gateway", "dsd_node.commands.start", "dsd_client.cli.commands.serve")
"""The main modules of the three processes of `dsd up`."""


def upgrade(home: Home, named: str | None, *, yes: bool) -> None:
    """Upgrade this installation from its own source, or the `named` one. Raises UsageError or UpgradeFailed."""
    start = "`dsd service install`" if manager_of(home).file.exists() else "`dsd up`"
    if sys.platform == "win32":
        raise UsageError(
            "Windows cannot replace a running program", f"run `dsd down`, the latest install.ps1, and then {start}"
        )
    installed = distribution("dsd")
    source = InstallSource.of(installed) if named is None else InstallSource.parse(named)
    _require_stopped(home, start)
    old_version, old_files = installed.version, _file_hashes(installed)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Like Ctrl-C, it ends the running step and deletes the copy.
    os.environ["UV_NO_WRAP"] = "1"
    try:
        with copied_environment() as copy:
            show(f"upgrading DSD {old_version} from {source} ...")
            new = copy.install(source.fetch(copy.source_dir))
            source.record(new, copy.source_dir)
            new_version, is_same = new.version, _file_hashes(new) == old_files
            copy.require_start()
            os.sync()  # After a power cut, the new version's files must not be empty.
            _require_stopped(home, start)
            copy.replace_original()
    except OSError as error:
        raise UpgradeFailed("prepare the new version", str(error)[:300]) from None
    if is_same:
        show(f"{source} has nothing newer; {start} starts DSD {new_version}, and `dsd upgrade SOURCE` takes another source")
        return
    setup = [sys.executable, "-I", "-m", "dsd_node", "setup", *(["--yes"] if yes else [])]
    if subprocess.run(setup).returncode:
        show("the build of llama.cpp was not updated; to try again, run `dsd setup`")
    show(f"upgraded to DSD {new_version}; {start} starts it")


def self_test() -> None:
    """Raise an error unless this version's programs load. Earlier versions call it as `dsd upgrade --self-test`."""
    for module in PROGRAM_MODULES:
        importlib.import_module(module)


def _require_stopped(home: Home, start: str) -> None:
    """Raise UsageError while a program uses this environment: it imports modules later on, and would mix two versions."""
    if home.is_running():
        raise UsageError("DSD is running", f"run `dsd down`, `dsd upgrade`, and then {start}")
    own = {os.getpid(), *(parent.pid for parent in psutil.Process().parents())}
    for process in psutil.process_iter(["cmdline"]):
        if process.pid not in own and (process.info["cmdline"] or [""])[0].startswith(sys.prefix + os.sep):
            raise UsageError(f"process {process.pid} is using this installation", "stop it, and run `dsd upgrade` again")


def _file_hashes(installed: Distribution) -> dict[str, str]:
    """Return the hashes of DSD's code and metadata. The version alone stays the same from one release until the next."""
    files = (file for file in installed.files or () if file.parts[0].startswith("dsd_") or file.name == "METADATA")
    return {str(file): file.hash.value for file in files if file.hash}
