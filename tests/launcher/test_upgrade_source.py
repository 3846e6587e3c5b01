"""Which source `dsd upgrade` takes, and when it refuses. tests/faults/install upgrades a real installation."""

import base64
import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from importlib.metadata import Distribution

import psutil
import pytest

from dsd_core.errors import UsageError
from dsd_launcher.home import Home
from dsd_launcher.service.installation import manager_of
from dsd_launcher.upgrade.command import upgrade
from dsd_launcher.upgrade.environment import installed_extras
from dsd_launcher.upgrade.source import InstallSource, SourceKind
from dsd_launcher.upgrade.steps import UpgradeFailed
from dsd_node.directory_lock import DirectoryLock

URL = "https://git.example.org/dsd"


def installed(directory, record):
    (directory / "direct_url.json").write_text(json.dumps(record))
    return Distribution.at(directory)


@pytest.mark.parametrize(
    ("text", "source"),
    [
        (f"git+{URL}@release/1", InstallSource(SourceKind.REPOSITORY, URL, "release/1")),
        ("git@example.org:me/dsd.git", InstallSource(SourceKind.REPOSITORY, "git@example.org:me/dsd.git")),
        ("ssh://git@example.org/dsd", InstallSource(SourceKind.REPOSITORY, "ssh://git@example.org/dsd")),
        (f"{URL}-1-py3-none-any.whl", InstallSource(SourceKind.ARCHIVE, f"{URL}-1-py3-none-any.whl")),
    ],
)
def test_urls_are_read_as_git_and_pip_write_them(text, source):
    assert InstallSource.parse(text) == source


@pytest.mark.parametrize("text", ["", "dsd", "0.6.0", "missing.whl"])
def test_a_name_is_never_looked_up_in_an_index(text):
    with pytest.raises(UsageError, match="is not a source of DSD"):
        InstallSource.parse(text)


@pytest.mark.faults("install")
def test_git_gets_a_password_but_not_as_an_argument(tmp_path, monkeypatch):
    seen = []

    class Missing(BaseHTTPRequestHandler):
        def do_GET(self):
            arguments = [word for child in psutil.Process().children(recursive=True) for word in child.cmdline()]
            seen.append((self.headers["Authorization"], any("sesame" in word for word in arguments)))
            self.send_error(404)

    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with HTTPServer(("127.0.0.1", 0), Missing) as server:
        server.timeout = 30
        (serving := threading.Thread(target=server.handle_request)).start()
        with pytest.raises(UpgradeFailed, match="not found"):
            InstallSource.parse(f"http://me:sesame%21@127.0.0.1:{server.server_port}/dsd").fetch(tmp_path)
        serving.join()
    assert seen == [(f"Basic {base64.b64encode(b'me:sesame!').decode()}", False)]


def test_an_installation_stays_on_its_branch(tmp_path):
    record = {"url": URL, "vcs_info": {"vcs": "git", "commit_id": "0" * 40, "requested_revision": "stable"}}
    assert InstallSource.of(installed(tmp_path, record)) == InstallSource(SourceKind.REPOSITORY, URL, "stable")


@pytest.mark.parametrize(
    ("record", "message"),
    [
        (None, "has not recorded its source"),
        ({"url": 1, "dir_info": {}}, "has not recorded its source"),
        ({"url": "file:///moved%20away", "dir_info": {}}, "moved away, is gone"),
        ({"url": "file:///", "dir_info": {"editable": True}}, "run `git pull` there"),
    ],
)
def test_a_source_that_cannot_be_used_is_explained(tmp_path, record, message):
    with pytest.raises(UsageError, match=message):
        InstallSource.of(installed(tmp_path, record))


def test_a_running_home_is_told_how_to_stop_and_to_start_again(tmp_path, monkeypatch):
    for variable in ("HOME", "XDG_CONFIG_HOME"):
        monkeypatch.setenv(variable, str(tmp_path))
    home = Home(tmp_path)
    with DirectoryLock(tmp_path) as lock:
        lock.take()
        for start in ("dsd up", "dsd service install"):
            with pytest.raises(UsageError, match=f"run `dsd down`, .*, and then `{start}`"):
                upgrade(home, tmp_path.as_uri(), yes=False)
            manager_of(home).file.parent.mkdir(parents=True, exist_ok=True)
            manager_of(home).file.touch()


def test_extras_are_inferred_from_the_installed_packages():
    assert installed_extras() == ["bench", "gguf", "telemetry", "upnp"]
