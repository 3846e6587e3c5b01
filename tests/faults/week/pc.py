"""A machine of the household: it has its own small disk, free memory and boot id."""

import http.client
import json
import re
import shutil
import subprocess
import uuid
from contextlib import closing
from pathlib import Path

from tests.faults.home.machines import Machine
from tests.faults.nat.programs import SECONDS
from tests.faults.week.sockets import socket_in

DISK_BYTES = 128 << 20
MEMORY = "6MB"
"""This memory holds over half of a model's layers, and not all of them."""
PLENTY_KIB = 4 << 20
GATEWAY = ("127.0.0.1", 4180)
BOOT = """set -e
mount --bind meminfo /proc/meminfo
mount --bind boot_id /proc/sys/kernel/random/boot_id
for disk in ../*/disk; do [ "$disk" -ef disk ] || umount --lazy "$disk"; done
exec "$@"
"""
"""Gives a command its machine's view, in the mount namespace that `ip netns exec` makes for it."""
ON, OFF, PAUSED = "on", "off", "paused"


class Pc(Machine):
    def __init__(self, host, directory, hub_url, source):
        super().__init__(host, directory, MEMORY)
        self.name = directory.name
        self.power = OFF
        self.launcher = None
        self.unloads = False
        """Whether it runs with --idle-unload."""
        self.is_disk_tight = False
        self.disk = directory / "disk"
        self.cache = self.disk / "huggingface"
        self.expiries = directory / "expiries"
        self.expiries.touch()
        shutil.copy(Path(__file__).with_name("expiries.py"), directory / "sitecustomize.py")
        (directory / "boot_id").write_text(f"{uuid.uuid4()}\n")
        self.set_free_memory(PLENTY_KIB)
        self.program = ["sh", "-c", BOOT, "boot", *self.program]
        inherited = {name: value for name, value in self.environment.items() if not re.match("(?i)hf_|dsd_|.*_proxy", name)}
        self.environment = inherited | {
            "PYTHONPATH": f"{directory}:{source}",
            "HF_HOME": str(self.cache),
            "HF_ENDPOINT": hub_url,
            "WEEK_EXPIRIES": str(self.expiries),
            "OMP_NUM_THREADS": "1",
            "DSD_CPU_TURNS": "0",  # Machines do not take turns with each other.
            "DSD_NO_PORT_MAPPING": "1",
            "DSD_DETERMINISTIC": "1",
            "DSD_MEMORY": MEMORY,
            "DSD_NAME": self.name,
        }
        self.disk.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "week", self.disk], check=True)

    def __str__(self):
        return self.name

    def set_free_memory(self, kib):
        with open(self.directory / "meminfo", "a+") as file:  # It is mounted, so it must stay the same file.
            file.truncate(0)
            file.write(re.sub(r"(?m)^MemAvailable:.*", f"MemAvailable: {kib} kB", Path("/proc/meminfo").read_text()))

    def request(self, path, body=None):
        """Ask this machine's gateway, and return the status and the JSON of its response. Raises OSError."""
        with closing(http.client.HTTPConnection(*GATEWAY)) as connection:
            connection.sock = socket_in(self.host)
            connection.sock.settimeout(SECONDS)
            connection.sock.connect(GATEWAY)
            connection.request("POST" if body else "GET", path, body and json.dumps(body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            return response.status, json.load(response)

    @property
    def has_started(self):
        """Whether the present `dsd up` has published its state. A killed one leaves its own behind."""
        return "page: " in self.launcher.output

    @property
    def layers(self):
        """The layers that `dsd status` says it serves, loaded or not."""
        state = self.state if self.power == ON else {"phase": OFF}
        found = state["phase"] == "serving" and re.match(r"layers (\d+):(\d+)", state["detail"])
        return range(int(found[1]), int(found[2])) if found else range(0)

    @property
    def is_unloaded(self):
        return "unloaded" in self.state["detail"]

    def close(self):
        super().close()
        subprocess.run(["umount", "--lazy", self.disk], check=True)
