"""A second `dsd up` with other settings: the running node drains and reloads with them, or refuses and keeps serving."""

import os
import time
from collections.abc import Mapping
from dataclasses import replace

from dsd_core.errors import DsdError, ProcessFailed, UsageError
from dsd_core.local_state.fetched_drafter import needs_fetching
from dsd_core.local_state.home_files import Phase, Setup
from dsd_launcher.home import Home, Wish
from dsd_launcher.output import printable, show
from dsd_launcher.preflight import require_drafter, require_memory
from dsd_launcher.programs import drafter_of
from dsd_launcher.running_release import RESTART, other_release
from dsd_launcher.saved_setup import node_config_of
from dsd_launcher.second_model import LABEL, PRICE_LABEL
from dsd_launcher.switching import POLL_SECONDS, StepLines, apply_auto_switch
from dsd_launcher.up_options import LIVE_FLAGS
from dsd_node import control

PUBLISH_SECONDS = 0.5
"""The launcher has published the node's new layers by then."""
PROGRESS_SECONDS = 10.0
LIVE_VARIABLES = (
    "DSD_MEMORY", "DSD_CONTEXT_LENGTH", "DSD_IDLE_UNLOAD", "DSD_DRAFTER", "DSD_SPECULATION", "DSD_HEAD_DRAFTS",
    "XDG_CONFIG_HOME",
)  # fmt: skip
"""The variables on which `_reload_request` depends. None holds a secret."""


def live_variables() -> dict[str, str]:
    return {name: os.environ[name] for name in LIVE_VARIABLES if name in os.environ}


def change_settings(home: Home, setup: Setup, previous: Setup | None) -> None:
    """Apply `setup` to the running launcher, and return once it is in force. Raises DsdError, and then nothing has changed."""
    if previous is None or replace(setup, model=previous.model, options=previous.options) != previous:
        raise UsageError(
            "`dsd up` is already running here with another swarm or host", "stop it with `dsd down`, and try again"
        )
    if setup.model != previous.model:
        remedy = "`dsd use MODEL` switches all machines" if setup.is_founder else "stop it with `dsd down`, and try again"
        raise UsageError("`dsd up` is already running here with another model", remedy)
    changed = [flag for flag in {**previous.options, **setup.options} if setup.options.get(flag) != previous.options.get(flag)]
    live_flags = LIVE_FLAGS if setup.seeds.may_serve else {"reasoning"}  # A guest has only a gateway.
    if fixed := [f"--{flag}" for flag in changed if flag not in live_flags]:
        raise UsageError(f"{' and '.join(fixed)} cannot change while `dsd up` runs", "stop it with `dsd down`, and try again")
    if changed and other_release(home):
        raise UsageError("the `dsd up` that runs here is of another release, so its settings cannot change", RESTART)
    if for_node := [flag for flag in changed if flag not in ("auto-switch", "reasoning")]:
        _change_node(home, setup, previous, for_node)
    if "reasoning" in changed:  # The gateway looks it up for each request.
        _save_options(home, setup.options, ["reasoning"])
        show(f"applied; the default of reasoning is {setup.options.get('reasoning', 'no longer set here')}")
    if "auto-switch" in changed:  # The node looks it up for each request. It comes last, since the others may be refused.
        apply_auto_switch(home, setup)
        _save_options(home, setup.options, ["auto-switch"])
        is_off = setup.options.get("auto-switch") == "off"
        show(f"applied; requests {'no longer switch' if is_off else 'switch'} the model")
    if "also" in changed and "also" in setup.options and home.read_state().phase == Phase.SERVING:
        _wait_for_second_model(home)


