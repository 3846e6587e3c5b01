"""Every command that reports on a running `dsd up` says if that is of another release."""

from contextlib import closing
from dataclasses import replace

import pytest
from click.testing import CliRunner

from dsd_core.home_files import State
from dsd_core.release import RELEASE
from dsd_launcher import __main__ as main
from dsd_launcher.home import Home
from dsd_launcher.output import Output
from dsd_launcher.running_release import other_release
from tests.launcher.test_live_settings import SETUP, dsd_up, home

__all__ = ["home"]

RUNNING = State("serving", listen="127.0.0.1:1")
COMMANDS = (
    "up", "status", "chat", "bench", "remember", "use NAME", "models", "pause", "resume", "pair", "logs", "doctor",
    "launch claude", "invite NAME", "invitations", "revoke NAME", "service install",
)  # fmt: skip


def test_a_second_dsd_up_names_both_releases_first_and_says_to_restart(home):
    home.publish(replace(RUNNING, release="0.1.0"))
    done = dsd_up(home, "--no-browser")
    both = f"warning: the `dsd up` that runs here is DSD 0.1.0, but this command is DSD {RELEASE}; "
    assert (done.exit_code, done.output.splitlines()[0]) == (0, both + "restart it with `dsd down` and `dsd up`")


@pytest.mark.parametrize("command", COMMANDS)
def test_each_command_warns_before_it_does_anything(home, command, monkeypatch):
    def stop_after_warning(data_dir, open_home=main._home):
        open_home(data_dir)
        raise SystemExit(0)

    monkeypatch.setattr(main, "_home", stop_after_warning)
    home.publish(replace(RUNNING, release="0.1.0"))
    done = CliRunner().invoke(main.cli, [*command.split(), f"--data-dir={home.directory}"])
    assert (done.stdout, "is DSD 0.1.0, but" in done.stderr) == ("", True)


def test_a_release_that_publishes_none_is_known_by_its_log(home):
    home.publish(RUNNING)
    assert "is an earlier release, but" in other_release(home)
    with closing(Output(home.log_file, verbose=False)) as output:
        for source, release in (("dsd", "0.6.0"), ("dsd", "0.7.0"), ("node", "0.2.0")):
            output.log(source, f"this machine runs DSD {release}")
    assert "is DSD 0.7.0, but" in other_release(home)
    assert "too old for --also" in str(dsd_up(home, "--also=smollm2").exception)


def test_nothing_is_said_of_the_same_release_or_a_stopped_launcher(home, tmp_path):
    home.publish(replace(RUNNING, release=RELEASE))
    stopped = Home(tmp_path / "stopped")
    stopped.save_setup(SETUP)
    stopped.publish(replace(RUNNING, release="0.1.0"))
    assert other_release(home) is other_release(stopped) is None
