"""The public swarm of docs/SWARMS.md: a founder on a server, and a volunteer and a user behind their home routers.

The toy model stands in for the real one, and needs two machines too.
"""

import re
import signal
from contextlib import closing

import pytest

from tests.faults.home.machines import MEMORY_GIB, MODEL
from tests.faults.nat.guide import Guide, until_printed
from tests.faults.nat.network import internet_or_skip
from tests.faults.nat.programs import wait_until


@pytest.fixture
def internet(tmp_path):
    with closing(internet_or_skip(tmp_path)) as created:
        yield created


def test_a_swarm_is_founded_published_joined_from_behind_a_nat_and_used(internet, programs):
    hosts = {"founder": internet.public_host(), "volunteer": internet.home().host(), "user": internet.home().host()}
    guide = Guide(programs, hosts, {"smollm2": MODEL, "0.2": MEMORY_GIB, "8": MEMORY_GIB})
    server, visit, shown = hosts["founder"].ip, guide.visit, guide.shown

    founder = guide.type("founder$ dsd-node start", "--sessions", "4")
    until_printed(founder, r"^waiting: no node holds layers \d:\d of 'dsd-embedded:F16'")
    lacking = programs.run(hosts["user"], "dsd_client", "status", "--join", server)
    verdict, advice = lacking.stdout.splitlines()[:2]
    assert re.fullmatch(r"not ready: dsd-embedded:F16 lacks layers \d:\d of 8", verdict)
    assert advice == f"add a machine with `dsd-node start --join {server}:4100`"
    assert (lacking.returncode, "--layers" in lacking.stderr) == (9, False)

    guide.type("founder$ dsd-client serve")
    wait_until(lambda: shown().get("missing_layers"))
    assert (shown()["model"], shown()["join_command"]) == (MODEL, f"dsd-node start --join {server}:4100")
    assert [visit(path).strip() for path in ("/v1/models", "/v1/dsd/swarm", "/metrics")] == ["404"] * 3

    volunteer = guide.type("volunteer$ dsd-node start --join", "--sessions", "4")
    for node in (volunteer, founder):
        until_printed(node, r"^model: 'dsd-embedded:F16' is ready; all 8 layers are served")
        until_printed(node, r"^this node: needed")
    status = guide.run("volunteer", "dsd-node status")
    assert "this node: needed; the model stops without it\nserved: 0 requests and 0 tokens in " in status.stdout
    assert f"--memory {MEMORY_GIB}" in status.stdout
    for words, expected in (
        (("dsd_launcher", "doctor"), "needed; the model stops without it"),
        (("dsd_node", "doctor"), "your node is running at 0.0.0.0:4100"),
        (("dsd_launcher", "status"), "ready: dsd-embedded:F16 runs on"),
        (("dsd_client", "status"), "all 8 layers of dsd-embedded:F16 are covered"),
    ):
        found = programs.run(hosts["volunteer"], *words, user="volunteer")
        assert (found.returncode, expected in found.stdout) == (0, True), found

    assert volunteer.end(signal.SIGTERM) == 0
    until_printed(founder, r"^waiting: attic \(layers \d:\d\) was paused or stopped")
    wait_until(lambda: not shown()["is_ready"])
    volunteer = guide.type("volunteer$ dsd-node start")
    until_printed(volunteer, r"^this node: needed", count=2)
    wait_until(lambda: shown()["is_ready"])
    [attic] = [machine for machine in shown()["machines"] if machine["name"] == "attic"]
    assert attic["memory_bytes"] == int(float(MEMORY_GIB) * 2**30)
    assert set(re.findall(r"\d+\.\d+\.\d+\.\d+", visit("/status.json"))) == {server}

    assert guide.type("user$ dsd-client status").returncode == 0
    answer = guide.type("user$ dsd-client chat", "--max-new-tokens", "8")
    assert (answer.returncode, bool(answer.stdout.strip())) == (0, True), answer.stderr
    until_printed(volunteer, r"^served: \d+ requests? and \d+ tokens in ")
    print(founder.log, volunteer.log, lacking.stdout, status.stdout, sep="\n\n")
    assert re.findall(r"Traceback|\[error", founder.log + volunteer.log) == []
