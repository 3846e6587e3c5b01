"""Keeps the totals that a node has given to its swarms since its first start, in a file of its data directory."""

from dataclasses import asdict, astuple, dataclass
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from dsd_core.errors import UsageError
from dsd_core.network import private_file
from dsd_core.network.private_json import read_json, write_json
from dsd_core.sizes import format_bytes

FILE, VERSION = "totals.json", 1
HOUR_SECONDS = 3600
_Count = Annotated[int, Field(strict=True, ge=0, lt=1 << 62)]
"""A count that may grow on and still fit a peer record's uint64."""


@dataclass(frozen=True, slots=True)
class Totals:
    served_seconds: int = 0
    """The time for which the node has been ready for requests. Loads and pauses do not count."""
    served_requests: int = 0
    computed_tokens: int = 0
    """The rows that it has computed, prompts and rejected drafts included."""
    sent_bytes: int = 0
    """The messages that it has sent or relayed for others, without framing and TLS."""

    def __add__(self, other: "Totals") -> "Totals":
        return Totals(*(own + more for own, more in zip(astuple(self), astuple(other), strict=True)))

    def describe(self) -> str:
        requests = f"{self.served_requests:,} {'request' if self.served_requests == 1 else 'requests'}"
        sent = format_bytes(self.sent_bytes)
        return f"{requests} and {self.computed_tokens:,} tokens in {_duration(self.served_seconds)}, with {sent} sent"


def _duration(seconds: int) -> str:
    if seconds >= HOUR_SECONDS:
        return f"{seconds / HOUR_SECONDS:,.1f} hours"
    count, unit = (seconds // 60, "minute") if seconds >= 60 else (seconds, "second")
    return f"1 {unit}" if count == 1 else f"{count} {unit}s"


@dataclass(frozen=True, slots=True)
class _Stored:
    version: Literal[1]
    served_seconds: _Count
    served_requests: _Count
    computed_tokens: _Count
    sent_bytes: _Count


def read_totals(data_dir: Path) -> Totals:
    """Return the saved totals, or zeros before the first. Raises UsageError for a file that cannot be used."""
    path = data_dir / FILE
    if not private_file.exists(path):
        return Totals()
    stored = read_json(path, _Stored)
    if stored is None:
        raise UsageError(f"{path} is damaged, or from a later release", "repair it", "delete it to count from zero")
    return Totals(stored.served_seconds, stored.served_requests, stored.computed_tokens, stored.sent_bytes)


def write_totals(data_dir: Path, totals: Totals) -> None:
    """Save the totals. Raises StorageFull or UsageError."""
    write_json(data_dir / FILE, {"version": VERSION, **asdict(totals)})


def describe_saved_totals(data_dir: Path) -> str:
    """Return a line for a status command: the totals, or why they are unknown."""
    try:
        return read_totals(data_dir).describe()
    except UsageError as error:
        return f"unknown: {error}"
