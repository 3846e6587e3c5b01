"""The settings that a step of `devices` measures, and the options that select them."""

import argparse
from dataclasses import dataclass, replace

from testbed.emulation.gpu_profiles import LINKS
from testbed.emulation.internet import Uplink

TABLE_WIDTH = 170


@dataclass(frozen=True, slots=True)
class Setting:
    """A key of PROFILES, a number of machines, and a key of LINKS."""

    profile: str
    machines: int
    link: str = "lan"

    @property
    def uplink(self) -> Uplink:
        return LINKS[self.link]

    def __str__(self) -> str:
        return f"{self.profile}, " + (f"{self.machines} machines, {self.link}" if self.machines > 1 else "1 machine")


def slowed(uplink: Uplink, factor: int) -> Uplink:
    """Return a link whose times are all `factor` times as long."""
    times = {name: factor * getattr(uplink, name) for name in ("delay_ms", "jitter_ms", "queue_ms")}
    return replace(uplink, mbit=uplink.mbit and uplink.mbit / factor, **times)


def step_parser(step: str, description: str | None) -> argparse.ArgumentParser:
    program = f"python -m benchmarks devices {step}"
    return argparse.ArgumentParser(program, description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
