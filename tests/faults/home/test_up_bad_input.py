"""`dsd up` among other swarms, other programs and crashes."""

import shutil
import signal
import subprocess
import sys

import psutil
import pytest

from tests.faults.home.machines import MODEL, lan  # noqa: F401
from tests.faults.nat.programs import SECONDS, wait_until

# ruff: noqa: F811

QUESTION = "Mia has 3 shells and finds 4 more. How many shells does she have?\n"
WHOLE_MODEL_GIB = "1"
OCCUPY_PORTS = """
import socket, sys
held = [socket.create_server(("127.0.0.1", port)) for port in (4100, 4180)]
print(flush=True)
sys.stdin.read()
"""
POST = """
import sys, urllib.error, urllib.request
request = urllib.request.Request(sys.argv[1], method="POST", headers={"x-api-key": key for key in sys.argv[2:]})
try:
    print(urllib.request.urlopen(request, timeout=30).read().decode())
except urllib.error.HTTPError as error:
    print(error.code, error.read().decode())
"""
NGINX = """
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
    access_log off;
    server { listen 8080; location / { proxy_pass http://127.0.0.1:4180; } }
    server {
        listen 8081;
        location / { proxy_pass http://127.0.0.1:4180; proxy_http_version 1.1; proxy_set_header X-Forwarded-For $remote_addr; }
    }
}
"""


def assert_answers(machine):
    chat = machine.dsd("chat", "--max-new-tokens", "8", stdin=QUESTION)
    assert (chat.returncode, bool(chat.stdout.strip())) == (0, True), chat.stderr


def has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_two_swarms_on_one_lan_stay_apart_even_if_one_dials_the_other(lan):
    ours, joiner, neighbour = lan.machine("ours"), lan.machine("joiner"), lan.machine("neighbour", WHOLE_MODEL_GIB)
    first, other = ours.up(MODEL), neighbour.up(MODEL)
    second = joiner.up(*first.invitations[0])
    for up in (second, other):
        up.wait_for("^ready: ")
    assert neighbour.dsd("down").returncode == 0
    neighbour.up("--join", ours.host.ip).wait_for("^ready: ")

    assert ours.peers() == ["joiner", "ours"]
    assert neighbour.peers() == ["neighbour"]


def test_without_multicast_the_message_asks_for_a_host_and_a_host_or_a_token_joins(lan):
    founder, by_host, by_token = map(lan.machine, ("founder", "by-host", "by-token"))
    for machine in (founder, by_host, by_token):
        machine.host.filter("udp dport 5353 drop")
    first = founder.up(MODEL)
    without_host, with_host = first.invitations
    assert with_host == ["--join", f"{first.code}@{founder.host.ip}"]

    alone = by_host.up(*without_host)
    alone.wait_for("^waiting: .*multicast is blocked.*CODE@HOST")
    assert "serving" not in alone.output
    assert by_host.dsd("status").returncode == 3
    assert by_host.dsd("down").returncode == 0
    by_host.up(*with_host).wait_for("^ready: ")

    token = (founder.home / "node" / "swarm.token").read_text().split()[0]
    third = by_token.up("--join", token)
    third.wait_for("^serving: ")
    assert third.invitations[0][1].startswith("dsd1")
    assert by_token.peers() == ["by-host", "by-token", "founder"]
    assert_answers(by_token)


