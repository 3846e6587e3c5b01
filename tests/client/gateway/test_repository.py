"""Which repository the status page links, and that its commands install that release. No test reaches a network."""

import json
import os
import random
import re
import socket
import subprocess

import pytest

from dsd_client.gateway.web.public_status import public_status
from dsd_client.gateway.web.repository import Repository, is_public, recorded_repository
from dsd_client.swarm.peers.swarm_listing import SwarmListing
from dsd_core.release import RELEASE
from dsd_engine.weights.hub.http import httpx

URL = "https://code.example.org/ann/dsd.git"
COMMIT = "ab" * 20
GIT_TYPE = "application/x-git-upload-pack-advertisement"


def cloned_from(url, commit=COMMIT):
    return recorded_repository(json.dumps({"url": url, "vcs_info": {"vcs": "git", "commit_id": commit}}))


def of_checkout(folder):
    return recorded_repository(json.dumps({"url": folder.as_uri(), "dir_info": {}}))


def git(folder, *words):
    command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org", "-C", folder, *words]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


def commit_release(folder, release):
    (folder / "dsd_core").mkdir(exist_ok=True)
    (folder / "dsd_core/release.py").write_text(f'RELEASE = "{release}"\n')
    (folder / "install.sh").write_text(f"echo installed {release}\n")
    git(folder, "add", ".")
    git(folder, "commit", "--allow-empty", "--message=release")
    return git(folder, "rev-parse", "HEAD")


@pytest.mark.parametrize("login", ["", "ann:secret@", "secret@", "ann:se@cret@"])
def test_an_https_address_is_kept_without_its_credentials(login):
    assert cloned_from(URL.replace("//", f"//{login}")) == Repository(URL, COMMIT)


@pytest.mark.parametrize(
    "url",
    [
        "http://code.example.org/dsd",
        "git@code.example.org:ann/dsd.git",
        "ssh://git@code.example.org/dsd",
        "file:///home/ann/dsd",
        "/home/ann/dsd",
        f"{URL}?token=secret",
        f"{URL}#secret",
        "https://ann:se/cret@code.example.org/dsd",
        "https://code.example.org/dsd;ls",
        None,
    ],
)
def test_any_other_address_is_withheld(url):
    assert cloned_from(url) is None


@pytest.mark.parametrize("record", ["", "7", "[]", '{"vcs_info": 1}', json.dumps({"url": f"{URL}/a.whl", "archive_info": {}})])
def test_a_wheel_or_a_damaged_record_has_no_repository(record):
    assert recorded_repository(record) is None


def test_no_address_or_commit_brings_a_password_or_shell_syntax_along():
    chance, parts = random.Random(0), ["example.org", "/dsd", "ann:secret@", "/", "?", "#", " ", "\n", "$", "'", ":443", "é"]
    found = [cloned_from("https://" + "".join(chance.choices(parts, k=chance.randrange(6))), "$HOME") for _ in range(3000)]
    kept = [each for each in found if each]
    assert kept
    assert all(re.fullmatch(r"https://[a-z0-9.:/]+", each.url) and "secret" not in each.url for each in kept)
    assert {each.commit for each in kept} == {None}


def test_the_commands_for_a_checkout_install_its_published_commit_after_the_repository_has_moved_on(tmp_path):
    origin, checkout = tmp_path / "origin", tmp_path / "checkout"
    git(tmp_path, "init", origin)
    published = commit_release(origin, RELEASE)
    git(tmp_path, "clone", origin, checkout)
    assert of_checkout(checkout) is None
    git(checkout, "remote", "set-url", "origin", URL.replace("//", "//ann:secret@"))
    commit_release(checkout, RELEASE)  # not pushed
    commit_release(origin, "99.0.0")
    assert (of_checkout(checkout), of_checkout(checkout / "dsd_core")) == (Repository(URL, published), None)

    lines = public_status(SwarmListing(), {}, None, of_checkout(checkout))["install_commands"]["posix"]
    script = " && ".join(lines).replace(URL, origin.as_posix())
    visitor = subprocess.run(["sh", "-c", script], cwd=tmp_path, check=True, capture_output=True, text=True)
    assert visitor.stdout.splitlines()[-1] == f"installed {RELEASE}"

    git(tmp_path / f"dsd-{RELEASE}", "pull", "--ff-only")
    git(tmp_path / f"dsd-{RELEASE}", "remote", "set-url", "origin", URL)
    assert of_checkout(tmp_path / f"dsd-{RELEASE}") == Repository(URL, None)


def host(monkeypatch, addresses, status=200, media_type=GIT_TYPE, moved_to=None):
    """Stand in for the name server and the repository's host. Return the list that gets each request, with its proxy."""
    requests = []

    def transport(verify, proxy):
        def respond(request):
            requests.append((request, proxy))
            if moved_to and len(requests) == 1:
                return httpx.Response(301, headers={"Location": moved_to})
            return httpx.Response(status, headers={"Content-Type": media_type})

        return httpx.MockTransport(respond)

    def resolve(name, port):
        return [(0, 0, 0, "", (address, 0)) for address in (["10.0.0.5"] if name.startswith("intranet.") else addresses)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(httpx, "HTTPTransport", transport)
    return requests


@pytest.mark.parametrize(
    ("moved_to", "is_followed"),
    [("https://new.example.org/dsd", True), ("http://new.example.org/dsd", False), ("https://intranet.example.org/dsd", False)],
)
def test_a_redirect_is_followed_only_to_a_public_https_address(monkeypatch, moved_to, is_followed):
    requests = host(monkeypatch, ["1.2.3.4"], moved_to=moved_to)
    assert (is_public(URL), len(requests)) == (is_followed, 1 + is_followed)


def test_the_request_goes_through_the_users_proxy_and_names_nobody(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("ALL_PROXY", "socks5://proxy.example.org:1080")
    monkeypatch.setenv("HF_TOKEN", "secret")
    requests = host(monkeypatch, ["1.2.3.4"])
    assert is_public(URL)
    [(request, proxy)] = requests
    assert (request.url, proxy) == (f"{URL}/info/refs?service=git-upload-pack", "socks5://proxy.example.org:1080")
    assert set(request.headers) == {"host", "accept", "accept-encoding", "connection", "user-agent"}


@pytest.mark.parametrize("addresses", [["10.0.0.5"], ["127.0.0.1"], ["100.64.0.5"], ["fd00::5"], ["1.2.3.4", "192.168.1.5"]])
def test_a_private_host_is_neither_asked_nor_public(monkeypatch, addresses):
    requests = host(monkeypatch, addresses)
    assert (is_public(URL), requests) == (False, [])


@pytest.mark.parametrize(("status", "media_type"), [(200, GIT_TYPE), (200, "text/html"), (401, ""), (404, "")])
def test_a_repository_is_public_only_if_anyone_may_clone_it(monkeypatch, status, media_type):
    host(monkeypatch, ["1.2.3.4"], status, media_type)
    assert is_public(URL) == (media_type == GIT_TYPE)


def test_a_hosts_outage_decides_nothing(monkeypatch):
    host(monkeypatch, ["1.2.3.4"], 503)
    with pytest.raises(OSError, match="503"):
        is_public(URL)
