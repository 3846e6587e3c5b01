"""The client command in a node's ready message works as printed, and `status` tells stages, drafters and relays apart."""

import json
import shlex
import subprocess

import pytest

from dsd_core.errors import ModelNotFound, VocabularyMismatch
from tests.end_to_end.conftest import SECONDS, Commands
from tests.faults.nat.programs import wait_until


def start(commands, *arguments):
    """Start a node, and return its join token and the command that it suggests."""
    node = commands.start("dsd-node", "start", "--listen", "127.0.0.1:0", *arguments)
    printed = []
    for line in node.stderr:
        printed.append(line)
        if line.startswith("try: "):
            [token] = [each.split()[-1] for each in printed if each.startswith("join with")]
            return token, line.removeprefix("try: ")
    pytest.fail("".join(printed))


def chat(command, home):
    """Run a chat command for one short answer with an empty data directory, and return its stderr."""
    elsewhere = Commands(home)
    try:
        client = elsewhere.start(*shlex.split(command), stdin=subprocess.PIPE)
        out, err = client.communicate("hello\n/stats\n", timeout=SECONDS)
    finally:
        elsewhere.stop()
    assert client.returncode == 0, err
    assert out.strip()
    assert "TTFT" in err
    return err


@pytest.fixture(autouse=True)
def short_answers(monkeypatch):
    monkeypatch.setenv("DSD_MAX_NEW_TOKENS", "4")


@pytest.mark.faults("commands")
@pytest.mark.parametrize("option", ["", "--private", "--insecure-loopback"])
def test_the_printed_command_starts_a_working_chat(commands, target, tmp_path, option):
    model = tmp_path / "my model's files"
    model.symlink_to(target.directory)
    token, command = start(commands, "--model", str(model), *option.split())
    assert token not in command or not option
    chat(command.replace("TOKEN", token), tmp_path / "home")


@pytest.mark.faults("commands")
def test_a_drafters_printed_command_starts_a_working_chat(commands, target, drafter, tmp_path):
    token, _ = start(commands, "--model", str(target))
    own, command = start(commands, "--role", "drafter", "--model", str(drafter), "--join", token, "--data-dir", str(tmp_path))
    assert "--drafter swarm" in command
    assert "does not speak this protocol" not in chat(command, tmp_path / "home")
    status = json.loads(commands.run("dsd-client", "status", "--join", own, "--json").out)
    assert ([peer["state"] for peer in status["peers"]], len(status["drafters"])) == (["serving"], 1)


@pytest.mark.faults("commands")
def test_a_drafter_chooses_its_model_for_the_swarm_and_says_when_a_client_uses_it(commands, tmp_path):
    token, _ = start(commands, "--model", "dsd-embedded:Q8_0")
    directory = str(tmp_path / "drafter")
    _, command = start(commands, "--role", "drafter", "--join", token, "--data-dir", directory)

    def says(text):
        return text in commands.run("dsd-node", "status", "--data-dir", directory).out

    # The state file lags by a gossip round, and can say "unused" while it still says "loading".
    wait_until(lambda: says("node: serving the draft model 'dsd-embedded-drafter:Q8_0'"))
    wait_until(lambda: says("this node: unused; it awaits a client with --drafter swarm"))
    printed = chat(command, tmp_path / "home")
    assert ("drafting with n-gram lookup" in printed, "left out" in printed) == (False, False), printed
    wait_until(lambda: says("this node: in use"))


@pytest.mark.faults("commands")
def test_a_drafter_that_no_client_could_use_is_refused(commands, target, tmp_path):
    token, _ = start(commands, "--model", str(target))
    drafter = ["dsd-node", "start", "--role=drafter", "--listen=127.0.0.1:0", "--join", token, "--data-dir", str(tmp_path)]
    unnamed, unfit = commands.run(*drafter), commands.run(*drafter, "--model", "dsd-embedded-drafter:Q8_0")
    assert (unnamed.code, "knows no draft model" in unnamed.err) == (ModelNotFound.exit_code, True), unnamed
    assert (unfit.code, "has other tokens" in unfit.err) == (VocabularyMismatch.exit_code, True), unfit


@pytest.mark.faults("commands")
def test_status_lists_a_relay_only_node_apart_from_the_stages(commands, target, tmp_path):
    relay = commands.start("dsd-node", "relay", "--listen", "127.0.0.1:0", "--data-dir", str(tmp_path), "--json")
    address = json.loads(relay.stdout.readline())["address"]
    alone = commands.run("dsd-client", "status", "--join", address, "--model", str(target))
    assert alone.out == f"relay {address}: forwards to 0 nodes\n"
    assert "only relays" in alone.err
    _, command = start(commands, "--model", str(target), "--join", address)
    chat(command, tmp_path / "home")
    status = json.loads(commands.run("dsd-client", "status", "--join", address, "--json").out)
    assert [peer["state"] for peer in status["peers"]] == ["serving"]
    assert status["relays"] == [{"address": address, "relayed_peers": 0}]
