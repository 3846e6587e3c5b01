"""A direct link that the kernel shapes. Unlike an emulated one, it lets hidden states queue in the sender's socket."""

import re
import subprocess
from contextlib import closing

import pytest

from tests.faults.nat.network import internet_or_skip
from tests.faults.nat.programs import MODEL


@pytest.fixture
def internet(tmp_path):
    """Public hosts need no UPnP daemon."""
    with closing(internet_or_skip(tmp_path)) as internet:
        yield internet


def test_a_long_prefill_passes_an_uplink_of_one_megabit(internet, programs):
    slow = internet.public_host()
    slow.run("tc", "qdisc", "add", "dev", "wan", "root", "tbf", "rate", "1mbit", "burst", "16kb", "latency", "600ms")
    last = programs.node(internet.public_host(), "--listen", "0.0.0.0:4100", *MODEL, "--layers", "4:8")
    token = last.ready["join"]
    assert programs.node(slow, "--join", token, *MODEL, "--layers", "0:4").ready["reachability"] == "direct"
    result = programs.client(internet.public_host(), token).complete(2, [5 + index % 300 for index in range(3000)])
    assert result["reroutes"] == 0
    assert result["seconds"] > 20, "3 MB of hidden states at 1 Mbit/s"
    queue = subprocess.check_output(["tc", "-n", slow.namespace, "-s", "qdisc", "show", "dev", "wan"], text=True)
    assert re.findall(r"dropped (\d+)", queue) == ["0"], (
        "after an overflow, TCP may need longer than a connection may be silent"
    )
