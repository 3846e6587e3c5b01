"""The hours of the day in which a node serves, by this machine's clock and time zone."""

import re
from dataclasses import dataclass
from datetime import datetime

from dsd_core.errors import UsageError

DAY_MINUTES = 24 * 60
_PERIOD = re.compile(r"(\d\d?)(?::([0-5]\d))?\s*[-\N{EN DASH}]\s*(\d\d?)(?::([0-5]\d))?", re.ASCII)


@dataclass(frozen=True, slots=True)
class Hours:
    minutes: frozenset[int]
    """The minutes of the day, counted from midnight."""

    @classmethod
    def parse(cls, text: str) -> "Hours":
        """Parse periods such as "22-7" or "0:00-8:30,12-13". One that ends before it begins crosses midnight."""
        minutes = set[int]()
        for period in text.split(","):
            match = _PERIOD.fullmatch(period.strip())
            start, end = (60 * int(match[at]) + int(match[at + 1] or 0) for at in (1, 3)) if match else (0, 0)
            if start == end or start >= DAY_MINUTES or end > DAY_MINUTES:
                raise UsageError(
                    f"--hours is {text[:40]!r}", "write periods of the 24-hour clock, such as 22-7 or 9-12,14:30-18"
                )
            minutes.update(minute % DAY_MINUTES for minute in range(start, end + DAY_MINUTES if end < start else end))
        return cls(frozenset(minutes))

    def minutes_until_open(self, now: datetime) -> int:
        """Return the minutes from the local time `now` until the next one within these hours, which is 0 within them."""
        minute = 60 * now.hour + now.minute
        return next(wait for wait in range(DAY_MINUTES) if (minute + wait) % DAY_MINUTES in self.minutes)
