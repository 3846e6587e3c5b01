"""Formats and parses sizes of memory and files for users."""

import math
import re

MIB, GIB = 1 << 20, 1 << 30
GIB_PER_UNIT = {"m": 2.0**-10, "g": 1.0, "t": 2.0**10}
MAX_GIB = 2.0**33
"""The largest size that fits the 64-bit fields of a peer record."""


def format_bytes(nbytes: int) -> str:
    if nbytes >= GIB:
        return f"{nbytes / GIB:,.1f} GiB"
    if nbytes >= MIB:
        return f"{nbytes / MIB:.0f} MiB"
    return f"{math.ceil(nbytes / 1024)} KiB"


def parse_gib(text: str) -> float | None:
    """Return the GiB in a text such as "8", "8GB" or "512 MiB", or None if it is no positive size.

    GB means GiB, as it does on a graphics card's box.
    """
    found = re.fullmatch(r"(.*?)\s*(?:([mgt])(?:i?b)?)?", text.strip().lower(), re.DOTALL)
    assert found
    try:
        gib = float(found[1]) * GIB_PER_UNIT[found[2] or "g"]
    except ValueError:
        return None
    return gib if 0 < gib < MAX_GIB else None
