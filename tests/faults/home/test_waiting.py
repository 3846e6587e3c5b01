"""Nodes and gateways that start too early, and nodes that are of no use, as processes in a network namespace."""

import json
import shutil
import signal
import sys
from contextlib import closing

import pytest

from dsd_core.membership.table import MOVE_SECONDS
from dsd_core.network.identity import Identity
from tests.faults.nat.network import internet_or_skip
from tests.faults.nat.programs import Programs, wait_until

Q8, F16 = "dsd-embedded:Q8_0", "dsd-embedded:F16"
FIRST, SECOND = "127.0.0.1:4100", "127.0.0.1:4101"
FETCH = """
import json, sys, urllib.request, urllib.error
request = urllib.request.Request(sys.argv[1], sys.argv[2].encode() or None, {"Content-Type": "application/json"})
try:
    response = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60)
except urllib.error.HTTPError as error:
    response = error
print(json.dumps([response.status, response.read().decode()]))
"""


@pytest.fixture
def internet(tmp_path):
    with closing(internet_or_skip(tmp_path)) as internet:
        yield internet


@pytest.fixture
def host(internet):
    """A machine with only a loopback interface."""
    return internet.namespace()


@pytest.fixture
def programs(host, tmp_path):
    with closing(Programs(tmp_path)) as programs:
        yield programs


def until(program, event, **fields):
    """Return the program's next event of this kind that has these fields. It must not get ready before."""
    while not (message := program.next_message()).items() >= {"event": event, **fields}.items():
        assert message["event"] != "ready", program.log
    return message


def fetch(host, url, body=None):
    return json.loads(host.run(sys.executable, "-I", "-c", FETCH, url, json.dumps(body) if body else ""))


def status(programs, host, *options):
    done = programs.run(host, "dsd_client", "status", "--json", *options)
    return done.returncode, json.loads(done.stdout)


def test_a_swarm_forms_when_everything_starts_in_the_wrong_order(host, programs):
    gateway = programs.start(host, "dsd_client", "serve", "--wait", "--json", "--join", FIRST, "--drafter", "ngram")
    second = programs.node(host, "--wait", "--join", FIRST, "--listen", SECOND, "--layers", "0:2")
    url = until(gateway, "listening")["url"]
    cause = until(gateway, "waiting", reason="peers")["message"]
    assert FIRST in cause
    assert FIRST in until(second, "waiting", reason="peers")["message"]
    assert [fetch(host, url + path)[0] for path in ("/", "/health", "/metrics", "/v1/dsd/swarm")] == [200] * 4
    chat = {"model": "any", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 2}
    requests = {"/ready": None, "/v1/models": None, "/v1/chat/completions": chat, "/v1/messages": chat}
    requests |= {"/v1/responses": {"input": "hi"}, "/completion": {"prompt": "hi"}, "/tokenize": {"content": "hi"}}
    for path, body in requests.items():
        code, text = fetch(host, url + path, body)
        assert (path, code, cause in text) == (path, 503, True)

    assert programs.node(host, "--model", Q8, "--layers", "0:1").ready
    assert until(second, "loading")["layers"] == [0, 2]
    assert until(second, "ready")["model"] == Q8
    wait_until(lambda: "no node holds layers 2:" in fetch(host, f"{url}/ready")[1])
    until(gateway, "waiting", reason="layers")

    assert programs.node(host, "--join", FIRST, "--listen", "127.0.0.1:4102").ready
    assert until(gateway, "ready")["model"] == Q8
    assert fetch(host, f"{url}/ready")[0] == 200
    assert fetch(host, f"{url}/v1/completions", {"prompt": "Question:", "max_tokens": 2})[0] == 200
    assert gateway.end(signal.SIGTERM) == 0
    assert "Traceback" not in gateway.log + second.log
    assert "toy model" not in gateway.log + second.log


def test_a_node_joins_when_its_network_comes_up(internet, programs):
    home, laptop = internet.home(), internet.namespace()
    desktop = home.host()
    token = programs.node(desktop, "--model", Q8, "--layers", "0:4", "--listen", "0.0.0.0:4100", "--no-lan").ready["join"]
    node = programs.node(laptop, "--wait", "--join", token, "--layers", "4:8", "--no-lan", "--no-port-mapping")
    assert desktop.ip in until(node, "waiting", reason="peers")["message"]
    home.admit(laptop)
    assert until(node, "ready")["address"] == f"{laptop.ip}:4100"
    wait_until(lambda: status(programs, desktop, "--join", token)[0] == 0, seconds=30)


def test_a_node_with_a_model_starts_alone_and_reports_the_silent_seed(host, programs):
    node = programs.node(host, "--wait", "--model", Q8, "--join", SECOND)
    assert "starts alone" in until(node, "waiting", reason="peers")["message"]
    assert programs.node(host, "--model", Q8, "--layers", "0:4", "--listen", SECOND).ready
    until(node, "ready")


def test_all_commands_wait_for_a_vpn_address(host, programs):
    vpn = "100.64.0.7"
    node = programs.node(host, "--wait", "--model", Q8, "--listen", f"{vpn}:4100", "--no-lan")
    relay = programs.relay(host, "--wait", "--listen", f"{vpn}:4200")
    serve = "serve", "--wait", "--json", "--host", vpn, "--api-key", "key", "--join", f"{vpn}:4100", "--drafter", "ngram"
    gateway = programs.start(host, "dsd_client", *serve)
    for program in (node, relay, gateway):
        assert vpn in until(program, "waiting", reason="address")["message"]
    host.configure(f"address add {vpn}/32 dev lo")
    for program in (node, relay, gateway):
        until(program, "ready")


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 0), (signal.SIGINT, 130)])
def test_waiting_commands_stop_on_a_signal(host, programs, number, code):
    node = programs.node(host, "--wait", "--join", SECOND)
    gateway = programs.start(host, "dsd_client", "serve", "--wait", "--json")
    for program in (node, gateway):
        until(program, "waiting", reason="peers")
        assert program.end(number) == code
        assert "Traceback" not in program.log


