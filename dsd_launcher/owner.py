"""The commands that act on a running `dsd up` or node: `dsd pause`, `dsd resume` and `dsd down`."""

import time
from collections.abc import Callable

import click

from dsd_core.errors import TimedOut, UsageError
from dsd_core.local_state.home_files import Phase
from dsd_core.waiting import Reason
from dsd_launcher.child import STOP_SECONDS
from dsd_launcher.instance import Instance, Wish
from dsd_launcher.output import printable, show
from dsd_launcher.progress import HANDING_OVER, PAUSE_STOPS_MODEL, STOP_CUTS_OFF
from dsd_launcher.supervisor import STOP_HAND_OVER_SECONDS
from dsd_node.control import PAUSE_HAND_OVER_SECONDS
from dsd_node.limits.pause_policy import OWNER_LINGER_SECONDS
from dsd_node.pause_request import requested_pause

WAIT_SECONDS = STOP_HAND_OVER_SECONDS + STOP_SECONDS + 10.0
POLL_SECONDS = 0.1
QUIET_SECONDS, PROGRESS_SECONDS = 3.0, 20.0
"""A hand-over is first shown after the one, and then at intervals of the other."""


def pause(instance: Instance, seconds: float | None = None) -> None:
    """Hand the layers over, drain the node, and return once its memory is free. Ctrl-C skips the hand-over.

    The pause ends `seconds` from now, or else with `resume`.
    """
    _require_running(instance)
    state = instance.read_state()
    if state.is_needed and state.phase == Phase.SERVING:
        click.echo(f"warning: {PAUSE_STOPS_MODEL}", err=True)
    instance.set_paused(True, seconds)

    def has_ended() -> bool:
        return instance.read_state().phase == Phase.PAUSED or not instance.has_wish(Wish.PAUSE)

    try:
        shown_at = time.monotonic() + QUIET_SECONDS - PROGRESS_SECONDS
        deadline = time.monotonic() + PAUSE_HAND_OVER_SECONDS
        while not has_ended() and instance.is_running() and time.monotonic() < deadline:
            detail = instance.read_state().detail
            if detail.startswith(HANDING_OVER) and time.monotonic() > shown_at + PROGRESS_SECONDS:
                shown_at = time.monotonic()
                click.echo(f"pausing: {printable(detail)}; Ctrl-C pauses at once", err=True)
            time.sleep(POLL_SECONDS)
    except KeyboardInterrupt:
        instance.set_wish(Wish.AT_ONCE, True)
    _wait(instance, has_ended)
    if not instance.is_running():
        show("stopped")
    elif seconds and (requested := requested_pause(instance.directory)):  # The state may still name an earlier end.
        show(f"paused: {requested.describe()}")
    else:
        show(printable(instance.read_state().describe()))


def resume(instance: Instance) -> None:
    """Let the node serve again. This does not wait for its layers, which may have to be downloaded."""
    _require_running(instance)
    instance.set_paused(False)

    def has_ended() -> bool:
        state = instance.read_state()
        return state.phase not in (Phase.PAUSED, Phase.DRAINING) or state.pause not in ("", Reason.PAUSED)

    _wait(instance, has_ended)
    state = instance.read_state()
    if not instance.is_running():
        show("stopped")
    elif instance.wake():
        show(f"resumed; on battery, it pauses again {OWNER_LINGER_SECONDS / 60:.0f} minutes after your last request")
    elif state.pause not in ("", Reason.PAUSED):
        show(f"not resumed: {printable(state.detail)}")
    else:
        show("resumed; `dsd status` shows when it serves")


def down(instance: Instance) -> bool:
    """Drain and stop the instance, and return whether it was running."""
    if not instance.is_running():
        return False
    instance.require_obedient()
    if instance.read_state().is_sole_relay:
        click.echo(f"warning: {STOP_CUTS_OFF}", err=True)
    instance.set_wish(Wish.STOP, True)
    _wait(instance, lambda: False)
    return True


def _require_running(instance: Instance) -> None:
    if not instance.is_running():
        raise UsageError("this machine serves nothing now", f"start it with {instance.start_command}")
    instance.require_obedient()
    if instance.read_state().phase == Phase.USING:
        raise UsageError("this machine only uses the swarm, so it has no node to pause", "`dsd down` stops its page")


def _wait(instance: Instance, is_done: Callable[[], bool]) -> None:
    """Wait until `is_done()`, or until the instance has exited. Raises TimedOut."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not is_done() and instance.is_running():
        if time.monotonic() > deadline:
            raise TimedOut(f"{instance.name} has not responded in {WAIT_SECONDS:.0f} s", "see `dsd logs`")
        time.sleep(POLL_SECONDS)
