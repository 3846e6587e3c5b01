"""The owner's key: how it reaches the browser, and what replaces it."""

import sys

import pytest

from dsd_core.errors import Refused, UsageError
from dsd_core.local_state.home_files import Setup
from dsd_core.network import private_file
from dsd_core.network.access import control, owner_key
from dsd_launcher.backup import read_backup
from dsd_launcher.browser import open_page
from tests.launcher.test_backup import FROZEN, dsd, file, found, new, north  # noqa: F401

# ruff: noqa: F811

URL = "http://127.0.0.1:4180"
LINK = f"{URL}/#owner=abc"


def key_of(home):
    return home.owner_key()


@pytest.fixture
def opened(monkeypatch, tmp_path):
    monkeypatch.setenv("BROWSER", "any")
    monkeypatch.delenv("WSL_DISTRO_NAME", raising=False)
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setattr("webbrowser.open", (addresses := []).append)
    return addresses


def test_the_browser_gets_the_key_in_a_private_file(north, opened):
    open_page(north, URL, LINK, wait_seconds=5)
    redirect = north.directory / "open-page.html"
    assert opened == [redirect.as_uri()]
    assert f"url={LINK}" in redirect.read_text()
    assert sys.platform == "win32" or redirect.stat().st_mode & 0o777 == 0o600


def test_a_snap_gets_the_file_in_its_own_folder_and_one_of_two_gets_the_page_without_the_key(north, opened, tmp_path):
    for name in ("firefox", "chromium"):
        (tmp_path / "snap" / name / "common").mkdir(parents=True)
        open_page(north, URL, LINK, wait_seconds=5)
    assert opened == [(tmp_path / "snap/firefox/common/dsd/open-page.html").as_uri(), URL]


def test_a_member_and_a_plain_gateway_have_lasting_keys_of_their_own(north, new, tmp_path):
    new.save_setup(Setup(north.read_setup().join))
    keys = [key_of(north), key_of(new), owner_key.owner_key(tmp_path / "client")]
    assert len(set(keys)) == 3
    assert keys[1:] == [key_of(new), owner_key.owner_key(tmp_path / "client")]


def test_a_members_key_stays_the_same_in_later_releases_until_its_owner_replaces_it(north, new):
    new.save_setup(Setup(north.read_setup().join))
    private_file.replace(new.node_dir / owner_key.FILE, FROZEN.with_name(owner_key.FILE).read_bytes())
    assert key_of(new) == "eecd61e73748b14678fe3a1eebedacef"
    dsd(new, "revoke", "--owner-key")
    assert key_of(new) != "eecd61e73748b14678fe3a1eebedacef"


def test_only_retiring_the_shared_code_and_asking_for_it_replace_the_key(north):
    keys = [key_of(north)]
    dsd(north, "revoke", "east")
    assert key_of(north) == keys[0]
    for flag in ("--owner-key", "--shared", "--shared"):
        assert "the owner's key" in dsd(north, "revoke", flag)
        keys.append(key_of(north))
    assert len(set(keys)) == 4


def test_restoring_an_earlier_backup_brings_no_replaced_key_back(north, file, new):
    leaked = key_of(north)
    dsd(north, "revoke", "--owner-key")
    dsd(new, "restore", file)
    assert key_of(new) not in (leaked, None)


@pytest.mark.parametrize("content", [b"", b"{}", b'{"version": 1, "salt": ""}', b'{"version": 2}', b"\xff"])
def test_a_damaged_salt_admits_no_key_until_it_is_replaced(north, content):
    private_file.replace(north.node_dir / owner_key.FILE, content)
    with pytest.raises(UsageError, match="is damaged or from a later release; run `dsd revoke --owner-key`"):
        key_of(north)
    dsd(north, "revoke", "--owner-key")
    assert key_of(north)


def test_the_stored_keys_of_browsers_stay_valid(new):
    backup = read_backup(FROZEN)
    backup.write_node(new.node_dir)
    new.save_setup(Setup((backup.code.encode(),), is_founder=True))
    private_file.replace(new.node_dir / owner_key.FILE, FROZEN.with_name(owner_key.FILE).read_bytes())
    assert key_of(new) == "3d4e57b589579e10a416e0d4bdb9ff90"
    (new.node_dir / owner_key.FILE).unlink()
    assert key_of(new) == "337081b9b5f92412bc6202d0718bbb6c", "the key that 0.6.0 gave for this founder"


def test_an_expelled_machine_is_told_so_although_no_peer_answers(north, new):
    dsd(north, "revoke", "--shared")
    new.save_setup(Setup(north.read_setup().join))
    for path in (north.node_dir / control.DIRECTORY).iterdir():
        private_file.replace(new.node_dir / control.DIRECTORY / path.name, path.read_bytes())
    with pytest.raises(Refused, match="the founder has retired this swarm's shared code"):
        dsd(new, "status")
