"""The source of an installation: a checkout, a git repository or a wheel.

pip and uv record that in the package's direct_url.json (PEP 610). The installer and an upgrade build from a temporary copy, so
they correct the record afterwards. install.sh runs this module for that, with the source and the copy as arguments.
"""

import base64
import json
import os
import shutil
import sys
from dataclasses import dataclass
from enum import StrEnum
from importlib.metadata import Distribution, distribution
from pathlib import Path
from urllib.parse import unquote_to_bytes, urlsplit
from urllib.request import url2pathname

from dsd_core.errors import UsageError
from dsd_core.system.proxies import without_credentials
from dsd_launcher.upgrade.steps import run_step

RECORD = "direct_url.json"
BUILD_FILES = ("pyproject.toml", "constraints.txt", "README.md", "LICENSE")
NAME_ONE = "run `dsd upgrade SOURCE` once, with a checkout, a git URL or a wheel of DSD"


class SourceKind(StrEnum):
    """The kinds of source, by their key in direct_url.json."""

    CHECKOUT = "dir_info"
    REPOSITORY = "vcs_info"
    ARCHIVE = "archive_info"


@dataclass(frozen=True, slots=True)
class InstallSource:
    kind: SourceKind
    url: str
    revision: str | None = None
    """The branch, tag or commit of a repository, or None for its default branch."""

    @classmethod
    def parse(cls, text: str) -> "InstallSource":
        """Return the source that a user names. Raises UsageError."""
        path = Path(text).expanduser().resolve()
        is_remote = ":" in text and not path.exists()
        url = text.removeprefix("git+") if is_remote else path.as_uri()
        if text.endswith((".whl", ".tar.gz", ".zip")) and (is_remote or path.is_file()):
            return cls(SourceKind.ARCHIVE, url)
        if is_remote or (path / "HEAD").is_file():
            has_revision = "@" in url.partition("://")[2].partition("/")[2]
            return cls(SourceKind.REPOSITORY, *url.rsplit("@", 1)) if has_revision else cls(SourceKind.REPOSITORY, url)
        if text and (path / "dsd_launcher").is_dir():
            return cls(SourceKind.CHECKOUT, url)
        raise UsageError(f"{text!r} is not a source of DSD", "name a checkout, a git URL or a wheel")

    @classmethod
    def of(cls, installed: Distribution) -> "InstallSource":
        """Return an installation's source. Raises UsageError rather than ask an index, where `dsd` is another project."""
        try:
            record = json.loads(installed.read_text(RECORD) or "")
            [kind] = (kind for kind in SourceKind if kind in record)
            source = cls(kind, record["url"], record[kind].get("requested_revision"))
            path = source.path
        except (ValueError, KeyError, TypeError, AttributeError):
            raise UsageError("this installation has not recorded its source", NAME_ONE) from None
        if record[kind].get("editable"):
            raise UsageError(f"this installation runs the files in {source}", "run `git pull` there, and install it again")
        if path and not path.exists():
            raise UsageError(f"this installation's source, {path}, is gone", NAME_ONE)
        return source

    @property
    def path(self) -> Path | None:
        return Path(url2pathname(urlsplit(self.url).path)) if self.url.startswith("file:") else None

    def __str__(self) -> str:
        return f"{self.path or without_credentials(self.url)}{f'@{self.revision}' if self.revision else ''}"

    def fetch(self, copy: Path) -> str:
        """Put the latest files into the empty directory `copy`, and return the URL to install. Raises UpgradeFailed."""
        if self.kind is SourceKind.ARCHIVE:
            return self.url
        if self.kind is SourceKind.CHECKOUT and self.path:
            _pull(self.path)
            # In the checkout itself, setuptools would leave files behind and package deleted ones again.
            for name in BUILD_FILES:
                shutil.copy(self.path / name, copy)
            for package in self.path.glob("dsd_*/"):
                shutil.copytree(package, copy / package.name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            login = _git_login(self.url)
            fetch = [
                "fetch",
                "--quiet",
                "--depth=1",
                "--",
                without_credentials(self.url) if login else self.url,
                self.revision or "HEAD",
            ]
            for words in (["init"], fetch, ["checkout", "FETCH_HEAD"]):
                run_step(f"fetch {self}", "git", *words, directory=copy, variables=login)
        return copy.as_uri()

    def record(self, installed: Distribution, copy: Path) -> None:
        """Make this the recorded source of an installation that was built from `copy`."""
        details = {}
        if self.kind is SourceKind.REPOSITORY:
            details = {"vcs": "git", "commit_id": run_step("read the commit", "git", "rev-parse", "HEAD", directory=copy)}
            details |= {"requested_revision": self.revision} if self.revision else {}
        file = next(file for file in installed.files or () if file.name == RECORD)
        Path(file.locate()).write_text(json.dumps({"url": without_credentials(self.url), self.kind: details}), "utf-8")


def _git_login(url: str) -> dict[str, str]:
    """Return the variables that give git a URL's user and password. As arguments they would be in the process list."""
    if not url.startswith(("http://", "https://")) or (parts := urlsplit(url)).password is None:
        return {}
    index = int(os.environ.get("GIT_CONFIG_COUNT") or 0)
    login = base64.b64encode(unquote_to_bytes(f"{parts.username}:{parts.password}")).decode()
    return {
        "GIT_CONFIG_COUNT": str(index + 1),
        f"GIT_CONFIG_KEY_{index}": f"http.{without_credentials(url)}.extraHeader",
        f"GIT_CONFIG_VALUE_{index}": f"Authorization: Basic {login}",
    }


def _pull(checkout: Path) -> None:
    """Fast-forward a clone whose branch follows a remote one. Any other checkout is used as it is."""
    what = f"update {checkout}"
    if (checkout / ".git").exists():
        status = run_step(what, "git", "status", "--porcelain=v2", "--branch", directory=checkout)
        if "\n# branch.upstream " in status:
            run_step(what, "git", "pull", "--quiet", "--no-rebase", "--ff-only", directory=checkout)


if __name__ == "__main__":
    InstallSource.parse(sys.argv[1]).record(distribution("dsd"), Path(sys.argv[2]))