def _change_node(home: Home, setup: Setup, previous: Setup, changed: list[str]) -> None:
    state = home.read_state()
    os.environ.update(state.environment)  # A request has all settings, so it would otherwise lift a limit in $DSD_MEMORY.
    require_drafter(setup, previous, may_wait=False)
    if home.read_state().phase not in (Phase.SERVING, Phase.DRAINING):
        require_memory(setup, previous, is_start=False)
    phase = home.read_state().phase  # The checks take seconds.
    if phase == Phase.PAUSED:
        _save_options(home, setup.options, changed)
        control.ask(home.node_dir, _reload_request(setup))
        show("saved; this machine is paused, and `dsd resume` starts it with the new settings")
    elif phase == Phase.SERVING:
        _reload(home, setup, previous, changed)
    elif phase == Phase.DRAINING:
        raise UsageError("this machine is pausing or stopping", "try again when `dsd status` shows that it has")
    else:  # The node holds no request, and its download resumes.
        _save_options(home, setup.options, changed)
        home.set_wish(Wish.RESTART, True)
        show("saved; this machine's node starts again with the new settings, and `dsd status` shows how that goes")


def _wait_for_second_model(home: Home) -> None:
    """Show how the second node starts, if it does. It goes on if this is interrupted. Raises DsdError."""
    shown_at = time.monotonic()
    if price := home.read_state().second_price:
        show(f"{PRICE_LABEL}: {printable(price)}")
    while (state := home.read_state()).second_phase in (Phase.STARTING, Phase.LOADING) and home.is_running():
        if time.monotonic() > shown_at + PROGRESS_SECONDS:
            shown_at = time.monotonic()
            show(f"{state.second_phase}: {printable(state.second_detail)}")
        time.sleep(POLL_SECONDS)
    if state.second_phase == Phase.SERVING:
        show(f"{LABEL}: {printable(state.second_detail)}")
    elif state.second_phase:
        raise DsdError(f"--also is saved, but {printable(state.second_detail)}", "`dsd up --also=` ends it")


def _reload(home: Home, setup: Setup, previous: Setup, changed: list[str]) -> None:
    """The settings are saved once the node has accepted them, so that they also hold if this command is interrupted."""
    request, lines, is_saved = control.ask(home.node_dir, _reload_request(setup)), StepLines(), False
    while (report := control.read_report(home.node_dir) or request).id == request.id and not report.has_ended:
        if not home.is_running():
            break
        if report.step not in (control.Step.WAITING, control.Step.CHECKING) and not is_saved:
            _save_options(home, setup.options, changed)
            is_saved = True
        lines.show(report)
        time.sleep(POLL_SECONDS)
    if report.id != request.id or not report.has_ended:
        raise UsageError("this machine was paused, stopped or changed again meanwhile", "`dsd status` shows its state")
    if report.step == control.Step.FAILED:
        _save_options(home, previous.options, changed)
        raise ProcessFailed(f"the settings stay as they were: {printable(report.detail)}", report.exit_code)
    _save_options(home, setup.options, changed)
    time.sleep(PUBLISH_SECONDS)
    state = home.read_state()
    show(f"applied; {printable(state.describe())}")
    if "context-length" in changed and state.peer_id:
        from dsd_launcher.context_advice import report_context  # `dsd up` needs no planner otherwise.

        for line in report_context(home, node_config_of(setup).sizing.context_length):
            show(printable(line))


def _reload_request(setup: Setup) -> control.Reload:
    config, drafter = node_config_of(setup), drafter_of(setup)
    sizing = {
        "context_length": config.sizing.context_length,
        "drafter": drafter if needs_fetching(drafter) else None,
        "second_model": setup.options.get("also"),
    }
    return control.Reload(memory=config.memory, sizing=sizing, idle_unload_seconds=config.idle_unload_seconds)


def _save_options(home: Home, values: Mapping[str, str], flags: list[str]) -> None:
    """Save only `flags`, since a switch may have changed the saved model meanwhile."""
    saved = home.require_setup()
    kept = {flag: value for flag, value in saved.options.items() if flag not in flags}
    home.save_setup(replace(saved, options=kept | {flag: values[flag] for flag in flags if flag in values}))
