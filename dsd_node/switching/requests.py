"""The files through which `dsd use` and the page ask the founder's node for a switch, and learn how it goes.

They are in the node's data directory, so only the owner of the founder's key can ask.
"""

import secrets
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from pathlib import Path

from dsd_core.errors import TimedOut, UsageError
from dsd_core.network import private_file
from dsd_core.network.private_json import read_json, write_json

REQUEST_FILE, REPORT_FILE = "switch-request.json", "switch.json"
AUTO_SWITCH_FILE = "auto-switch"
"""While this empty file exists, the founder also switches to a stored model that an API request names."""
MAX_MODEL_CHARACTERS = 1024
EXPIRY_SECONDS = 60.0
"""How long a request waits for the node. One that starts later must not carry out a request that its owner has given up."""
CANCELLED_EXIT_CODE = 130
"""The `exit_code` of a request that has failed because its owner has cancelled it, as after Ctrl-C."""


class Step(StrEnum):
    """How far a switch has come."""

    WAITING = "waiting"
    """The node has not seen the request yet."""
    CHECKING = "checking"
    DOWNLOADING = "downloading"
    LOADING = "loading"
    DONE = "done"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class SwitchReport:
    """The state of one request."""

    id: str
    model: str
    step: str = Step.WAITING
    detail: str = "this machine's node has yet to take the request"
    loaded_bytes: int = 0
    total_bytes: int = 0
    """The size of the downloads, over all machines."""
    exit_code: int = 0
    plan: tuple[str, ...] = ()
    """The lines in which `dsd plan` says how the swarm will run the model, once they are known."""

    @property
    def has_ended(self) -> bool:
        return self.step in (Step.DONE, Step.FAILED)

    def cancelled(self) -> "SwitchReport":
        detail = f"the switch to {self.model} was cancelled"
        return replace(self, step=Step.FAILED, detail=detail, loaded_bytes=0, total_bytes=0, exit_code=CANCELLED_EXIT_CODE)


def submit(data_dir: Path, model: str) -> SwitchReport:
    """Ask for a switch, in place of any earlier request. Raises UsageError or StorageFull."""
    if not (0 < len(model) <= MAX_MODEL_CHARACTERS and model.isprintable()):
        raise UsageError("that is not a model's name", "`dsd models` lists some")
    request = SwitchReport(secrets.token_hex(8), model)
    write_json(data_dir / REQUEST_FILE, {"id": request.id, "model": request.model})
    return request


def cancel(data_dir: Path) -> None:
    """Withdraw the latest request, unless it has ended. Raises UsageError if it is too late for that, or StorageFull."""
    if (report := read_report(data_dir)) is None or report.has_ended:
        return
    if report.step == Step.LOADING:
        raise UsageError("the machines are loading the model already", "switch back once they have")
    write_json(data_dir / REQUEST_FILE, asdict(report.cancelled()))


def is_cancelled(data_dir: Path, request_id: str) -> bool:
    request = read_json(data_dir / REQUEST_FILE, SwitchReport)
    return request is not None and request.id == request_id and request.has_ended


def allow_auto_switch(data_dir: Path, is_allowed: bool) -> None:
    """Save whether API requests may switch the model. Raises UsageError or StorageFull."""
    if is_allowed:
        private_file.create(data_dir / AUTO_SWITCH_FILE, b"")
    else:
        (data_dir / AUTO_SWITCH_FILE).unlink(missing_ok=True)


def allows_auto_switch(data_dir: Path) -> bool:
    return (data_dir / AUTO_SWITCH_FILE).exists()


def write_report(data_dir: Path, report: SwitchReport) -> None:
    write_json(data_dir / REPORT_FILE, asdict(report))


def read_report(data_dir: Path) -> SwitchReport | None:
    """Return the state of the latest request, or None if there has been none."""
    return latest_report(read_json(data_dir / REQUEST_FILE, SwitchReport), data_dir / REQUEST_FILE, data_dir / REPORT_FILE)


def latest_report(request: SwitchReport | None, request_path: Path, report_path: Path) -> SwitchReport | None:
    """Return the node's report on `request`, which was read from `request_path`, or else whether it still waits."""
    report = read_json(report_path, SwitchReport)
    if request is None or (report is not None and report.id == request.id):
        return report
    if request.has_ended:  # It was cancelled before the node took it.
        return request
    with suppress(OSError):
        if abs(time.time() - request_path.stat().st_mtime) < EXPIRY_SECONDS:
            return request
    detail = f"this machine's node has not taken the request within {EXPIRY_SECONDS:.0f} s; `dsd status` shows what it does"
    return SwitchReport(request.id, request.model, Step.FAILED, detail, exit_code=TimedOut.exit_code)
