"""The owner's request for a pause, which is a file so that it holds in every phase and across restarts.

The file is empty for a pause without an end. Otherwise it is JSON with the `version` and `until`, the end in seconds since
1970. That is wall-clock time, since a monotonic clock stands still while the machine sleeps.
"""

import re
import time
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from dsd_core.errors import UsageError
from dsd_core.network import private_file
from dsd_core.network.private_json import read_json, write_json
from dsd_core.waiting import Reason
from dsd_node.control import PAUSE_FILE
from dsd_node.limits.pause_policy import Pause

VERSION = 1
UNIT_SECONDS = {"d": 86_400, "h": 3600, "m": 60, "s": 1}
MAX_DAYS = 365
"""A pause's end is shown without its year."""
_PART = re.compile(r"(\d{1,9}(?:\.\d{1,9})?) *(d(?:ays?)?|h(?:ours?)?|m(?:in(?:ute)?s?)?|s(?:ec(?:ond)?s?)?) *", re.ASCII)


@dataclass(frozen=True, slots=True)
class _Stored:
    version: Literal[1]
    until: Annotated[float, Field(ge=0, lt=1 << 34)]


def parse_duration(text: str) -> float:
    """Return the seconds in a text such as "2h", "90m" or "1h30m". Raises UsageError."""
    typed = text.strip().lower()
    seconds = sum(float(number) * UNIT_SECONDS[unit[0]] for number, unit in _PART.findall(typed))
    if _PART.sub("", typed) or not 0 < seconds <= MAX_DAYS * UNIT_SECONDS["d"]:
        raise UsageError(f"a pause cannot last {text[:40]!r}", f"write a time of up to {MAX_DAYS}d, such as 45m, 2h or 1h30m")
    return seconds


def request_pause(directory: Path, seconds: float | None = None) -> None:
    """Ask for a pause of `seconds`, or without an end, in place of any earlier one. Raises StorageFull or UsageError."""
    if seconds is None:
        private_file.replace(directory / PAUSE_FILE, b"")
    else:
        write_json(directory / PAUSE_FILE, {"version": VERSION, "until": time.time() + seconds})


def requested_pause(directory: Path) -> Pause | None:
    """Return the pause that the owner has asked for, unless it has ended. One whose end cannot be read has none."""
    if not (directory / PAUSE_FILE).exists():
        return None
    stored = read_json(directory / PAUSE_FILE, _Stored)
    if stored is None:
        return Pause(Reason.PAUSED)
    return Pause(Reason.PAUSED, datetime.fromtimestamp(stored.until)) if time.time() < stored.until else None


def end_untimed_pause(directory: Path) -> None:
    """Delete the request, as a start by hand does, unless it names an end that is still to come."""
    pause = requested_pause(directory)
    if pause and pause.until is None:
        (directory / PAUSE_FILE).unlink(missing_ok=True)
