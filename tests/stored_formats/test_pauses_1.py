"""A timed `pause` and a node's `traffic.json`, as first written. They are never written anew."""

import time
from datetime import datetime
from pathlib import Path

import pytest

from dsd_core.waiting import Reason
from dsd_node.control import PAUSE_FILE
from dsd_node.limits.pause_policy import Pause
from dsd_node.limits.traffic import FILE, MonthlyTraffic, read_traffic, write_traffic
from dsd_node.pause_request import request_pause, requested_pause
from tests.stored_formats.test_187da2ea import private_copy

pytestmark = pytest.mark.quick
FROZEN = Path(__file__).with_name("pauses")
UNTIL = 1_767_232_800.5


def test_a_timed_pause_opens_and_is_written_in_the_same_format(tmp_path, monkeypatch):
    monkeypatch.setattr(time, "time", lambda: UNTIL - 7200)
    private_copy(FROZEN, tmp_path / "node")
    assert requested_pause(tmp_path / "node") == Pause(Reason.PAUSED, datetime.fromtimestamp(UNTIL))
    request_pause(tmp_path / "new", 7200)
    assert (tmp_path / "new" / PAUSE_FILE).read_text() == (FROZEN / PAUSE_FILE).read_text()


@pytest.mark.parametrize("content", [b"", b"{", b'{"version": 2, "until": 0}', b'{"version": 1, "until": 1e300}'])
def test_the_empty_pause_of_earlier_releases_and_an_unreadable_one_have_no_end(tmp_path, content):
    request_pause(tmp_path / "node")
    (tmp_path / "node" / PAUSE_FILE).write_bytes(content)
    assert requested_pause(tmp_path / "node") == Pause(Reason.PAUSED)


def test_the_traffic_opens_and_is_written_in_the_same_format(tmp_path):
    private_copy(FROZEN, tmp_path / "node")
    traffic = read_traffic(tmp_path / "node")
    assert traffic == MonthlyTraffic(2026, 12, 50 << 30)
    write_traffic(tmp_path / "new", traffic)
    assert (tmp_path / "new" / FILE).read_text() == (FROZEN / FILE).read_text()
