"""The club of docs/SWARMS.md, and what its routers count while nobody uses it."""

import json
import time
from contextlib import ExitStack, closing, contextmanager

from tests.faults.home.machines import MEMORY_GIB, MODEL, Machine

QUESTION = "Mia has 3 shells and finds 4 more. How many shells does she have?"


class Club:
    """North founds the club, forwards its ports, and relays for east and south. The guest runs no node."""

    def __init__(self, internet, directory):
        self.homes = {name: internet.home() for name in ("north", "east", "south", "guest")}
        self.machines = {name: Machine(home.host(), directory / name, MEMORY_GIB) for name, home in self.homes.items()}
        self.ups = {}

    def start(self):
        north = self.machines["north"]
        for port in (4100, 5100):
            self.homes["north"].forward(port, north.host)
        self.ups["north"] = north.up(MODEL, "--announce", f"{self.homes['north'].router.ip}:4100")
        self.ups["north"].wait_for("^waiting: no node holds layers")
        for name, *rights in (("east", "--serve"), ("south", "--serve"), ("guest",)):
            self.ups[name] = self.machines[name].up("--join", north.dsd("invite", name, *rights).stdout.split()[-1])
        for up in self.ups.values():
            up.wait_for("^ready: ")

    def ask(self, name):
        return self.machines[name].dsd("chat", QUESTION, "--max-new-tokens", "40")

    def bytes_per_second(self, seconds):
        """Return each home's traffic at its router's outer interface: both directions, with all headers from Ethernet up."""
        began, before = time.monotonic(), self._counters()
        time.sleep(seconds)
        elapsed, after = time.monotonic() - began, self._counters()
        return {name: round((after[name] - before[name]) / elapsed) for name in self.homes}

    def _counters(self):
        counters = {}
        for name, home in self.homes.items():
            (link,) = json.loads(home.router.run("ip", "-json", "-stats", "link", "show", "wan"))
            counters[name] = link["stats64"]["rx"]["bytes"] + link["stats64"]["tx"]["bytes"]
        return counters


@contextmanager
def running_club(internet, directory):
    club = Club(internet, directory)
    with ExitStack() as stack:
        for machine in club.machines.values():
            stack.enter_context(closing(machine))
        club.start()
        yield club
