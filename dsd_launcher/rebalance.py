"""`dsd rebalance`: asks this machine's node to order the better split that waits, and shows how that goes."""

import time

from dsd_core.errors import ProcessFailed, UsageError
from dsd_core.local_state.home_files import Phase
from dsd_launcher.home import Home
from dsd_launcher.instance import Instance
from dsd_launcher.output import printable, show
from dsd_launcher.switching import POLL_SECONDS, StepLines
from dsd_node import control


def rebalance(instance: Instance) -> None:
    """Return once the better split serves. The move goes on if this is interrupted. Raises DsdError."""
    if not instance.is_running():
        raise UsageError(f"{instance.name} is not running", f"start it with {instance.start_command}")
    if instance.read_state().phase != Phase.SERVING:
        raise UsageError("this machine serves no layers now", "run `dsd rebalance` on one that does")
    directory = instance.node_dir if isinstance(instance, Home) else instance.directory
    request = control.ask(directory, control.Rebalance())
    lines = StepLines()
    while (report := control.read_report(directory) or request).id == request.id and not report.has_ended:
        if not instance.is_running() or instance.read_state().phase == Phase.PAUSED:
            break
        lines.show(report)
        time.sleep(POLL_SECONDS)
    if report.id != request.id or not report.has_ended:
        raise UsageError("this machine was paused, stopped or changed meanwhile", "`dsd status` shows the split")
    if report.step == control.Step.FAILED:
        raise ProcessFailed(printable(report.detail), report.exit_code)
    show(printable(report.detail))
