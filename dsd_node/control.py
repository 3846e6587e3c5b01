"""The two files through which a node's owner asks it to reload, to rebalance or to leave, and learns how that goes.

They work like those of a switch (`switching/requests.py`). A node takes no request while it loads.
"""

import secrets
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, TypeAlias

from dsd_core.network.private_json import read_json, write_json
from dsd_node.switching.requests import Step, SwitchReport, latest_report

__all__ = ["Leave", "Rebalance", "Reload", "Request", "Step", "SwitchReport", "ask", "pending", "read_report", "write_report"]

REQUEST_FILE, REPORT_FILE = "control-request.json", "control.json"
VERSION = 1
PAUSE_FILE, AT_ONCE_FILE = "pause", "at-once"
"""The marker files of `dsd pause`. Unlike a request, they hold in every phase and across restarts."""
STOP_FILE = "stop"
"""The request file of `dsd down`."""
PAUSE_HAND_OVER_SECONDS = 900.0
"""How long a pausing node serves on while the other machines download and load its layers."""


@dataclass(frozen=True, slots=True)
class Reload:
    """Serve with these settings from now on."""

    memory: int | None = None
    """The memory budget in bytes; None for the free memory."""
    sizing: Mapping[str, Any] = field(default_factory=dict)
    """New values for fields of `Sizing`."""
    idle_unload_seconds: float | None = None


@dataclass(frozen=True, slots=True)
class Leave:
    """Serve for up to `seconds` while the other nodes take over, and then drain and exit."""

    seconds: float


@dataclass(frozen=True, slots=True)
class Rebalance:
    """Order the better split that waits, although the move to it pauses the model."""


Request: TypeAlias = Reload | Leave | Rebalance
_KINDS: dict[str, type[Request]] = {"reload": Reload, "leave": Leave, "rebalance": Rebalance}


def ask(data_dir: Path, request: Request) -> SwitchReport:
    """Make a request, in place of any earlier one. Raises UsageError or StorageFull."""
    report = SwitchReport(secrets.token_hex(8), model="")
    content = {"version": VERSION, "id": report.id, "kind": type(request).__name__.lower(), "arguments": asdict(request)}
    write_json(data_dir / REQUEST_FILE, content)
    return report


def read_report(data_dir: Path) -> SwitchReport | None:
    """Return the state of the latest request, or None if there has been none."""
    found = _read_request(data_dir)
    return latest_report(found[0] if found else None, data_dir / REQUEST_FILE, data_dir / REPORT_FILE)


def write_report(data_dir: Path, report: SwitchReport) -> None:
    write_json(data_dir / REPORT_FILE, asdict(report))


def pending(data_dir: Path) -> tuple[SwitchReport, Request] | None:
    """Return the latest request with its state, unless it has ended or expired."""
    if found := _read_request(data_dir):
        report = latest_report(found[0], data_dir / REQUEST_FILE, data_dir / REPORT_FILE)
        if report and not report.has_ended:
            return report, found[1]
    return None


def _read_request(data_dir: Path) -> tuple[SwitchReport, Request] | None:
    content = read_json(data_dir / REQUEST_FILE, dict[str, Any]) or {}
    with suppress(TypeError, KeyError):
        if content["version"] == VERSION:
            return SwitchReport(str(content["id"]), model=""), _KINDS[content["kind"]](**content["arguments"])
    return None
