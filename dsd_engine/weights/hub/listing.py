"""Resolve a revision of a hub repository to a commit and its files. The cache answers when the hub does not."""

import contextlib
import json
import logging
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self
from urllib.parse import quote

from huggingface_hub import constants, errors
from huggingface_hub.utils import build_hf_headers, get_session, hf_raise_for_status  # type: ignore[attr-defined]

from dsd_engine.weights.hub.cache import download_directory, read_metadata, write_metadata
from dsd_engine.weights.hub.errors import hub_errors, not_cached, reason_of, wait_or_raise
from dsd_engine.weights.hub.http import NetworkError
from dsd_engine.weights.hub.names import is_commit
from dsd_engine.weights.hub.repository import INDEX

log = logging.getLogger(__name__)

FALLBACK_SECONDS = 10.0
"""Timeout of a lookup that the cache can answer instead. It ignores the HF_HUB_* timeouts, which may be very long."""
MIN_LOOKUP_SECONDS = 30.0
"""Timeout of a lookup without a cached fallback, unless HF_HUB_DOWNLOAD_TIMEOUT is longer: a mirror can be slow to start."""
OPTIONAL_SECONDS = 3.0
"""Timeout of a lookup for an optional file, such as a draft head, by a caller that cannot wait for the usual retries."""
MAX_HISTORY_PAGES = 20
"""Pages of a branch's history that are searched for a commit."""


