"""The commands that act on a running launcher: `dsd pause`, `dsd resume` and `dsd down`."""

import time
from collections.abc import Callable

import click

from dsd_core.errors import TimedOut, UsageError
from dsd_core.home_files import Phase
from dsd_launcher.child import STOP_SECONDS
from dsd_launcher.home import Home, Wish
from dsd_launcher.output import printable, show
from dsd_launcher.progress import HANDING_OVER, PAUSE_STOPS_MODEL, STOP_CUTS_OFF
from dsd_launcher.supervisor import STOP_HAND_OVER_SECONDS
from dsd_node.control import PAUSE_HAND_OVER_SECONDS

WAIT_SECONDS = STOP_HAND_OVER_SECONDS + STOP_SECONDS + 10.0
POLL_SECONDS = 0.1
QUIET_SECONDS, PROGRESS_SECONDS = 3.0, 20.0
"""A hand-over is first shown after the one, and then at intervals of the other."""


def pause(home: Home) -> None:
    """Hand the layers over, drain the node, and return once its memory is free. Ctrl-C skips the hand-over."""
    _require_running(home)
    state = home.read_state()
    if state.is_needed and state.phase == Phase.SERVING:
        click.echo(f"warning: {PAUSE_STOPS_MODEL}", err=True)
    home.set_paused(True)

    def has_ended() -> bool:
        return home.read_state().phase == Phase.PAUSED or not home.has_wish(Wish.PAUSE)

    try:
        shown_at = time.monotonic() + QUIET_SECONDS - PROGRESS_SECONDS
        deadline = time.monotonic() + PAUSE_HAND_OVER_SECONDS
        while not has_ended() and home.is_running() and time.monotonic() < deadline:
            if (detail := home.read_state().detail).startswith(HANDING_OVER) and time.monotonic() > shown_at + PROGRESS_SECONDS:
                shown_at = time.monotonic()
                click.echo(f"pausing: {printable(detail)}; Ctrl-C pauses at once", err=True)
            time.sleep(POLL_SECONDS)
    except KeyboardInterrupt:
        home.set_wish(Wish.AT_ONCE, True)
    _wait(home, has_ended)
    show(printable(home.read_state().describe()) if home.is_running() else "stopped")


def resume(home: Home) -> None:
    """Let the node serve again. This does not wait for its layers, which may have to be downloaded."""
    _require_running(home)
    home.set_paused(False)
    _wait(home, lambda: home.read_state().phase not in (Phase.PAUSED, Phase.DRAINING))
    show("resumed; `dsd status` shows when it serves" if home.is_running() else "stopped")


def down(home: Home) -> bool:
    """Drain and stop the launcher, and return whether one was running."""
    if not home.is_running():
        return False
    if home.read_state().is_sole_relay:
        click.echo(f"warning: {STOP_CUTS_OFF}", err=True)
    home.set_wish(Wish.STOP, True)
    _wait(home, lambda: False)
    return True


def _require_running(home: Home) -> None:
    if not home.is_running():
        raise UsageError("this machine serves nothing now", "start it with `dsd up`")
    if home.read_state().phase == Phase.USING:
        raise UsageError("this machine only uses the swarm, so it has no node to pause", "`dsd down` stops its page")


def _wait(home: Home, is_done: Callable[[], bool]) -> None:
    """Wait until `is_done()`, or until the launcher has exited. Raises TimedOut."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not is_done() and home.is_running():
        if time.monotonic() > deadline:
            raise TimedOut(f"`dsd up` has not responded in {WAIT_SECONDS:.0f} s", "see `dsd logs`")
        time.sleep(POLL_SECONDS)
