"""A node's traffic in one calendar month, and the file that carries it over a restart."""

from dataclasses import asdict, dataclass
from datetime import datetime
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from dsd_core.errors import UsageError
from dsd_core.network import private_file
from dsd_core.network.private_json import read_json, write_json

FILE, VERSION = "traffic.json", 1


@dataclass(frozen=True, slots=True)
class MonthlyTraffic:
    """The bytes that a node has sent and received in a month of its local time."""

    year: int
    month: int
    nbytes: int = 0

    def plus(self, nbytes: int, now: datetime) -> "MonthlyTraffic":
        """Count `nbytes` at the local time `now`. A clock that is set back, as after a boot, starts no new month."""
        if (now.year, now.month) > (self.year, self.month):
            return MonthlyTraffic(now.year, now.month, nbytes)
        return MonthlyTraffic(self.year, self.month, self.nbytes + nbytes)

    def together_with(self, other: "MonthlyTraffic | None") -> "MonthlyTraffic":
        """Add another node's traffic, if that is of the same month."""
        if other is None or (other.year, other.month) != (self.year, self.month):
            return self
        return MonthlyTraffic(self.year, self.month, self.nbytes + other.nbytes)

    @property
    def resets_at(self) -> datetime:
        return datetime(self.year + self.month // 12, self.month % 12 + 1, 1)


@dataclass(frozen=True, slots=True)
class _Stored:
    version: Literal[1]
    year: Annotated[int, Field(strict=True, ge=1, lt=9999)]
    month: Annotated[int, Field(strict=True, ge=1, le=12)]
    nbytes: Annotated[int, Field(strict=True, ge=0)]


def read_traffic(data_dir: Path) -> MonthlyTraffic | None:
    """Return the saved traffic, or None before the first save. Raises UsageError for a file that cannot be used."""
    path = data_dir / FILE
    if not private_file.exists(path):
        return None
    stored = read_json(path, _Stored)
    if stored is None:
        raise UsageError(f"{path} is damaged, or from a later release", "delete it to count this month's traffic from zero")
    return MonthlyTraffic(stored.year, stored.month, stored.nbytes)


def write_traffic(data_dir: Path, traffic: MonthlyTraffic) -> None:
    """Save the traffic. Raises StorageFull or UsageError."""
    write_json(data_dir / FILE, {"version": VERSION, **asdict(traffic)})
