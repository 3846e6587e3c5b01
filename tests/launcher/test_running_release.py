"""Every command that reports on a running `dsd up` says if that is of another release."""

from dataclasses import replace

import pytest
from click.testing import CliRunner

from dsd_core.local_state.home_files import LauncherState
from dsd_core.release import RELEASE
from dsd_launcher import __main__ as main
from dsd_launcher.home import Home
from dsd_launcher.running_release import other_release
from tests.launcher.test_live_settings import SETUP, dsd_up, home

__all__ = ["home"]

RUNNING = LauncherState("serving", listen="127.0.0.1:1")
COMMANDS = (
    "up", "status", "chat", "bench", "remember", "use NAME", "models", "pause", "resume", "pair", "logs", "doctor",
    "launch claude", "invite NAME", "invitations", "revoke NAME", "admit", "service install",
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


@pytest.mark.parametrize("option", ["--also=smollm2", "--reasoning=off", "--memory=1"])
@pytest.mark.parametrize(("release", "named"), [("", "an earlier release"), ("0.12.0-dev", "DSD 0.12.0-dev")])
def test_no_setting_changes_while_another_release_runs(home, option, release, named):
    home.publish(replace(RUNNING, release=release))
    done = dsd_up(home, option)
    assert f"is {named}, but" in done.output
    assert "so its settings cannot change; restart it" in str(done.exception)
    assert home.read_setup().options == SETUP.options


def test_nothing_is_said_of_the_same_release_or_a_stopped_launcher(home, tmp_path):
    home.publish(replace(RUNNING, release=RELEASE))
    stopped = Home(tmp_path / "stopped")
    stopped.save_setup(SETUP)
    stopped.publish(replace(RUNNING, release="0.1.0"))
    assert other_release(home) is other_release(stopped) is None