@dataclass(frozen=True, slots=True)
class Listing:
    """The files of a repository at one commit."""

    repository_id: str
    commit: str
    sizes: Mapping[str, int]
    """Bytes of each file by its path in the repository; 0 if unknown."""
    checksums: Mapping[str, str]
    """SHA-256 of each large file, which is also its blob's name in the cache."""

    @property
    def snapshot(self) -> Path:
        """The directory of the files that have been downloaded whole."""
        return download_directory(self.repository_id) / "snapshots" / self.commit

    @classmethod
    def find(cls, repository_id: str, revision: str, *, is_stored: bool = False) -> Self:
        """Resolve a branch, tag or commit. Raises ModelNotFound.

        A commit that was listed before costs no request. Nor does a branch if the wanted model `is_stored`.
        """
        remembered = cls.remembered(repository_id, revision)
        if remembered is not None and (is_stored or remembered.commit == revision):
            return remembered
        cached = remembered or cls._downloaded(repository_id, revision)
        if constants.HF_HUB_OFFLINE:
            if cached is None:
                raise not_cached(repository_id)
            return cached
        log.info("looking for %s on the hub", repository_id)
        with hub_errors(repository_id, "the list of files"):
            if cached is None:
                return cls._request_with_retries(repository_id, revision)
            try:
                return cls._request(repository_id, revision, FALLBACK_SECONDS)
            except (NetworkError, UnicodeEncodeError) as error:  # The latter is for a token that is not ASCII.
                log.warning("the hub did not list %s (%s); using the cached revision", repository_id, reason_of(error))
                return cached

    @classmethod
    def find_optional(cls, repository_id: str, *, is_patient: bool = False) -> Self:
        """List the main branch, from the cache if possible. Unless `is_patient`, the hub gets one short attempt."""
        return cls.remembered(repository_id, "main") or cls._ask(repository_id, "main", is_patient=is_patient)

    def require_hub(self, *, is_patient: bool = False) -> None:
        """Raise ModelNotFound unless the hub answers, at once or after the usual retries. A download would retry for longer."""
        self._ask(self.repository_id, self.commit, is_patient=is_patient)

    @classmethod
    def _ask(cls, repository_id: str, revision: str, *, is_patient: bool) -> Self:
        with hub_errors(repository_id, "the list of files"):
            if is_patient:
                return cls._request_with_retries(repository_id, revision)
            return cls._request(repository_id, revision, OPTIONAL_SECONDS)

    @classmethod
    def _request_with_retries(cls, repository_id: str, revision: str) -> Self:
        """Request the file list, retrying while the hub is busy but failing at once if it is unreachable."""
        failures = 0
        while True:
            try:
                return cls._request(repository_id, revision, max(MIN_LOOKUP_SECONDS, constants.HF_HUB_DOWNLOAD_TIMEOUT))
            except errors.HfHubHTTPError as error:
                wait_or_raise(error, failures)
                failures += 1
            except NetworkError as error:
                raise not_cached(repository_id, error) from error

    @classmethod
    def _request(cls, repository_id: str, revision: str, timeout: float) -> Self:
        from huggingface_hub import HfApi  # Slow to import, and a stored model does not need it.

        try:
            info = HfApi().model_info(repository_id, revision=revision, files_metadata=True, timeout=timeout)
        except (json.JSONDecodeError, UnicodeDecodeError, TypeError, KeyError) as error:  # such as a captive portal's page
            raise NetworkError("its response is not a list of files") from error
        commit, files = str(info.sha), info.siblings or []
        sizes = {file.rfilename: file.size or 0 for file in files}
        checksums = {file.rfilename: file.lfs.sha256 for file in files if file.lfs}
        for name in {revision, commit}:
            write_metadata(_key(repository_id, name), "files", [commit, sizes, checksums])
        write_metadata(_key(repository_id, revision), commit, True)  # for `is_in_history`
        return cls(repository_id, commit, sizes, checksums)

    @classmethod
    def remembered(cls, repository_id: str, revision: str) -> Self | None:
        """Return the cached listing from the last lookup of a revision, or None."""
        match read_metadata(_key(repository_id, revision), "files"):
            case [str(commit), dict(sizes), dict(checksums)]:
                return cls(repository_id, commit, sizes, checksums)
        return None

    @classmethod
    def _downloaded(cls, repository_id: str, revision: str) -> Self | None:
        """List what another program downloaded, or return None if that names no weights."""
        directory = download_directory(repository_id)
        try:
            commit = (directory / "refs" / revision).read_text().strip()
        except OSError:
            commit = revision
        snapshot = directory / "snapshots" / commit
        sizes: dict[str, int] = {}
        with contextlib.suppress(OSError, ValueError, LookupError, AttributeError, TypeError):  # `weight_files` reports these
            sizes |= dict.fromkeys(map(str, json.loads((snapshot / INDEX).read_bytes())["weight_map"].values()), 0)
        sizes |= {path.relative_to(snapshot).as_posix(): path.stat().st_size for path in snapshot.rglob("*") if path.is_file()}
        has_weights = any(name.endswith((".gguf", ".safetensors")) for name in sizes)
        return cls(repository_id, commit, sizes, {}) if has_weights else None


def is_in_history(repository_id: str, revision: str, commit: str) -> bool:
    """Return whether `commit` is known to be `revision` or one of its ancestors.

    Anybody can add a commit to a repository by opening a pull request, so a commit that a peer names needs this check.
    """
    if not is_commit(commit):
        return False
    if read_metadata(_key(repository_id, revision), commit) is True:
        return True
    url: Any = f"{constants.ENDPOINT}/api/models/{repository_id}/commits/{quote(revision, safe='')}"
    try:
        for _ in range(MAX_HISTORY_PAGES):  # not `HfApi.list_repo_commits`, which has no timeout
            response = get_session().get(url, headers=build_hf_headers(), timeout=FALLBACK_SECONDS)
            hf_raise_for_status(response)
            if any(entry["id"] == commit for entry in response.json()):
                write_metadata(_key(repository_id, revision), commit, True)
                return True
            if (url := response.links.get("next", {}).get("url")) is None:
                break
    except (NetworkError, errors.OfflineModeIsEnabled, ValueError, LookupError, TypeError) as error:
        log.debug("the hub did not list the commits of %s: %s", repository_id, reason_of(error))
    return False


def _key(repository_id: str, revision: str) -> str:
    return f"{repository_id.replace('/', '--')}@{revision}"
