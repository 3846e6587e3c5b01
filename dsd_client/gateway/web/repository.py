"""Finds the repository that this installation came from, if a stranger can clone it too.

pip, uv and the installer record the source in direct_url.json (PEP 610). For a checkout, git knows where that was cloned from.
"""

import ipaddress
import json
import re
import socket
import subprocess
import urllib.request
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus
from http.client import HTTPException
from importlib.metadata import PackageNotFoundError, distribution
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import urlsplit

from dsd_core.release import RELEASE

STEP_SECONDS = 5.0
"""The deadline of each call to git and to the repository's host."""

_HTTPS_ADDRESS = re.compile(r"https://(?:[^/]*@)?([a-zA-Z0-9.-]+(?::[0-9]{1,4})?(?:/[\w.~-]+)+)/?", re.ASCII)
"""Its group leaves out the credentials. It admits no query, which may hold a token, and nothing that a shell interprets."""


@dataclass(frozen=True, slots=True)
class Repository:
    url: str
    commit: str | None
    """A published commit of this release, if one is known."""


def public_repository() -> Repository | None:
    """Return this installation's repository if it is public. It blocks, and raises OSError if the host cannot be asked."""
    try:
        record = distribution("dsd").read_text("direct_url.json")
    except PackageNotFoundError:
        return None
    repository = recorded_repository(record or "")
    return repository if repository and is_public(repository.url) else None


def recorded_repository(record: str) -> Repository | None:
    """Return the https repository behind the text of a direct_url.json, without credentials, or None if it has none."""
    try:
        source = json.loads(record)
        if "vcs_info" in source:
            url, commit = source["url"], source["vcs_info"].get("commit_id", "")
        elif "dir_info" in source:
            url, commit = _origin_of(Path(urllib.request.url2pathname(urlsplit(source["url"]).path)))
        else:
            return None
        address = _HTTPS_ADDRESS.fullmatch(url)
        is_commit = re.fullmatch("[0-9a-f]{40,64}", commit)
    except (ValueError, KeyError, TypeError, AttributeError):
        return None
    return Repository(f"https://{address[1]}", commit if is_commit else None) if address else None


def is_public(url: str) -> bool:
    """Return whether the host has only public addresses, and lets anyone clone `url`. Raises OSError if it cannot be asked."""
    try:
        found = socket.getaddrinfo(urlsplit(url).hostname, None)
        if not all(ipaddress.ip_address(address[0]).is_global for *_, address in found):
            return False
        # This is the first request of `git clone`. A private repository refuses it, or leads to a page for signing in.
        with urllib.request.urlopen(f"{url}/info/refs?service=git-upload-pack", timeout=STEP_SECONDS) as response:
            return bool(response.headers.get_content_type() == "application/x-git-upload-pack-advertisement")
    except HTTPError as error:
        error.close()
        if error.code >= HTTPStatus.TOO_MANY_REQUESTS:
            raise
        return False
    except (ValueError, HTTPException):
        return False


def _origin_of(checkout: Path) -> tuple[str, str]:
    """Return where a checkout was cloned from, and its latest commit that is published there. Either may be ""."""
    if not (checkout / ".git").exists():  # Otherwise git would answer for a repository further up.
        return "", ""
    commit = _git(checkout, "merge-base", "HEAD", "origin/HEAD")
    # A checkout may have moved on to another release since the installation.
    is_this_release = f'RELEASE = "{RELEASE}"' in _git(checkout, "show", f"{commit}:dsd_core/release.py")
    return _git(checkout, "config", "--get", "remote.origin.url"), commit if is_this_release else ""


def _git(checkout: Path, *words: str) -> str:
    """Return git's output, or "" if it fails or is not installed."""
    with suppress(OSError, subprocess.SubprocessError):
        done = subprocess.run(["git", "-C", checkout, *words], capture_output=True, timeout=STEP_SECONDS, check=True)
        return done.stdout.decode(errors="replace").strip()
    return ""
