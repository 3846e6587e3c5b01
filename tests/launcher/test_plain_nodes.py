"""The commands of `dsd` find a node that was started by hand, and say which of several they mean."""

import os
import subprocess
import sys
import time
from contextlib import ExitStack
from dataclasses import asdict, replace
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from dsd_core.address import Address
from dsd_core.errors import NoPeers, UsageError
from dsd_core.local_state.home_files import Phase, Setup
from dsd_core.local_state.node_files import STATE_FILE, NodeState
from dsd_core.local_state.totals import Totals, write_totals
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.private_json import write_json
from dsd_core.network.seeds import Seeds
from dsd_core.system import data_dirs
from dsd_launcher import clients, node_commands, owner
from dsd_launcher.__main__ import cli
from dsd_launcher.home import Home
from dsd_launcher.instance import Wish
from dsd_launcher.plain_node import PlainNode
from dsd_launcher.service.installation import manager_of
from dsd_launcher.switching import use
from dsd_node.directory_lock import DirectoryLock
from dsd_node.pause_request import requested_pause
from dsd_node.switching.requests import read_report
from tests.launcher.test_service import calls

__all__ = ["calls"]

PEER = Identity.ephemeral().peer_id
SERVED = "served: 45 requests and 1,333 tokens in 2.0 hours, with 3 MiB sent\n"
needs_systemd = pytest.mark.skipif(sys.platform != "linux", reason="the stand-in is for systemctl")


class Node(PlainNode):
    """The files of a running node, which `follow_wishes` changes as the node would."""

    def __init__(self, directory, cleanup, *, secret=None, phase=Phase.SERVING, is_needed=False):
        super().__init__(directory)
        self.address = Address("127.0.0.1", int(directory.name[-4:]))
        LastSwarm(directory).keep(JoinToken(((self.address, PEER),), secret, secret))
        write_totals(directory, Totals(7200, 45, 1333, 3 << 20))
        self._is_needed = is_needed
        self._publish(phase)
        self._lock = cleanup.enter_context(ExitStack())
        self._lock.enter_context(DirectoryLock(directory)).take()

    def _publish(self, phase):
        state = NodeState(str(self.address), PEER, phase=phase, is_needed=self._is_needed)
        if pause := requested_pause(self.directory):
            state = replace(state, activity=f"paused; {pause.describe()}", pause=pause.reason)
        write_json(self.directory / STATE_FILE, asdict(state))

    def follow_wishes(self):
        self._publish(Phase.PAUSED if self.has_wish(Wish.PAUSE) else Phase.SERVING)
        if self.has_wish(Wish.STOP):
            self.end()

    def end(self):
        self._lock.close()


@pytest.fixture
def start(tmp_path, monkeypatch):
    nodes, directories = [], ("XDG_DATA_HOME", "XDG_CONFIG_HOME", "XDG_STATE_HOME", "LOCALAPPDATA", "APPDATA")
    monkeypatch.setattr(owner.time, "sleep", lambda _: [node.follow_wishes() for node in nodes])
    with patch.dict(os.environ, dict.fromkeys(directories, str(tmp_path))), ExitStack() as cleanup:

        def start(port=4100, directory=None, **options):
            nodes.append(Node(directory or data_dirs.of_node(port), cleanup, **options))
            return nodes[-1]

        yield start


@pytest.fixture
def asked(monkeypatch):
    """The address through which each command of the client has entered its swarm."""
    addresses = []

    def run(name, arguments):
        addresses.append([address for address, _ in Seeds.parse(os.environ["DSD_JOIN"].split()).peers])

    monkeypatch.setattr(clients, "_run", run)
    return addresses


def dsd(*words):
    return CliRunner().invoke(cli, [str(word) for word in words], catch_exceptions=False)


def test_a_pause_for_a_while_names_its_end_and_a_bad_duration_pauses_nothing(start):
    node = start()
    with pytest.raises(UsageError, match="a pause cannot last '2'"):
        dsd("pause", "2")
    assert not node.has_wish(Wish.PAUSE)
    assert dsd("pause", "2h").stdout.startswith("paused: until ")
    assert requested_pause(node.directory).until.timestamp() == pytest.approx(time.time() + 7200, abs=600)