def test_up_survives_taken_ports_a_second_instance_and_crashed_children(lan, true_starts):
    pc = lan.machine("pc", WHOLE_MODEL_GIB)
    with pc.start(sys.executable, "-c", OCCUPY_PORTS, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other_program:
        other_program.stdout.readline()
        refused = pc.dsd("up", MODEL, "--port", "4180")
        assert (refused.returncode, refused.stderr.count("\n"), "port 4180" in refused.stderr) == (12, 1, True)

        up = pc.up(MODEL)
        up.wait_for("^ready: chat at http://127.0.0.1:4181 ")
        assert up.invitations[1] == ["--join", f"{up.code}@{pc.host.ip}:4101"]
        assert up.output.count("note: another program uses port") == 2

    again, changed = pc.dsd("up"), pc.dsd("up", "--new")
    assert (again.returncode, "already running" in again.stdout, up.code in again.stdout) == (0, True, True)
    assert (changed.returncode, "dsd down" in changed.stderr) == (2, True)

    for child in pc.state["pids"].values():
        psutil.Process(child).kill()
    up.wait_for("^restarting: the (node|gateway) stopped.*signal 9", times=2)
    up.wait_for("^ready: ", times=2)
    assert_answers(pc)

    orphans = up.descendants
    up.process.kill()
    pc.up().wait_for("^ready: chat at http://127.0.0.1:4180 ")
    assert all(map(has_ended, orphans))


def test_pause_frees_the_memory_and_a_mistyped_model_loses_nothing(lan):
    pc = lan.machine("pc", WHOLE_MODEL_GIB)
    up = pc.up(MODEL)
    up.wait_for("^ready: ")
    node = psutil.Process(pc.state["pids"]["node"])
    holders = node.children(recursive=True)
    assert holders

    assert pc.dsd("pause").stdout.startswith("paused: ")
    wait_until(lambda: all(map(has_ended, holders)), seconds=5)
    assert "\nthis machine: paused" in pc.dsd("status").stdout
    assert pc.dsd("resume").returncode == 0
    up.wait_for("^serving: ", times=2)
    assert_answers(pc)
    up.process.send_signal(signal.SIGTERM)
    assert up.process.wait(SECONDS) == 0

    mistyped = pc.dsd("up", "./no/such/model.gguf")
    assert (mistyped.returncode, mistyped.stderr.count("\n"), "no/such" in mistyped.stderr) == (5, 1, True)
    resumed = pc.up()
    resumed.wait_for(f"^serving: layers 0:8 of {MODEL}")
    assert resumed.code == up.code


@pytest.mark.skipif(shutil.which("nginx") is None, reason="nginx is not installed")
def test_a_reverse_proxy_on_the_same_machine_does_not_hand_out_the_code(lan):
    pc, visitor = lan.machine("pc"), lan.machine("visitor")
    up = pc.up(MODEL)
    up.wait_for("^page: ")
    (pc.directory / "nginx.conf").write_text(NGINX)
    with pc.start("nginx", "-p", str(pc.directory), "-c", "nginx.conf", "-e", "stderr") as nginx:
        try:
            wait_until((pc.directory / "nginx.pid").exists)
            for port in (8080, 8081):
                answer = visitor.host.run(sys.executable, "-c", POST, f"http://{pc.host.ip}:{port}/v1/dsd/machine/invite")
                assert (answer[:3], "not_owner" in answer) == ("403", True)
        finally:
            nginx.terminate()
    invite = sys.executable, "-c", POST, "http://127.0.0.1:4180/v1/dsd/machine/invite"
    assert pc.host.run(*invite).startswith("403")
    assert up.code in pc.host.run(*invite, up.wait_for("#owner=(.*)"))


def test_a_service_keeps_the_key_and_the_pause_and_prints_no_secret(lan):
    pc, phone, key = lan.machine("pc"), lan.machine("phone"), "the-owner-s-key"
    controls = f"http://{pc.host.ip}:4180/v1/dsd/machine"
    by_hand = pc.up(MODEL, "--host", "0.0.0.0", "--api-key", key)
    assert pc.opened_pages == [(pc.home / "open-page.html").as_uri()]
    processes = psutil.Process(by_hand.process.pid), *by_hand.descendants
    assert not [each for each in processes if key in " ".join(each.cmdline())]
    assert '"is_paused":true' in phone.host.run(sys.executable, "-c", POST, f"{controls}/pause", key)
    assert pc.dsd("down").returncode == 0

    service = pc.up("--service")
    service.wait_for("^(page|paused): ", times=2)
    assert phone.host.run(sys.executable, "-c", POST, f"{controls}/invite").startswith("401")
    assert by_hand.code in phone.host.run(sys.executable, "-c", POST, f"{controls}/invite", key)
    written = service.output + (pc.home / "dsd.log").read_text()
    assert (by_hand.code in written, key in written, len(pc.opened_pages)) == (False, False, 1)
