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
from importlib.metadata import PackageNotFoundError, distribution
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from dsd_core.release import RELEASE

STEP_SECONDS = 5.0
"""The deadline of each call to git and to the repository's host."""

_GIT_MEDIA_TYPE = "application/x-git-upload-pack-advertisement"
_HTTPS_ADDRESS = re.compile(r"https://(?:[^/]*@)?([a-zA-Z0-9.-]+(?::[0-9]{1,4})?(?:/[\w.~-]+)+)/?", re.ASCII)
"""A URL whose group omits the credentials. It has no query, which may hold a token, and nothing that a shell interprets."""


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
    """Return whether anyone may clone `url`. Raises OSError if its host cannot be asked."""
    from dsd_engine.weights.hub import http  # Slow to import, and most gateways have no status page.

    # This is the first request of `git clone`. A private repository refuses it, or leads to a page for signing in.
    refs = f"{url}/info/refs?service=git-upload-pack"
    try:
        with http.client(_require_public) as client, client.stream("GET", refs, timeout=STEP_SECONDS) as response:
            if response.status_code >= HTTPStatus.TOO_MANY_REQUESTS:
                response.raise_for_status()
            return bool(response.is_success and response.headers.get("Content-Type", "").startswith(_GIT_MEDIA_TYPE))
    except (ValueError, http.httpx.InvalidURL, http.httpx.TooManyRedirects):
        return False
    except http.NetworkError as error:
        raise OSError(str(error)) from None


def _require_public(request: Any) -> None:
    """Raise ValueError unless a request, which may follow a redirect, goes by https to a host with only public addresses."""
    addresses = [ipaddress.ip_address(address[0]) for *_, address in socket.getaddrinfo(request.url.host, None)]
    if request.url.scheme != "https" or not all(address.is_global for address in addresses):
        raise ValueError("the address is not public")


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
