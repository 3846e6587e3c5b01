"""Two PCs that share a model under the previous release are upgraded one after the other."""

# ruff: noqa: F811

import json
import shutil
import time

import pytest

from dsd_engine.loader.find import find_model
from dsd_engine.weights import toy_model
from tests.faults.home.machines import MODEL, lan  # noqa: F401
from tests.faults.nat.programs import SECONDS
from tests.releases import QUESTION, ROOT

PREVIOUS, PREVIOUS_COMMIT = "0.13.0", "5de97c0c"
"""The last release of another protocol."""
HALF_UPGRADED_SECONDS = 45
"""The time includes the 30 gossip rounds until a swarm is calm. tests/node/test_other_protocols.py simulates longer waits."""


def run(machine, *words):
    done = machine.dsd(*words)
    assert done.returncode == 0, done.stderr
    return done.stdout


def ask(machine, join):
    """Send a request from `dsd-client`, and return the finished command."""
    launcher, machine.program[-1] = machine.program[-1], "dsd_client"
    done = machine.dsd("generate", "--json", "--drafter=none", "--max-new-tokens=12", "--join", join, QUESTION)
    machine.program[-1] = launcher
    return done


def assert_request_says(machine, join, words):
    """Start a request, and end it once it has printed `words`. It may go on waiting for a machine that it has used."""
    launcher, machine.program[-1] = machine.program[-1], "dsd_client"
    request = machine.up("--drafter=none", "--join", join, QUESTION, command="generate")
    machine.program[-1] = launcher
    request.wait_for(words)
    request.kill()


def answer(machine, join):
    done = ask(machine, join)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["token_ids"]


def write_model(folder):
    """Write the toy model as a GGUF file, which peers share, with a tokenizer that such a file can state. Return its path."""
    shutil.copytree(toy_model.TARGET, folder, ignore=shutil.ignore_patterns("SHA256SUMS"))
    tokenizer = json.loads((folder / "tokenizer.json").read_text("utf-8"))
    tokenizer["pre_tokenizer"] = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": True}
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
    weights, path = find_model(f"{folder}:F16").weights, folder / "toy-F16.gguf"
    with path.open("wb") as file:
        file.write(weights.file.beginning(weights.header.nbytes))
        for tensor in weights.tensors.values():
            file.seek(tensor.start)
            file.write(weights.file.read(tensor.start, tensor.nbytes))
        file.truncate(weights.file.size)
    return str(path)


def hide(folder, machine):
    """Cover a folder in the mount namespace that each command of `machine` has, so that it must download the model."""
    machine.program[:0] = "sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"', str(folder)


def invite(founder, name):
    return json.loads(run(founder, "invite", name, "--json"))["join"]


def split(machine):
    return {peer["name"]: peer["layers"] for peer in json.loads(run(machine, "status", "--json"))["peers"]}


def stored_layers(machine):
    """Return the inode of each span file, and of each link by which the founder reads its own file in place."""
    files = machine.directory.glob("hf/dsd/spans/*/*")
    return {path: path.stat().st_ino for path in files if path.suffix in (".gguf", ".link")}


def upgrade(machine, running):
    """Follow the upgrade notes, and return the new `dsd up` once it serves."""
    run(machine, "down")
    running.process.wait(SECONDS)
    machine.install(ROOT)
    upgraded = machine.up()
    upgraded.wait_for("^serving: ")
    return upgraded


@pytest.mark.usefixtures("wheel")
@pytest.mark.parametrize("released", [PREVIOUS_COMMIT], indirect=True)
@pytest.mark.parametrize("order", [("desktop", "laptop"), ("laptop", "desktop")], ids=["founder first", "founder last"])
def test_two_pcs_keep_their_model_split_and_invitations_through_an_upgrade(lan, released, order):
    machines = {name: lan.machine(name) for name in ("desktop", "laptop", "guest")}
    desktop, laptop, guest = machines.values()
    for machine in machines.values():
        machine.environment["HF_HOME"] = str(machine.directory / "hf")
        machine.install(released)
    model = write_model(desktop.directory / "toy")
    for machine in laptop, guest:
        hide(desktop.directory / "toy", machine)
    running = {"desktop": desktop.up(model, "--drafter=none", "--no-browser")}
    running["desktop"].wait_for("^serving: ")
    running["laptop"] = laptop.up(*running["desktop"].invitations[0], "--drafter=none", "--no-browser")
    running["laptop"].wait_for("^ready: ")
    welcome, revoked = invite(desktop, "ann"), invite(desktop, "bob")
    run(desktop, "revoke", "bob")
    tokens, spans = answer(guest, welcome), split(desktop)
    stored = {name: stored_layers(machines[name]) for name in order}
    assert len(spans) == 2
    assert stored["laptop"]

    first, last = (machines[name] for name in order)
    upgraded = upgrade(first, running[order[0]])
    began_at = time.monotonic()
    too_old = f"{order[1]} runs DSD {PREVIOUS}, which is too old for this machine; upgrade DSD there"
    upgraded.wait_for(too_old)
    for command in "status", "doctor":
        done = first.dsd(command)
        said = " ".join((done.stdout + done.stderr).split())
        assert done.returncode != 0
        assert all(words in said for words in (order[1], f"runs DSD {PREVIOUS}", "upgrade"))
        assert "add a machine" not in said
    assert_request_says(guest, welcome, f"{order[0]} runs DSD .*, which is too new for this machine; upgrade DSD here")
    guest.install(ROOT)
    assert_request_says(guest, welcome, too_old)
    time.sleep(max(0.0, began_at + HALF_UPGRADED_SECONDS - time.monotonic()))
    assert {name: stored_layers(machines[name]) for name in order} == stored
    assert upgraded.output.count("serving: ") == 1

    upgrade(last, running[order[1]]).wait_for("^ready: ")
    upgraded.wait_for("^ready: ")
    assert split(desktop) == split(laptop) == spans
    assert {name: stored_layers(machines[name]) for name in order} == stored
    assert answer(guest, welcome) == tokens
    assert "revoked the invitation of bob" in ask(guest, revoked).stderr
    assert all(name in run(desktop, "invitations") for name in ("ann", "bob"))