def test_pause_resume_logs_and_down_find_the_only_node(start):
    node = start(is_needed=True)
    paused = dsd("pause")
    assert (paused.stdout.startswith("paused: its memory is free"), node.read_state().phase) == (True, Phase.PAUSED)
    assert paused.stderr == "warning: the other machines cannot hold the model, so it stops until this one serves again\n"
    assert (dsd("resume").output.startswith("resumed"), node.read_state().phase) == (True, Phase.SERVING)
    assert (dsd("down").output, node.is_running()) == ("stopped; `dsd-node start` starts it again\n", False)
    node.log_file.write_text("its last words\n")
    assert (dsd("logs").output, dsd("down").output) == ("its last words\n", "the node is not running\n")
    with pytest.raises(UsageError, match="start it with `dsd-node start`"):
        dsd("pause")
    assert not Home().directory.exists()


def test_status_shows_the_totals_of_a_running_and_of_a_stopped_node(start, asked):
    node = start()
    shown = dsd("status").output
    assert (SERVED in shown, f"id: #{PEER[:6]}\n" in shown, asked) == (True, True, [[node.address]])
    assert dsd("status", "--json").output == ""
    node.end()
    stopped = CliRunner().invoke(cli, ["status"])
    assert (stopped.output, type(stopped.exception)) == (SERVED, NoPeers)


def test_status_shows_the_totals_of_dsd_up(start, asked):
    Home().save_setup(Setup((JoinCode.generate().encode(),), "smollm2"))
    write_totals(Home().node_dir, Totals(7200, 45, 1333, 3 << 20))
    assert f"this machine: stopped; `dsd up` starts it\n{SERVED}" in dsd("status").output


@pytest.mark.parametrize("command", ["pause", "resume", "down", "logs", "status", "service install"])
def test_with_two_nodes_a_command_asks_which_and_touches_neither(start, command):
    nodes = start(4100), start(4101)
    with pytest.raises(UsageError, match=r"has 2 nodes; name one with --data-dir \S+node-4100 or --data-dir \S+node-4101"):
        dsd(*command.split())
    assert not any(node.has_wish(wish) for node in nodes for wish in Wish)


def test_data_dir_names_one_of_two_and_then_the_one_that_still_runs_is_meant(start):
    first, second = start(4100), start(4101)
    assert f"`dsd-node start --data-dir {second.directory}`" in dsd("down", "--data-dir", second.directory).output
    assert f"note: this is about the node in {first.directory};" in dsd("pause").stderr
    assert (first.has_wish(Wish.PAUSE), second.has_wish(Wish.PAUSE)) == (True, False)


def test_a_running_dsd_up_comes_first_and_its_nodes_directory_means_it_too(start):
    node, home = start(), Home()
    home.save_setup(Setup((JoinCode.generate().encode(),), "smollm2"))
    LastSwarm(home.node_dir).keep(JoinToken(((node.address, PEER),)))
    home.log_file.write_text("of the launcher\n")
    node.log_file.write_text("of the node\n")
    assert dsd("logs").stdout == "of the node\n"
    with DirectoryLock(home.directory) as lock:
        lock.take()
        printed = dsd("logs")
    assert (printed.stdout, f"about `dsd up` in {home.directory};" in printed.stderr) == ("of the launcher\n", True)
    assert dsd("logs", "--data-dir", home.node_dir).output == "of the launcher\n"


def test_a_node_in_the_directory_of_the_settings_file_is_found(start, tmp_path):
    node = start(directory=tmp_path / "elsewhere-4100")
    (tmp_path / "dsd").mkdir()
    (tmp_path / "dsd/config.toml").write_text(f"[node]\ndata-dir = '{node.directory}'\n")
    dsd("pause")
    assert node.has_wish(Wish.PAUSE)


