"""Events while `dsd up` runs: a drafter arrives, settings change, and machines pause, lose power or are walled in."""

import json
import subprocess
import sys
import time

from tests.engine.weights.gguf import tiny_models
from tests.faults.home.machines import MODEL, lan  # noqa: F401
from tests.faults.nat.programs import wait_until

# ruff: noqa: F811

WHOLE_MODEL_GIB = "1"
ASK = """
import json, sys, urllib.error, urllib.request
body = json.dumps({"prompt": "a b a b a", "max_tokens": 24, "temperature": 0}).encode()
request = urllib.request.Request("http://127.0.0.1:4180/v1/completions", body, {"Content-Type": "application/json"})
try:
    print(json.load(urllib.request.urlopen(request))["usage"]["completion_tokens"])
except urllib.error.HTTPError as error:
    print(error.code, json.load(error)["error"]["message"])
"""
STREAM = """
import json, urllib.request
body = json.dumps({"prompt": "a b a b a", "max_tokens": 400, "temperature": 0, "stream": True}).encode()
request = urllib.request.Request("http://127.0.0.1:4180/v1/completions", body, {"Content-Type": "application/json"})
for line in urllib.request.urlopen(request):
    print(line.decode(), end="", flush=True)
"""
SWARM = "import urllib.request; print(urllib.request.urlopen('http://127.0.0.1:4180/v1/dsd/swarm').read().decode())"


def ask(machine):
    return machine.host.run(sys.executable, "-c", ASK).strip()


def swarm_of(machine):
    return json.loads(machine.host.run(sys.executable, "-c", SWARM))


def test_a_drafter_reaches_every_gateway_without_a_restart_and_can_be_turned_off(lan):
    desk, laptop = lan.machine("desk", WHOLE_MODEL_GIB), lan.machine("laptop", WHOLE_MODEL_GIB)
    laptop.environment["HF_HOME"] = str(laptop.directory / "cache")
    # Left to itself, a gateway drafts only where it has measured a gain, which depends on the host's load.
    laptop.environment |= {"DSD_SPECULATION": "blocking", "DSD_LOOKAHEAD": "3"}
    target = tiny_models.write("llama", desk.directory / "target.gguf", chat=True)
    drafter = tiny_models.write("llama", desk.directory / "small.gguf", chat=True)
    first = desk.up(str(target), "--drafter", str(drafter))
    second = laptop.up(*first.invitations[0])
    second.wait_for(r"^drafter: fetching small.gguf \(.* MiB\) from another machine")
    for up in (first, second):
        up.wait_for("^drafter: small.gguf is in use")
    pids = laptop.state["pids"]
    assert ask(laptop).isdecimal()
    drafts = swarm_of(laptop)["drafts"]
    assert (drafts["source"], drafts["tokens_per_round"] > 1) == ("small.gguf", True)
    wait_until(lambda: "tokens per round" in laptop.state["drafts"])
    assert "\ndrafts: small.gguf, " in laptop.dsd("status").stdout

    assert laptop.dsd("up", "--drafter", "none").returncode == 0
    wait_until(lambda: laptop.state["drafts"].startswith("none"))
    refused = laptop.dsd("up", "--drafter", "./missing.gguf")
    assert (refused.returncode, "there is no file" in refused.stderr) == (5, True)
    assert (ask(laptop).isdecimal(), laptop.state["pids"]) == (True, pids)


def test_settings_change_while_it_runs_and_a_refused_one_changes_nothing(lan):
    pc = lan.machine("pc")
    up = pc.up(MODEL)
    up.wait_for("^waiting: no node holds layers")
    pids = pc.state["pids"]
    applied = pc.dsd("up", "--memory", "1GB")
    assert applied.returncode == 0, applied.stderr
    up.wait_for("^ready: ")
    up.wait_for("^context: .* tokens")

    refused = pc.dsd("up", "--memory", "20MB")
    assert (refused.returncode, refused.stderr.count("\n"), "stay as they were" in refused.stderr) == (15, 1, True)
    assert json.loads((pc.home / "setup.json").read_text())["options"] == {"memory": "1"}
    assert "3 + 4 = 7" in pc.dsd("chat", "Mia has 3 shells and finds 4 more. How many shells does she have?").stdout
    assert pc.state["pids"] == pids
    assert "in use" in pc.dsd("rm", MODEL).stderr
    assert "node: " in pc.dsd("logs").stdout


def test_a_machine_that_pauses_or_loses_power_is_named_everywhere(lan):
    desk, laptop = lan.machine("desk"), lan.machine("laptop")
    first = desk.up(MODEL)
    second = laptop.up(*first.invitations[0])
    first.wait_for("^ready: ")
    wait_until(lambda: laptop.state["is_needed"])
    assert laptop.dsd("pause").stderr.startswith("warning: the other machines cannot hold the model")
    first.wait_for(r"^waiting: laptop \(layers .*\) was paused or stopped at \d\d:\d\d; run `dsd resume`")
    answer = ask(desk)  # Only a paused machine is not waited for.
    assert (answer.startswith("503 laptop "), "was paused" in answer) == (True, True), answer
    laptop.dsd("resume")
    first.wait_for("^ready: ", times=2)

    laptop.host.configure("link set wan down")
    second.kill()
    cut_at, named = time.monotonic(), "stopped answering at "
    first.wait_for(f"^waiting: laptop .*{named}.*`dsd up`")
    print(f"named after {time.monotonic() - cut_at:.1f} s")
    assert named in swarm_of(desk)["outage"]
    status = desk.dsd("status")
    assert (named in status.stdout, named in status.stderr, "--layers" in status.stderr) == (True, True, False)


def test_a_stream_names_a_machine_that_is_lost_in_mid_answer_and_resumes_on_its_return(lan):
    desk, laptop = lan.machine("desk", WHOLE_MODEL_GIB), lan.machine("laptop", WHOLE_MODEL_GIB)
    model = str(tiny_models.write("llama", desk.directory / "target.gguf", chat=True))
    desk.environment |= {"DSD_LAYERS": "0:2", "DSD_SPECULATION": "off"}
    laptop.environment["DSD_LAYERS"] = "2:5"
    first = desk.up(model)
    laptop.up(*first.invitations[0])
    first.wait_for("^ready: ")
    with desk.start(sys.executable, "-c", STREAM, stdout=subprocess.PIPE) as stream:
        next(line for line in stream.stdout if line.startswith("data: "))
        laptop.host.filter("oifname wan drop")
        cut_at = time.monotonic()
        waiting = next(line for line in stream.stdout if line.startswith(": waiting: "))
        print(f"named after {time.monotonic() - cut_at:.1f} s")
        laptop.host.run("nft", "flush", "ruleset")
        rest = stream.stdout.read()
    assert waiting.startswith(": waiting: laptop (layers 2:5) stopped answering at ")
    assert (": resumed\n" in rest, rest.endswith("data: [DONE]\n\n")) == (True, True), rest[-300:]


def test_a_firewall_is_suggested_if_multicast_passes_and_connections_do_not(lan):
    desk, laptop = lan.machine("desk"), lan.machine("laptop")
    for machine in (desk, laptop):
        machine.host.filter("oifname wan tcp dport 4100 drop")
    first = desk.up(MODEL)
    second = laptop.up(*first.invitations[0])
    for up, other in ((first, laptop), (second, desk)):
        up.wait_for(f"the machine at {other.host.ip} is on this LAN, but takes no connection; allow TCP ports 4100 and 4110")
