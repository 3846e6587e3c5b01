"""Says when the `dsd up` that runs is of another release than this command, as after `pip install` or in a second venv."""

import re
from contextlib import suppress

import click

from dsd_core.release import RELEASE
from dsd_launcher.home import Home
from dsd_launcher.output import printable

LOG_LINE = "this machine runs DSD "
RESTART = "restart it with `dsd down` and `dsd up`"


def other_release(home: Home) -> str | None:
    """Return a line that names both releases, or None unless a launcher of another release runs."""
    if not (home.setup_file.exists() and home.is_running()):  # Without a setup, the lock may be a plain node's.
        return None
    state = home.read_state()
    if state.listen is None:  # It has only just started.
        return None
    running = state.release or _logged_release(home)
    if running == RELEASE:
        return None
    which = f"DSD {printable(running)}" if running else "an earlier release"
    return f"the `dsd up` that runs here is {which}, but this command is DSD {RELEASE}; {RESTART}"


def warn_of_other_release(home: Home) -> None:
    if line := other_release(home):
        click.echo(f"warning: {line}", err=True)


def _logged_release(home: Home) -> str:
    """Return the release of a launcher up to 0.8.0, which names it only in its log, or "" if that no longer has it."""
    for file in (home.log_file, home.log_file.with_name(f"{home.log_file.name}.1")):
        with suppress(OSError):
            if found := re.findall(rf"^\S+ \S+ dsd: {LOG_LINE}(\S+)$", file.read_text("utf-8", "replace"), re.MULTILINE):
                return str(found[-1])
    return ""
