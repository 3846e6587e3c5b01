"""`dsd service`, against scripts that stand in for systemctl, launchctl and schtasks."""

import os
import plistlib
import shutil
import subprocess
import sys
from contextlib import suppress
from xml.etree import ElementTree

import pytest

from dsd_core.local_state.home_files import Setup
from dsd_core.network.joining.join_code import JoinCode
from dsd_launcher.home import Home
from dsd_launcher.service.environment import restore_environment
from dsd_launcher.service.installation import install, manager_of, uninstall
from dsd_launcher.service.manager import ServiceFailed

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="the stand-ins are shell scripts")

CODE = JoinCode.generate().encode()
ANALYZE = shutil.which("systemd-analyze")
PLATFORMS = {
    "linux": ("a systemd user unit", "systemctl --user enable --now dsd.service", "systemctl --user disable --now"),
    "darwin": ("a launchd agent", "launchctl bootstrap gui/", "launchctl bootout user/"),
    "win32": ("a Windows Task Scheduler task", "schtasks /Run /TN DSD for", "schtasks /Delete /F /TN DSD for"),
}
LAUNCHCTL = """#!/bin/sh
domain=${2%%/*}
if [ "$domain" = gui ] && [ -z "$HAS_DESKTOP" ]; then
    echo "Bootstrap failed: $NO_DESKTOP"
    exit 1
fi
[ "$1" = print ] && exit
if [ "$1" = bootstrap ]; then echo yes; fi > "$HOME/$domain.loaded"
"""


@pytest.fixture
def home(tmp_path, monkeypatch):
    """A machine in a swarm. Its directory has the characters that the three formats must escape."""
    for variable in ("HOME", "XDG_CONFIG_HOME", "PATH"):
        monkeypatch.setenv(variable, str(tmp_path))
    created = Home(tmp_path / "Zoë & 100% $HOME")
    created.save_setup(Setup((CODE,), "smollm2"))
    return created


@pytest.fixture
def calls(tmp_path):
    for tool in ("systemctl", "launchctl", "schtasks"):
        lines = ["#!/bin/sh", f'echo {tool} "$@" >> {tmp_path}/calls', 'echo "$REFUSAL" >&2', '[ -z "$REFUSAL" ]']
        (tmp_path / tool).write_text("\n".join(lines))
        (tmp_path / tool).chmod(0o755)
    return tmp_path / "calls"


@pytest.mark.parametrize("platform", PLATFORMS)
def test_install_and_uninstall_report_the_service_manager_used(home, calls, platform, capsys):
    description, start, removal = PLATFORMS[platform]
    file = manager_of(home, platform).file
    install(home, platform)
    assert f"installed {description}: {file}" in capsys.readouterr().out
    assert calls.read_text().splitlines()[-1].startswith(start)
    uninstall(home, platform)
    assert f"removed {description}" in capsys.readouterr().out
    assert calls.read_text().splitlines()[-1].startswith(removal)
    assert (file.exists(), home.environment_file.exists(), home.read_setup().join) == (False, False, (CODE,))
    uninstall(home, platform)
    assert capsys.readouterr().out == "no service is installed\n"


@pytest.mark.parametrize("platform", PLATFORMS)
def test_a_refusal_is_quoted_and_leaves_nothing_behind(home, calls, platform, monkeypatch):
    monkeypatch.setenv("REFUSAL", "Access is denied.")
    with pytest.raises(ServiceFailed, match="Access is denied"):
        install(home, platform)
    assert not manager_of(home, platform).file.exists()
    assert not home.environment_file.exists()


def test_launchd_is_asked_again_while_the_earlier_agent_still_drains(home, calls, tmp_path):
    refusal = f'echo "Bootstrap failed: 5: Input/output error"; : > {tmp_path}/drained; exit 5'
    (tmp_path / "launchctl").write_text(f'#!/bin/sh\n[ "$1" != bootstrap ] || [ -e {tmp_path}/drained ] || {{ {refusal}; }}\n')
    install(home, "darwin")
    assert (manager_of(home, "darwin").file.exists(), (tmp_path / "drained").exists()) == (True, True)


@pytest.mark.parametrize("error", ["125: Domain does not support specified action", "5: Input/output error"])
def test_a_headless_mac_gets_a_background_agent_until_it_has_a_desktop(error, home, calls, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("NO_DESKTOP", error)
    (tmp_path / "launchctl").write_text(LAUNCHCTL)
    file = manager_of(home, "darwin").file

    def loaded():
        return [path.stem for path in tmp_path.glob("*.loaded") if path.read_text()]

    install(home, "darwin")
    assert (loaded(), plistlib.loads(file.read_bytes())["LimitLoadToSessionType"]) == (["user"], "Background")
    assert "no desktop login" in capsys.readouterr().out
    uninstall(home, "darwin")
    assert (loaded(), file.exists()) == ([], False)

    install(home, "darwin")
    monkeypatch.setenv("HAS_DESKTOP", "1")
    install(home, "darwin")
    assert (loaded(), "LimitLoadToSessionType" in plistlib.loads(file.read_bytes())) == (["gui"], False)
    uninstall(home, "darwin")
    assert loaded() == []


def test_without_systemd_the_error_suggests_an_alternative(home):
    with pytest.raises(ServiceFailed, match=r"systemctl failed \(it is not installed\); add `dsd up"):
        install(home, "linux")


def test_environment_secrets_reach_the_service_but_not_its_unit_file(home, calls, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "hub-secret")
    install(home, "linux")
    unit = manager_of(home, "linux").file.read_text()
    assert ("hub-secret" in unit, CODE in unit, home.environment_file.stat().st_mode & 0o077) == (False, False, 0)
    monkeypatch.delenv("HF_TOKEN")
    restore_environment(home.directory)
    assert os.environ["HF_TOKEN"] == "hub-secret"


@pytest.mark.parametrize("refusal", ["", "Access is denied."])
def test_installing_again_from_another_shell_names_the_variables_that_the_service_loses(
    home, calls, monkeypatch, capsys, refusal
):
    monkeypatch.setenv("DSD_TRUST", "west")
    install(home, "linux")
    assert "no longer" not in capsys.readouterr().out
    monkeypatch.delenv("DSD_TRUST")
    monkeypatch.setenv("REFUSAL", refusal)
    with suppress(ServiceFailed):
        install(home, "linux")
    assert "the service no longer has $DSD_TRUST, " in capsys.readouterr().out


@pytest.mark.skipif(ANALYZE is None, reason="systemd-analyze is not installed")
def test_systemd_accepts_the_unit(home, calls):
    install(home, "linux")
    unit = manager_of(home, "linux").file
    assert 'Zoë & 100%% $$HOME"\n' in unit.read_text()
    verified = subprocess.run([ANALYZE, "verify", "--man=no", str(unit)], capture_output=True, text=True)
    assert (verified.returncode, "dsd.service" in verified.stderr) == (0, False), verified.stderr


def test_launchd_and_task_scheduler_get_the_data_directory_intact(home, calls):
    for platform in ("darwin", "win32"):
        install(home, platform)
    agent = plistlib.loads(manager_of(home, "darwin").file.read_bytes())
    assert agent["ProgramArguments"][-4:] == ["up", "--service", "--data-dir", str(home.directory)]
    task = ElementTree.parse(manager_of(home, "win32").file)
    assert task.findtext(".//{*}Arguments").endswith(f'up --service --data-dir "{home.directory}"')
    assert task.findtext(".//{*}ExecutionTimeLimit") == "PT0S"
