"""Says when the `dsd up` that runs is of another release than this command, as after `pip install` or in a second venv."""


import click

from dsd_core.release import RELEASE
from dsd_launcher.home import Home
from dsd_launcher.output import printable

RESTART = "restart it with `dsd down` and `dsd up`"


def other_release(home: Home) -> str | None:
    """Return a line that names both releases, or None unless a launcher of another release runs."""
    if not (home.setup_file.exists() and home.is_running()):  # Without a setup, the lock may be a plain node's.
        return None
    state = home.read_state()
    if state.listen is None:  # It has only just started.
        return None
    if state.release == RELEASE:
        return None
    which = f"DSD {printable(state.release)}" if state.release else "an earlier release"
    return f"the `dsd up` that runs here is {which}, but this command is DSD {RELEASE}; {RESTART}"


def warn_of_other_release(home: Home) -> None:
    if line := other_release(home):
        click.echo(f"warning: {line}", err=True)
