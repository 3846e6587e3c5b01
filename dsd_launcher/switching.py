"""`dsd use` and `dsd rebalance`: asks a node to switch the swarm's model or its split, and shows how that goes."""

import time
from pathlib import Path

from dsd_core.address import DEFAULT_PORT
from dsd_core.errors import DsdError, ErrorText, ProcessFailed, UsageError
from dsd_core.local_state.home_files import Phase, Setup
from dsd_core.network.access.founder import PROOFS_FILE, saved_proof
from dsd_core.network.identity import KEY_FILE, Identity
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.seeds import Seeds
from dsd_core.system import data_dirs
from dsd_launcher.home import Home, Wish
from dsd_launcher.instance import Instance
from dsd_launcher.model_names import model_name
from dsd_launcher.output import printable, show
from dsd_launcher.plain_node import PlainNode
from dsd_launcher.progress import PERCENT_STEP
from dsd_launcher.transfer import Transfer, percent
from dsd_node import control
from dsd_node.switching.hosting import hosts_key
from dsd_node.switching.requests import Step, SwitchReport, allow_auto_switch, read_report, submit

POLL_SECONDS = 0.1
QUIET_SECONDS = 2.0
"""A running node takes a request sooner, so a wait is only worth a line after this."""
NOT_FOUNDER = ErrorText("only the machine that created this swarm can change its model", "run `dsd use` there")


class StepLines:
    """Prints a line for each step of a request to the node, and for each fifth of its download."""

    def __init__(self) -> None:
        self._shown: tuple[str, str, int] | None = None
        self._quiet_until = time.monotonic() + QUIET_SECONDS
        self._download = Transfer()
        self._has_shown_plan = False

    def show_plan(self, report: SwitchReport) -> None:
        if report.plan and not self._has_shown_plan:
            self._has_shown_plan = True
            show("\n".join(["plan:", *(f"  {printable(line)}" for line in report.plan)]))

    def show(self, report: SwitchReport) -> None:
        self.show_plan(report)
        loaded, total = report.loaded_bytes, report.total_bytes
        text = f"{self._download.describe(loaded, total)}; {report.detail}" if total else report.detail
        step = (report.step, report.detail, percent(loaded, total) // PERCENT_STEP)
        if step != self._shown and (report.step != Step.WAITING or time.monotonic() > self._quiet_until):
            self._shown = step
            show(f"{report.step}: {printable(text)}")


def use(home: Home, model: str, *, is_default_home: bool) -> None:
    """Switch the swarm, and return once it serves `model`. The switch goes on if this is interrupted. Raises DsdError."""
    plain = plain_node(home, is_default_home=is_default_home)
    if plain is not None and not (hosts_key(plain) or _is_founder(plain, LastSwarm(plain).seeds(()))):
        raise UsageError(f"{NOT_FOUNDER} (a swarm that a relay created cannot switch)")
    instance = PlainNode(plain) if plain else home
    if plain and (refusal := _why_not_running(instance)):
        raise UsageError(refusal)
    request = submit(plain, model_name(model)) if plain else request_switch(home, model)
    lines = StepLines()
    while (report := read_report(plain or home.node_dir) or request).id == request.id and not report.has_ended:
        if refusal := _why_not_running(instance):
            raise UsageError(f"the switch was interrupted: {refusal}")
        lines.show(report)
        time.sleep(POLL_SECONDS)
    if report.id != request.id:
        raise DsdError("a later request has replaced this one", f"it asks for {report.model}")
    if report.step == Step.FAILED:
        raise ProcessFailed(printable(report.detail), report.exit_code)
    lines.show_plan(report)
    show(printable(report.detail))


def apply_auto_switch(home: Home, setup: Setup) -> None:
    """Tell this machine's node whether API requests may switch the swarm. Raises UsageError or StorageFull."""
    allow_auto_switch(home.node_dir, setup.is_founder and setup.options.get("auto-switch") != "off")


def request_switch(home: Home, model: str) -> SwitchReport:
    """Pass a request to this machine's node. Raises UsageError if it cannot order a switch."""
    if refusal := why_no_switch(home):
        raise UsageError(refusal)
    return submit(home.node_dir, model_name(model))


def why_no_switch(home: Home) -> str | None:
    """Return why this machine cannot order a switch now, or None if it can."""
    setup = home.require_setup()
    if _is_founder(home.node_dir, setup.seeds):
        return _why_not_running(home)
    if setup.is_founder:
        return f"{home.node_dir} no longer has the key that created this swarm; restore it, or run `dsd up --new`"
    return NOT_FOUNDER if setup.seeds.anchor else "this swarm is public, and only its host chooses the model"


def plain_node(home: Home, *, is_default_home: bool) -> Path | None:
    """Return the data directory of a `dsd-node start` that takes the place of `dsd up`, if there is one."""
    directory = data_dirs.of_node(DEFAULT_PORT) if is_default_home else home.directory
    is_node = directory is not None and any((directory / name).exists() for name in (PROOFS_FILE, KEY_FILE))
    return directory if is_node and not home.setup_file.exists() else None


def plain_node_after_start(home: Home, *, is_default_home: bool) -> Path | None:
    """Return `plain_node` once a starting `dsd up` has saved its swarm, which then takes precedence. Raises UsageError."""
    if plain_node(home, is_default_home=is_default_home) is None:
        home.wait_for_launch()
    home.wait_for_founding()
    return plain_node(home, is_default_home=is_default_home)


def _is_founder(node_dir: Path, seeds: Seeds) -> bool:
    has_key = (node_dir / KEY_FILE).exists()
    return has_key and saved_proof(Identity.load_or_create(node_dir).peer_id, node_dir, seeds.secret) is not None


def _why_not_running(instance: Instance) -> str | None:
    if not instance.is_running():
        return f"this machine serves nothing now; start it with {instance.start_command}"
    if instance.has_wish(Wish.PAUSE) or instance.read_state().phase == Phase.PAUSED:
        return "this machine is paused; run `dsd resume` first"
    return None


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
