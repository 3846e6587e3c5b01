"""`dsd` is the only program that a home needs: it passes commands on to the other two, and no advice names them."""

import os
import re
import subprocess
import sys
import tomllib

import pytest
from click.shell_completion import ShellComplete
from click.testing import CliRunner

from dsd_core.local_state.home_files import Setup
from dsd_core.network.joining.join_code import JoinCode
from dsd_launcher.__main__ import cli
from dsd_launcher.clients import with_report
from dsd_launcher.home import Home
from testbed.machines.homes import printed, up
from tests.faults.weights.test_switch_commands import SMALL, dsd, light_install
from tests.releases import ROOT

__all__ = ["light_install"]

HOME_PAGES = ("TUTORIAL", "HOME", "CHAT", "SWARMS", "INSTALL", "GPUS")


def test_bench_writes_a_report_unless_a_comparison_is_asked_for():
    assert with_report(["--limit", "2"]) == ["--report", "--limit", "2"]
    for arguments in (["modes"], ["adaptive"], ["papers"], ["--delay", "50"], ["--json"], ["--prompts=mine.jsonl"]):
        assert with_report(arguments) == arguments


@pytest.mark.faults("commands")
async def test_bench_measures_the_running_home(tmp_path):
    async with up(tmp_path / "home", SMALL, "--drafter=none") as output:
        await printed(output, r"(ready): .*")
        ended = await dsd(tmp_path / "home", "bench", "--limit=1", "--max-new-tokens=4", f"--out={tmp_path}")
    assert ended.returncode == 0, ended.stderr
    assert "dsd-embedded-drafter" in (tmp_path / "dsd-report.md").read_text()


def test_plan_takes_the_saved_options_unless_others_are_given(tmp_path, monkeypatch):
    plans = []
    monkeypatch.setattr("dsd_node.commands.plan.print_plan", lambda model, device, *_, **__: plans.append((model, device)))
    Home(tmp_path).save_setup(Setup((JoinCode.generate().encode(),), "saved", options={"device": "cpu", "port": "1"}))
    for arguments in ([], ["other", "--device=cuda"]):
        assert CliRunner().invoke(cli, ["plan", f"--data-dir={tmp_path}", *arguments]).exit_code == 0
    assert plans == [("saved", "cpu"), ("other", "cuda")]


@pytest.mark.parametrize(("command", "typed", "offered"), [("chat", "--res", "--resume"), ("plan", "--dev", "--device")])
def test_the_shell_completes_the_options_of_a_command_that_is_passed_on(command, typed, offered):
    assert [each.value for each in ShellComplete(cli, {}, "dsd", "").get_completions([command], typed)] == [offered]


SLOW_IMPORTS_FAIL = """
import sys
sys.modules.update(grpc=None, numpy=None, pydantic=None, rich=None)
sys.stderr.isatty = lambda: True
from dsd_launcher.__main__ import main
main()
"""


def test_chat_shows_a_spinner_before_its_slow_imports_and_erases_it(tmp_path):
    command = [sys.executable, "-c", SLOW_IMPORTS_FAIL, "chat", f"--data-dir={tmp_path}"]
    shown = subprocess.run(command, capture_output=True, env=os.environ | {"TERM": "xterm"}, cwd=ROOT, timeout=60).stderr
    assert re.match(rb"(\r. starting\r)+\r {10}\rTraceback", shown), shown


def test_config_show_prints_both_tables():
    assert set(tomllib.loads(CliRunner().invoke(cli, ["config", "show"]).output)) == {"node", "client"}


@pytest.mark.parametrize("name", cli.commands)
def test_no_help_names_the_other_programs(name):
    shown = CliRunner().invoke(cli, [name, "--help"], prog_name="dsd").output
    assert shown.startswith(f"Usage: dsd {name}")
    assert re.findall("dsd-node|dsd-client", shown) == []


@pytest.mark.parametrize("page", HOME_PAGES)
def test_no_home_page_sends_its_reader_to_another_program_for_a_command_of_dsd(page):
    """A public swarm is run without `dsd up`, so its part of SWARMS.md does not count."""
    text = (ROOT / f"docs/{page}.md").read_text("utf-8").partition("\n## A public swarm\n")[0]
    assert re.findall(rf"dsd-(?:node|client) (?:{'|'.join(cli.commands)})\b", text) == []
