"""Tells whether this machine runs on its battery."""

from contextlib import suppress

import psutil


def is_on_battery() -> bool:
    """Read the sensor, which may block. A machine without one counts as plugged in."""
    with suppress(AttributeError, OSError, psutil.Error):
        battery = psutil.sensors_battery()
        return battery is not None and battery.power_plugged is False
    return False
