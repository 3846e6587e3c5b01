"""A node that was started by hand keeps a log, and obeys the marker files in its own directory."""

import asyncio
import logging
import sys
from dataclasses import replace

import pytest

from dsd_core.address import Address
from dsd_core.cli import log_file
from dsd_core.errors import UsageError
from dsd_core.network import private_file
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.waiting import Reason
from dsd_node.commands import owner_controls
from dsd_node.commands.owner_controls import under_owners_control
from dsd_node.control import AT_ONCE_FILE, PAUSE_FILE, STOP_FILE
from dsd_node.directory_lock import DirectoryLock
from dsd_node.limits.pause_policy import Pause
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus
from dsd_node.pauses import Pauses
from tests.conftest import eventually

MARKERS = {AT_ONCE_FILE, PAUSE_FILE, STOP_FILE}


@pytest.fixture
def config(tmp_path):
    private_file.make_directory(tmp_path / "node")
    return NodeConfig(None, None, Address("127.0.0.1", 4100), data_dir=tmp_path / "node")


@pytest.fixture(autouse=True)
def stops(monkeypatch):
    monkeypatch.setattr(owner_controls, "POLL_SECONDS", 0.001)
    monkeypatch.setattr(owner_controls, "stop_once", lambda: stopped.append(True))
    stopped = []
    return stopped


def mark(config, *names):
    for name in names:
        (config.data_dir / name).touch()


def markers(config):
    return MARKERS & {path.name for path in config.data_dir.iterdir()}


@pytest.mark.parametrize(("is_service", "kept"), [(False, set()), (True, {PAUSE_FILE})])
async def test_a_start_forgets_the_last_stop_and_only_a_service_stays_paused(config, stops, is_service, kept):
    mark(config, *MARKERS)
    async with under_owners_control(replace(config, wait=is_service)):
        assert (markers(config), stops) == (kept, [])
        mark(config, STOP_FILE)
        await eventually(lambda: bool(stops))


async def test_a_second_start_touches_neither_the_markers_nor_the_log_of_the_running_node(config, stops):
    mark(config, *MARKERS)
    with DirectoryLock(config.data_dir) as lock:
        lock.take()
        async with under_owners_control(config) as write:
            write("a line")
            await asyncio.sleep(0.01)
    assert (markers(config), stops, (config.data_dir / log_file.FILE).exists()) == (MARKERS, [], False)


@pytest.mark.skipif(sys.platform == "win32", reason="it has no modes")
async def test_a_directory_that_others_can_write_to_gives_no_orders_and_gets_no_log(config, stops):
    config.data_dir.chmod(0o777)
    async with under_owners_control(config) as write:
        write("a line")
        mark(config, STOP_FILE)
        await asyncio.sleep(0.01)
    assert (stops, (config.data_dir / log_file.FILE).exists()) == ([], False)


def test_only_a_node_whose_key_has_proved_its_directory_private_can_be_paused(config):
    mark(config, PAUSE_FILE)
    configs = config, replace(config, insecure_loopback=True), replace(config, beside=config.data_dir.parent)
    assert [Pauses(each, NodeStatus(each)).current() for each in configs] == [Pause(Reason.PAUSED), None, None]


async def test_the_log_is_private_and_has_the_last_error_but_no_prompt_or_code(config, caplog):
    caplog.set_level(logging.DEBUG)
    log, code = logging.getLogger("dsd_node.node"), JoinCode.generate().encode()

    async def run():
        async with under_owners_control(config) as write:
            write("this node: needed")
            log.debug("a prompt")
            log.warning("a peer said \x1b[2J")
            raise UsageError(f"cannot join {code}")

    with pytest.raises(UsageError):
        await run()
    log.warning("after its end")
    path = config.data_dir / log_file.FILE
    first, second, last = (line.split(" ", 2)[2] for line in path.read_text().splitlines())
    assert (first, second) == ("node: this node: needed", "node: warning: a peer said  [2J")
    assert (last.startswith("node: error: cannot join"), code in last) == (True, False)
    assert sys.platform == "win32" or path.stat().st_mode & 0o077 == 0