def test_a_damaged_settings_file_does_not_keep_a_node_from_being_stopped(start, tmp_path):
    node = start()
    (tmp_path / "dsd/config.toml").write_text("[node")
    dsd("down")
    assert not node.is_running()


def test_a_chat_is_never_sent_to_one_of_two_swarms_by_chance(start, asked):
    start(4100)
    private = start(4101, secret=bytes(range(32)))
    with pytest.raises(UsageError, match="has 2 nodes"):
        dsd("chat", "a secret")
    dsd("chat", "a secret", "--data-dir", private.directory)
    assert asked == [[private.address]]


@pytest.mark.parametrize("command", ["pause", "down"])
def test_a_node_of_an_earlier_release_is_not_waited_for(start, command):
    node = start(phase="")
    with pytest.raises(UsageError, match=r"earlier release.*Ctrl-C"):
        dsd(command)
    assert not any(node.has_wish(wish) for wish in Wish)


@pytest.mark.skipif(sys.platform == "win32" or os.geteuid() != 0, reason="only root can give a directory away")
@pytest.mark.parametrize("command", ["pause", "resume", "down", "logs"])
def test_the_node_of_another_account_is_refused(start, command):
    node = start()
    node.set_paused(command == "resume")
    before = sorted(node.directory.iterdir())
    os.chown(node.directory, 54321, 54321)
    for named in ((), ("--data-dir", node.directory)):
        with pytest.raises(UsageError, match="belongs to another user"):
            dsd(command, *named)
    assert sorted(node.directory.iterdir()) == before


@needs_systemd
def test_the_service_starts_the_node_with_its_saved_options_and_uninstall_stops_only_that_one(
    start, calls, tmp_path, monkeypatch
):
    os.environ["PATH"] = str(tmp_path)
    node, started = start(), []
    monkeypatch.setattr(node_commands, "run_node", lambda *words: started.append(words))
    assert "the node is running already" in dsd("service", "install").output
    unit = manager_of(node).file
    assert f'"service" "node" "--data-dir" "{node.directory}"\n' in unit.read_text()
    assert dsd("service", "node", "--data-dir", node.directory).output == "the node is already running\n"

    other = start(4101)
    with pytest.raises(UsageError, match=r"the service starts the node in \S+node-4100; run `dsd service uninstall` first"):
        dsd("service", "install", "--data-dir", other.directory)
    dsd("service", "uninstall")
    assert (unit.exists(), node.is_running(), other.is_running()) == (False, False, True)
    dsd("service", "node", "--data-dir", node.directory)
    assert started == [("start", "--wait", f"--data-dir={node.directory}")]


@pytest.mark.faults("commands")
def test_the_service_restores_its_variables_before_the_hubs_library_reads_them(tmp_path):
    write_json(tmp_path / "node/service-environment.json", {"HF_HOME": str(tmp_path / "models")})
    write_json(tmp_path / "node/options.json", {"version": 2})  # The start then ends before it listens.
    script = "from dsd_launcher.__main__ import main\ntry: main()\n"
    script += "finally: from huggingface_hub import constants; print(constants.HF_HOME)"
    words = [sys.executable, "-c", script, "service", "node", f"--data-dir={tmp_path / 'node'}"]
    done = subprocess.run(words, capture_output=True, text=True, timeout=60)
    assert (done.stdout.strip(), "options.json cannot be used" in done.stderr) == (str(tmp_path / "models"), True)


@pytest.mark.parametrize(("is_paused", "remedy"), [(True, "`dsd resume`"), (False, "`dsd-node start`")])
def test_a_switch_on_a_host_that_is_paused_or_off_is_refused_and_not_left_for_later(start, is_paused, remedy):
    node = start(phase=Phase.PAUSED)
    host = Identity.load_or_create(node.directory).peer_id
    LastSwarm(node.directory).keep(JoinToken(((node.address, host),), host=host))
    if not is_paused:
        node.end()
    with pytest.raises(UsageError, match=remedy):
        use(Home(node.directory), "smollm2", is_default_home=False)
    assert read_report(node.directory) is None
