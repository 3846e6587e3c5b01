"""A launchd agent, for macOS."""

import os
import plistlib
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from dsd_launcher.service.manager import STOP_SECONDS, ServiceFailed, run_tool

LABEL = "local.dsd.up"
STILL_STOPPING = "Bootstrap failed: 5:"
"""`bootout` returns while the agent drains, and until that has ended `bootstrap` fails like this."""
RETRY_SECONDS = 0.5


class Launchd:
    description = "a launchd agent"

    def __init__(self) -> None:
        assert sys.platform != "win32"
        self.file = Path.home() / "Library" / "LaunchAgents" / f"{LABEL}.plist"
        self._domain = f"gui/{os.getuid()}"

    def definition(self, command: Sequence[str]) -> bytes:
        agent = {
            "Label": LABEL,
            "ProgramArguments": list(command),
            "RunAtLoad": True,
            "KeepAlive": {"SuccessfulExit": False},  # so that `dsd down` holds
            "ThrottleInterval": 30,
            "ExitTimeOut": STOP_SECONDS,
            "ProcessType": "Interactive",  # Otherwise launchd throttles its CPU and I/O.
        }
        return plistlib.dumps(agent)

    def register(self) -> None:
        self.unregister()
        deadline = time.monotonic() + STOP_SECONDS
        while True:
            try:
                return run_tool("launchctl", "bootstrap", self._domain, str(self.file))
            except ServiceFailed as error:
                if STILL_STOPPING not in str(error) or time.monotonic() > deadline:
                    raise
            time.sleep(RETRY_SECONDS)

    def unregister(self) -> None:
        run_tool("launchctl", "bootout", f"{self._domain}/{LABEL}", may_fail=True)  # It fails if the agent is not loaded.
