"""`dsd up` and the commands that control it, on loopback."""

import os
import socket

import pytest

from tests.faults.windows.smoke.programs import IS_WINDOWS, MODEL, Program, eventually, have_ended, run, start_node

IS_ISOLATED = "SMOKE_NETWORK_IS_ISOLATED" in os.environ


@pytest.fixture
def swarm():
    """The arguments that choose a swarm. A new one has a join code and so uses mDNS, which needs a network of our own."""
    if IS_ISOLATED:
        yield [MODEL]
    else:
        with start_node("--json") as node:
            yield ["--join", node.ready()["join"]]


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def test_up_serves_pauses_resumes_and_exits_with_its_console(swarm, folder):
    def dsd(*arguments, typed=b""):
        done = run("-m", "dsd_launcher", *arguments, "--data-dir", folder / "home", input=typed)
        assert done.returncode == 0, done.stderr
        return done.stdout.decode()

    up = ["-m", "dsd_launcher", "up", "--no-browser", "--data-dir", folder / "home"]
    with Program(*up, *swarm, "--name", "Zoë 测试", "--listen", f"127.0.0.1:{free_port()}", "--port", "0") as first:
        first.wait_for("ready: ")
        first.wait_for("serving")
        assert "shells" in dsd("chat", typed=b"Mia has 3 shells and finds 4 more. How many shells does she have?\n")
        assert "this machine: serving" in dsd("status")
        assert dsd("pause").startswith("paused")
        assert dsd("resume").startswith("resumed")
        first.send("ctrl-c")
        assert first.wait() == 130
        assert "restarting" not in first.log

    with Program(*up) as resumed:
        resumed.wait_for("ready: ")
        descendants = resumed.descendants
        resumed.send("close")
        assert resumed.wait() == 0 or IS_WINDOWS  # Windows may kill the virtual environment's launcher first.
        eventually(lambda: have_ended(descendants), 30)
        assert "Traceback" not in resumed.log


def test_a_second_model_is_served_beside_the_first_and_ends_with_it(folder):
    """Only a private swarm has a second node. DSD_NO_LAN keeps this one from using mDNS."""
    home, second = ["--data-dir", folder / "home"], "dsd-embedded-drafter:F16"
    ports = ["--listen", f"127.0.0.1:{free_port()}", "--port", "0"]
    with Program("-m", "dsd_launcher", "up", MODEL, "--also", second, "--no-browser", *home, *ports) as up:
        up.wait_for("ready: ")  # The second node starts only after the first, and each start is slow under Wine.
        up.wait_for("with a context of")
        eventually(lambda: f"also: {second} runs on" in run("-m", "dsd_launcher", "status", *home).stdout.decode())
        descendants = up.descendants
        up.send("ctrl-c")
        assert up.wait() == 130
        eventually(lambda: have_ended(descendants), 30)
        assert "Traceback" not in up.log