def test_permanent_errors_exit_despite_wait(host, programs):
    assert programs.node(host, "--model", Q8).ready
    for code, arguments in [
        (12, ("dsd_node", "start", "--model", Q8)),
        (5, ("dsd_node", "start", "--model", "/no/such/model", "--listen", SECOND)),
        (5, ("dsd_client", "serve", "--model", "/no/such/model", "--join", FIRST)),
        (2, ("dsd_client", "serve", "--timeout", "0")),
    ]:
        done = programs.run(host, *arguments, "--wait")
        assert (done.returncode, "Traceback" in done.stderr) == (code, False), done


def test_a_node_without_a_model_warns_that_it_serves_the_toy_model(host, programs):
    node = programs.start(host, "dsd_node", "start")
    wait_until(lambda: "try: " in node.log)
    assert "serves the toy model" in node.log
    assert "untested" not in node.log
    assert "toy model" in programs.run(host, "dsd_node", "plan").stderr


def test_another_quantisation_is_named_by_the_node_and_by_status(host, programs):
    assert programs.node(host, "--model", Q8, "--layers", "0:2").ready
    other = programs.node(host, "--model", F16, "--layers", "2:8", "--join", FIRST, "--listen", SECOND)
    assert other.ready
    wait_until(lambda: f"the node at {FIRST} serves {Q8!r}" in other.log)
    code, listed = status(programs, host, "--join", FIRST, "--model", Q8)
    [refused] = [peer for peer in listed["peers"] if peer["address"] == SECOND]
    assert (code, refused["state"]) == (9, "refused")
    assert f"{F16!r}, another quantisation" in refused["problem"]
    code, unnamed = status(programs, host, "--join", FIRST)  # Without --model, it takes the model of the swarm's host.
    assert (code, [peer["address"] for peer in unnamed["peers"] if peer["state"] == "refused"]) == (9, [SECOND])


@pytest.mark.parametrize("by_token", [False, True])
def test_a_copied_key_is_an_error_and_a_nodes_own_address_is_not(host, programs, tmp_path, by_token):
    Identity.load_or_create(tmp_path / "original")
    copy = shutil.copytree(tmp_path / "original", tmp_path / "copy")
    options = "--model", Q8, "--listen", "0.0.0.0:4100", "--data-dir", str(tmp_path / "original"), "--no-lan"
    original = programs.node(host, *options, "--layers", "0:8", "--join", "127.0.0.2:4100")
    assert original.ready
    join = original.ready["join"] if by_token else FIRST
    options = "--model", Q8, "--layers", "2:4", "--listen", SECOND, "--data-dir", str(copy), "--join", join
    done = programs.run(host, "dsd_node", "start", "--wait", *options)
    assert (done.returncode, f"the node at {FIRST} has the same key" in done.stderr) == (2, True), done
    assert "ready" not in done.stderr
    assert status(programs, host, "--join", FIRST)[0] == 0


def test_copies_that_join_through_a_third_node_are_named_by_status(host, programs, tmp_path):
    Identity.load_or_create(tmp_path / "4101")
    shutil.copytree(tmp_path / "4101", tmp_path / "4102")
    assert programs.node(host, "--model", Q8).ready
    copies = [
        programs.node(host, "--join", FIRST, "--listen", f"127.0.0.1:{port}", "--data-dir", str(tmp_path / port))
        for port in ("4101", "4102")
    ]
    # The third node refuses a return to the previous address for MOVE_SECONDS, which can hide the conflict that long.
    wait_until(lambda: any("uses this node's key" in copy.log for copy in copies), seconds=MOVE_SECONDS + 60)
    wait_until(lambda: "two nodes use this key" in str(status(programs, host, "--join", FIRST)[1]["peers"]), seconds=30)


@pytest.mark.parametrize(
    ("keeps_key", "restart", "cause"),
    [(False, (), "has another key"), (True, ("--private",), "this swarm is private"), (True, (), "belongs to another swarm")],
)
def test_a_stale_join_token_is_reported_with_its_cause(host, programs, tmp_path, keeps_key, restart, cause):
    founder = programs.node(host, "--model", Q8, "--private", "--data-dir", str(tmp_path / "founder"))
    token = founder.ready["join"]
    founder.end()
    for name in ("swarm.token", *(() if keeps_key else ("identity.key",))):
        (tmp_path / "founder" / name).unlink()
    assert programs.node(host, "--model", Q8, *restart, "--data-dir", str(tmp_path / "founder")).ready

    done = programs.run(host, "dsd_node", "start", "--join", token, "--listen", SECOND)
    assert (done.returncode, "out of date" in done.stderr, cause in done.stderr) == (3, True, True), done
    done = programs.run(host, "dsd_client", "serve", "--wait", "--join", token)
    assert (done.returncode, FIRST in done.stderr) == (4, True), done
    alone = programs.node(host, "--model", Q8, "--layers", "2:4", "--join", token, "--listen", SECOND)
    assert alone.ready
    wait_until(lambda: cause in alone.log, seconds=30)
    wait_until(lambda: "join token is out of date" in str(status(programs, host, "--join", alone.ready["join"])[1]), seconds=30)
