"""A release's archives on GitHub, and their entries in the lock file.

`python -m tests.upstream.archives` fails unless every accepted release has all the archives that `dsd setup` may ask for, and
the lock file agrees with GitHub. With a new DIRECTORY as its argument, it unpacks the locked release there instead, and prints
the library's path. Both need only the light install.
"""

import json
import os
import re
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path

from dsd_core.errors import DsdError, UsageError
from dsd_core.system import atomic_file
from dsd_engine.llama_cpp.native.installed_build import LIBRARY_NAME, RELEASE_TAGS
from dsd_engine.llama_cpp.native.release_lock import LOCK, ReleaseLock
from dsd_node.llama_setup import archives
from dsd_node.llama_setup.download import MAX_RELEASE_BYTES, download, fetch
from dsd_node.llama_setup.errors import BuildUnusable, DownloadFailed, NotPublished
from dsd_node.llama_setup.hardware import CudaDriver
from dsd_node.llama_setup.release import GITHUB_API, Asset, Target, choose_archives, locked_assets, parse_assets

OLD_CARD, NEW_CARD = CudaDriver((13, 0), ((6, 1),)), CudaDriver((13, 4), ((12, 0),))
PC_BUILDS = [("cpu", None), ("vulkan", None), ("rocm", None), ("cuda", OLD_CARD), ("cuda", NEW_CARD)]
BUILDS = {
    Target("ubuntu", "x64"): PC_BUILDS,
    Target("win", "x64"): PC_BUILDS,
    Target("ubuntu", "arm64"): [("cpu", None), ("vulkan", None), ("cuda", NEW_CARD)],
    Target("macos", "arm64"): [("metal", None)],
}
INSTALLABLE = re.compile(r".*-bin-(ubuntu|win|macos)(-cpu|-vulkan|-(cuda|rocm)-[\d.]+)?-(x64|arm64)\.(zip|tar\.gz)")
"""The names among which `setup` chooses."""
MAX_SOURCE_BYTES = 1 << 30


class PublishedRelease:
    """A release as GitHub's API describes it, or the mirror in DSD_RELEASES. Only GitHub gets GH_TOKEN."""

    def __init__(self, tag: str) -> None:
        if not re.fullmatch(r"\w[\w.-]*", tag):
            raise UsageError(f"{tag!r} is not a tag", f"name one such as {RELEASE_TAGS[0]}")
        api = os.environ.get("DSD_RELEASES", GITHUB_API).rstrip("/")
        self.tag = tag
        self._token = os.environ.get("GH_TOKEN", "") if api == GITHUB_API else ""
        try:
            reply = fetch(f"{api}/{tag}", MAX_RELEASE_BYTES, self._token)
        except NotPublished:
            raise UsageError(f"llama.cpp has no release {tag}", f"name one such as {RELEASE_TAGS[0]}") from None
        self.assets = parse_assets(reply)
        self._source_url = str(json.loads(reply).get("tarball_url"))

    def download_source(self, directory: Path) -> Path:
        """Unpack the source into the new `directory`, and return that."""
        packed = fetch(self._source_url, MAX_SOURCE_BYTES, self._token)
        directory.mkdir()
        done = subprocess.run(["tar", "-xzf", "-", "--strip-components=1"], cwd=directory, input=packed, capture_output=True)
        if done.returncode:
            reason = done.stderr.decode(errors="replace").strip().partition("\n")[0]
            raise DownloadFailed(f"the source of {self.tag} is damaged ({reason})", "try again")
        return directory

    def write_lock(self, path: Path, architectures: list[str]) -> None:
        installable = (asset for name, asset in sorted(self.assets.items()) if INSTALLABLE.fullmatch(name) and asset.sha256)
        entries = {asset.name: {"size": asset.size, "sha256": asset.sha256} for asset in installable}
        text = json.dumps(asdict(ReleaseLock(self.tag, entries, architectures)), indent=2)
        atomic_file.replace(path, f"{text}\n".encode())


def download_library(assets: Mapping[str, Asset], tag: str, directory: Path) -> Path:
    """Unpack this machine's CPU archive into the new `directory` as `setup` does, and return its library."""
    target = Target.of_this_machine()
    [asset] = choose_archives(assets, tag, target, "metal" if target.system == "macos" else "cpu", None)
    directory.mkdir()
    download(asset, directory / asset.name, lambda nbytes: None)
    archives.unpack(directory / asset.name, directory)
    return directory / LIBRARY_NAME


def missing_builds(assets: Mapping[str, Asset], tag: str) -> list[str]:
    found = []
    for target, builds in BUILDS.items():
        for backend, driver in builds:
            try:
                choose_archives(assets, tag, target, backend, driver)
            except BuildUnusable as error:
                found.append(str(error))
    return list(dict.fromkeys(found))


def lock_conflicts(assets: Mapping[str, Asset], tag: str) -> list[str]:
    """Return a failure for each archive in the lock file whose size or checksum is not the published one."""
    published = {(asset.name, asset.size, asset.sha256) for asset in assets.values()}
    changed = (asset for asset in locked_assets(tag).values() if (asset.name, asset.size, asset.sha256) not in published)
    return [f"the published {asset.name} is not the one in the lock file" for asset in changed]


def main() -> None:
    if sys.argv[1:]:
        return print(download_library(locked_assets(LOCK.tag), LOCK.tag, Path(sys.argv[1])))
    failures = []
    for tag in RELEASE_TAGS:
        try:
            assets = PublishedRelease(tag).assets
            failures += missing_builds(assets, tag) + lock_conflicts(assets, tag)
        except DsdError as error:
            failures.append(str(error))
    sys.exit("\n".join(failures) or 0)


if __name__ == "__main__":
    main()
