"""The one doctor behind `dsd doctor` and `dsd-node doctor`, on a single machine."""

import json
import subprocess
import sys

import pytest
from click.testing import CliRunner

from dsd_core.address import Address
from dsd_core.local_state.home_files import LauncherState, Setup
from dsd_core.local_state.node_files import running_nodes
from dsd_core.membership.departures import Departure
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_code import JoinCode
from dsd_launcher.__main__ import cli
from dsd_launcher.doctor.diagnosis import diagnose
from dsd_launcher.doctor.facts import Facts
from dsd_launcher.doctor.report import render_report
from dsd_launcher.doctor.subject import of_home
from dsd_launcher.home import Home
from dsd_node.__main__ import cli as node_cli
from dsd_node.commands.findings import Finding, Level
from dsd_node.llama_setup import build_status
from dsd_node.reachability.announced_address import AddressFacts, doubt_of, evidence_of_members
from testbed.processes import spawn
from tests.conftest import eventually
from tests.core.membership.conftest import record_of
from tests.ports import free_port

MODEL = "dsd-embedded:F16"


def findings_of_both_commands(directory):
    """Return the level of each subject, on which the commands agree."""
    levels = []
    for program in ("dsd_launcher", "dsd_node"):
        command = [sys.executable, "-m", program, "doctor", "--json", f"--data-dir={directory}"]
        done = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=120)
        result = json.loads(done.stdout)
        assert (done.returncode, result["report"]) == (0 if result["well"] else 1, str(directory / "doctor-report.md"))
        levels.append({each["subject"]: each["level"] for each in reversed(result["findings"])})
    assert levels[0] == levels[1]
    return levels[0]


@pytest.mark.faults("commands")
@pytest.mark.parametrize("is_private", [False, True])
async def test_both_commands_examine_a_node_that_was_started_by_hand(tmp_path, is_private):
    options = [f"--model={MODEL}", "--listen=127.0.0.1:0", f"--data-dir={tmp_path}", "--json"]
    if is_private:
        options.append("--private")
    with spawn([sys.executable, "-m", "dsd_node", "start", *options], stdout=subprocess.PIPE, text=True) as node:
        token = json.loads(node.stdout.readline())["join"]
        await eventually(lambda: any(state.is_used for state in running_nodes(tmp_path).values()))
        levels = findings_of_both_commands(tmp_path)
    assert (levels["node"], levels["port"], levels["disk"], "wrong" in levels.values()) == ("ok", "ok", "ok", False)
    assert ("layers" in levels, "computing" in levels) == (is_private, False), "only members are asked about each other"
    report = (tmp_path / "doctor-report.md").read_text()
    assert ("dsd-node start" in report, token[-20:] in report) == (True, False)


@pytest.mark.faults("commands")
def test_both_commands_try_the_model_of_a_stopped_dsd_up_with_its_options(tmp_path):
    options = {"listen": f"127.0.0.1:{free_port()}", "port": "0", "layers": "0:4", "no-lan": "on"}
    setup = Setup((f"127.0.0.1:{free_port()}",), MODEL, options=options)
    Home(tmp_path).save_setup(setup)
    levels = findings_of_both_commands(tmp_path)
    assert (levels["node"], levels["computing"], levels["cut"], levels["peer"]) == ("warning", "ok", "ok", "wrong")
    assert "layers 0:4 and their KV cache" in (tmp_path / "doctor-report.md").read_text()


def test_the_arguments_of_dsd_node_doctor_stay_off_the_command_line_of_its_process(monkeypatch):
    async def start_child(*words, env):
        raise LookupError(words, json.loads(*env.values()))

    monkeypatch.setattr("dsd_core.cli.child_process.start_child", start_child)
    code = JoinCode.generate().encode()
    started = CliRunner().invoke(node_cli, ["doctor", "--join", code]).exception.args
    assert started == (("dsd_launcher.doctor",), ["--join", code])


def test_the_members_of_a_private_swarm_are_examined_and_strangers_are_not(tmp_path):
    state = LauncherState("serving", listen="127.0.0.1:4100")
    private, public = (of_home(Home(tmp_path), Setup((join,)), state) for join in (JoinCode.generate().encode(), "127.0.0.1:1"))
    assert (bool(private.members), private.checks_port, bool(public.members), public.checks_port) == (True, False, False, True)


def test_the_report_of_a_volunteer_hides_the_hosts_in_its_findings():
    checks = [Finding("reachable", Level.OK, "relayed by relay.example.org:5100, and seen as 203.0.113.9:4100")]
    facts = Facts("`dsd-node start`", False, "1.0", None, {}, checks)
    report = render_report(Setup((), options={"announce": "home.example.org:4100"}), facts, diagnose(facts))
    assert ("relayed by public-host-" in report, "example.org" in report, "203.0.113.9" in report) == (True, False, False)


@pytest.mark.faults("commands")
def test_a_machine_without_a_swarm_still_gets_its_gpu_checked(tmp_path, monkeypatch):
    monkeypatch.setattr(build_status, "gpu_vendors", lambda: ["AMD"])
    output = CliRunner().invoke(cli, ["doctor", "--data-dir", str(tmp_path)], catch_exceptions=False).output
    assert ("in no swarm yet" in output, "GPU" in output) == (True, True), output


@pytest.mark.parametrize(("vanished", "is_doubted"), [(("east",), False), (("east", "south"), True)])
def test_one_sleeping_member_casts_no_doubt_on_a_dns_name(vanished, is_doubted):
    facts = AddressFacts(Address("north.example.org", 4100), vanished=vanished, hosts=("203.0.113.1",))
    assert bool(doubt_of(facts)) == is_doubted


@pytest.mark.parametrize("has_record", [False, True])
def test_silent_members_count_against_the_address_only_once_the_node_has_a_record(has_record):
    own, member = (record_of(Identity.ephemeral()) for _ in range(2))
    present = [own] if has_record else []
    facts = evidence_of_members(Address("203.0.113.1", 4100), own.peer, present, [Departure(member, 0.0)], None)
    assert bool(facts.vanished) == has_record
