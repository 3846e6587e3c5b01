"""The wake lock, with scripts that stand in for systemd-inhibit."""

import asyncio
import subprocess
import sys
import time

import pytest

from dsd_core.system import wake_lock
from dsd_core.system.tasks import in_background
from tests.conftest import eventually

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the stand-in is a shell script for Linux")


@pytest.fixture
def held(tmp_path, monkeypatch):
    """A file that names the lock's kind while it is held. The session may block `idle`, but not `sleep`."""
    tool, held = tmp_path / "systemd-inhibit", tmp_path / "held"
    tool.write_text(f'#!/bin/sh\n[ "$1" = --what=idle ] || exit 1\necho "$1" > {held}\n/bin/cat\n/bin/rm {held}\n')
    tool.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(wake_lock, "SYSTEMD_MARK", tmp_path)
    monkeypatch.setattr(wake_lock.battery, "is_on_battery", lambda: False)

    class Tool(subprocess.Popen):
        def wait(self, timeout=None):
            """Time out as soon as the script holds the lock, so that a slow refusal is never taken for a success."""
            while not self.stdin.closed and self.poll() is None:
                if held.exists():
                    raise subprocess.TimeoutExpired(self.args, timeout)
                time.sleep(0.005)
            return super().wait(timeout)

    monkeypatch.setattr(subprocess, "Popen", Tool)
    for name, seconds in (("POLL_SECONDS", 0.005), ("LINGER_SECONDS", 0.05), ("REFUSAL_SECONDS", 60.0)):
        monkeypatch.setattr(wake_lock, name, seconds)
    return held


async def test_the_lock_is_held_only_during_work_and_shortly_after(held):
    is_busy = False
    async with in_background(wake_lock.stay_awake_while(lambda: is_busy)):
        await asyncio.sleep(0.05)
        assert not held.exists()
        is_busy = True
        await eventually(lambda: held.exists() and held.read_text() == "--what=idle\n")
        await asyncio.sleep(4 * wake_lock.LINGER_SECONDS)
        assert held.exists()
        is_busy = False
        await eventually(lambda: not held.exists())


async def test_a_machine_without_the_tool_keeps_working(held, caplog):
    caplog.set_level("INFO")
    held.with_name("systemd-inhibit").unlink()
    async with in_background(wake_lock.stay_awake_while(lambda: True)):
        await eventually(lambda: "power settings" in caplog.text)


def test_macos_blocks_only_idle_sleep():
    assert wake_lock.inhibitors("darwin") == [["caffeinate", "-i", "cat"]]
