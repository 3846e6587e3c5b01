"""A stopping program is killed only after the time for its hand-over and its drain."""

import re
from pathlib import Path

from dsd_client.gateway.server import GRACE_SECONDS as GATEWAY_GRACE_SECONDS
from dsd_core.cli.stop_signals import DRAIN_SECONDS
from dsd_launcher import child, owner, supervisor
from dsd_launcher.service import manager
from dsd_node.node import GRACE_SECONDS, SIGNAL_HAND_OVER_SECONDS

ROOT = Path(__file__).parents[2]


def test_the_launcher_outwaits_its_children_and_is_outwaited_by_its_managers():
    assert DRAIN_SECONDS + max(GRACE_SECONDS, GATEWAY_GRACE_SECONDS) < child.STOP_SECONDS
    longest = supervisor.STOP_HAND_OVER_SECONDS + child.STOP_SECONDS + child.OUTPUT_SECONDS
    assert longest < manager.STOP_SECONDS < min(manager.TOOL_SECONDS, owner.WAIT_SECONDS)


def test_systemd_and_docker_outwait_a_plain_node():
    for name in ("deploy/dsd-node.service", "docker-compose.yml"):
        (seconds,) = re.findall(r"(?:TimeoutStopSec=|stop_grace_period: )(\d+)s", (ROOT / name).read_text())
        assert int(seconds) > SIGNAL_HAND_OVER_SECONDS + DRAIN_SECONDS + GRACE_SECONDS, name
