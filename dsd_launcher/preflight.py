"""Checks the settings that take a backend or the hub to check, before they are saved or confirmed.

Each check runs in a process of its own, so that the backends' memory is freed afterwards.
"""

import subprocess
import sys
from contextlib import suppress

from dsd_core.errors import ModelUnavailable, ProcessFailed, TimedOut
from dsd_core.local_state.fetched_drafter import needs_fetching
from dsd_core.local_state.home_files import Setup
from dsd_launcher.output import printable
from dsd_launcher.saved_setup import chosen
from dsd_launcher.supervisor import PERMANENT_ERRORS
from dsd_node.__main__ import cli as node_cli

MODEL_CHECK_SECONDS = 20.0
SETTINGS_CHECK_SECONDS = 120.0
"""The check of the settings may read the headers of three models from the hub, and time each device."""
MEMORY_FLAGS = ("memory", "device", "context-length")


def require_servable(model: str) -> None:
    """Raise the error of a model that cannot serve. A hub that is slow or away is for the node to wait for."""
    _require_usable("--", model, seconds=MODEL_CHECK_SECONDS)


def require_device(device: str) -> None:
    """Raise the error of a device that this machine lacks. A busy machine may take long to load the backends."""
    _require_usable(f"--device={device}", seconds=SETTINGS_CHECK_SECONDS)


def _require_usable(*arguments: str, seconds: float) -> None:
    with suppress(subprocess.TimeoutExpired):
        failure = _run("dsd_node.commands.model_check", *arguments, seconds=seconds)
        if failure and failure.exit_code in (error.exit_code for error in PERMANENT_ERRORS):
            raise failure


def require_drafter(setup: Setup, previous: Setup | None, *, may_wait: bool) -> None:
    """Raise DsdError if a newly named draft model or draft cache cannot be opened.

    With `may_wait`, a hub that is away is no error: a starting node keeps asking it, and says so.
    """
    drafter = _changed(setup, previous, "drafter")
    if drafter and drafter != "auto" and (needs_fetching(drafter) or drafter.startswith("recall:")):
        model = [f"--model={setup.model}"] if setup.model and drafter.startswith("recall:") else []
        try:
            _require_settings(f"--drafter={drafter}", *model)
        except (ProcessFailed, TimedOut) as error:
            if not (may_wait and error.exit_code in (ModelUnavailable.exit_code, TimedOut.exit_code)):
                raise


def require_memory(setup: Setup, previous: Setup | None, *, is_start: bool) -> None:
    """Raise DsdError if changed settings leave no memory for the models. A node that serves checks that itself.

    At a start without a second model, so does the node that starts.
    """
    second = setup.options.get("also")
    flags = ("also", *MEMORY_FLAGS) if second else () if is_start or not setup.model else MEMORY_FLAGS
    if any(_changed(setup, previous, flag) for flag in flags):
        values = {"model": setup.model, "also": second, **{flag: chosen(setup, node_cli, flag) for flag in MEMORY_FLAGS}}
        _require_settings("--fit", *(f"--{flag}={value}" for flag, value in values.items() if value))


def _changed(setup: Setup, previous: Setup | None, flag: str) -> str | None:
    value = setup.options.get(flag)
    return None if previous and previous.options.get(flag) == value else value


def _require_settings(*arguments: str) -> None:
    try:
        failure = _run("dsd_node.commands.settings_check", *arguments, seconds=SETTINGS_CHECK_SECONDS)
    except subprocess.TimeoutExpired:
        raise TimedOut(f"the settings could not be checked in {SETTINGS_CHECK_SECONDS:.0f} s", "try again") from None
    if failure:
        raise failure


def _run(module: str, *arguments: str, seconds: float) -> ProcessFailed | None:
    words = [sys.executable, "-m", module, *arguments]
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", timeout=seconds)
    if not done.returncode:
        return None
    cause = done.stderr.strip().rpartition("\n")[2].removeprefix("dsd-node: ")
    return ProcessFailed(printable(cause or f"the check ended with code {done.returncode}"), done.returncode)
