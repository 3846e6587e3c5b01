"""A node's contribution is counted, kept across restarts, and told to its swarm."""

import asyncio
import json
from dataclasses import asdict, replace
from types import SimpleNamespace

import pytest

from dsd_core.address import Address
from dsd_core.local_state.totals import FILE, HOUR_SECONDS, Totals, describe_saved_totals, read_totals, write_totals
from dsd_core.network import private_file
from dsd_core.system.tasks import in_background
from dsd_node.membership.machine_report import MachineReport
from dsd_node.metrics import Metrics
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus
from dsd_node.phase import NodePhase
from dsd_node.saved_totals import BUSY_SAVE_SECONDS, IDLE_SAVE_SECONDS, keep_totals
from testbed.simulation.world import simulated

CONFIG = NodeConfig(None, None, Address("127.0.0.1", 4100))
EARLIER = Totals(7200, 45, 1333, 5000)


def new_node():
    status, metrics = NodeStatus(CONFIG), Metrics()
    status.work = metrics.work
    return status, metrics


def serve_a_request(metrics):
    metrics.on_request()
    metrics.on_scheduled(nodes=12, alive=10)
    metrics.on_sent(300)
    metrics.on_relayed(700)


@simulated
async def test_two_runs_add_up_without_their_loads_and_pauses(world, tmp_path):
    for _ in range(2):
        status, metrics = new_node()
        async with in_background(keep_totals(tmp_path / "node", status)):
            for phase, seconds in ((NodePhase.STARTING, 50), (NodePhase.SERVING, 100), (NodePhase.PAUSED, 70)):
                status.phase = phase
                await asyncio.sleep(seconds)
            serve_a_request(metrics)
    assert read_totals(tmp_path / "node") == Totals(200, 2, 20, 2000)


@simulated
async def test_a_kill_loses_only_the_last_seconds_of_work_and_minutes_of_time(world, tmp_path):
    status, metrics = new_node()
    status.phase = NodePhase.SERVING
    async with in_background(keep_totals(tmp_path / "node", status)):
        await asyncio.sleep(IDLE_SAVE_SECONDS + 2 * BUSY_SAVE_SECONDS)
        assert read_totals(tmp_path / "node").served_seconds >= IDLE_SAVE_SECONDS
        serve_a_request(metrics)
        await asyncio.sleep(BUSY_SAVE_SECONDS + 1)
        assert read_totals(tmp_path / "node").served_requests == 1


@pytest.mark.parametrize("change", [{"version": 2}, {"sent_bytes": -1}, {"served_requests": 1 << 64}, {"served_seconds": None}])
async def test_a_file_that_cannot_be_used_is_named_and_kept(tmp_path, change, caplog):
    content = json.dumps({"version": 1, **asdict(EARLIER), **change}).encode()
    private_file.replace(tmp_path / "node" / FILE, content)
    await keep_totals(tmp_path / "node", new_node()[0])
    assert (tmp_path / "node" / FILE).read_bytes() == content
    assert "totals.json is damaged, or from a later release" in caplog.text
    assert describe_saved_totals(tmp_path / "node").startswith("unknown: ")


def test_a_file_that_an_editor_has_saved_is_read(tmp_path):
    write_totals(tmp_path / "node", EARLIER)
    path = tmp_path / "node" / FILE
    path.write_bytes(b"\xef\xbb\xbf" + path.read_bytes().replace(b"\n", b"\r\n"))
    assert read_totals(tmp_path / "node") == EARLIER


@simulated
async def test_the_record_states_the_totals_and_an_idle_node_renews_it_only_hourly(world):
    status, metrics, described = NodeStatus(CONFIG), Metrics(), {}
    gossiper = SimpleNamespace(records=[None], describe=described.setdefault)
    report = MachineReport(replace(CONFIG, round_seconds=60), status, gossiper, is_private=False, metrics=metrics)
    status.earlier_totals, status.phase = EARLIER, NodePhase.SERVING
    async with in_background(report.run()):
        for _ in range(5):
            metrics.on_sent(100)
            await asyncio.sleep(HOUR_SECONDS / 2)
    assert [(each.served_seconds // HOUR_SECONDS, each.served_requests) for each in described] == [(2, 45), (3, 45), (4, 45)]


@pytest.mark.parametrize(
    ("seconds", "sent_bytes", "text"),
    [
        (45, 300, "45 seconds, with 1 KiB"),
        (61, 200 << 10, "1 minute, with 200 KiB"),
        (HOUR_SECONDS - 1, 1 << 20, "59 minutes, with 1 MiB"),
        (HOUR_SECONDS, 1 << 30, "1.0 hours, with 1.0 GiB"),
    ],
)
def test_totals_are_described_in_units_that_fit_them(seconds, sent_bytes, text):
    assert Totals(seconds, 1, 20, sent_bytes).describe() == f"1 request and 20 tokens in {text} sent"
