"""GGUF files in a repository of the Hugging Face hub, read in parts: nobody downloads a model to serve some of its layers.

The environment decides, as everywhere with huggingface_hub: HF_HOME, HF_TOKEN, HF_HUB_OFFLINE. What a commit holds never
changes, so what was asked once is kept, and a node starts again without a network.
"""

import contextlib
import logging
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from huggingface_hub import HfApi, constants, errors, hf_hub_url
from huggingface_hub.utils import build_hf_headers, get_session, hf_raise_for_status  # type: ignore[attr-defined]

from dsd_core.errors import InvalidWeights, ModelNotFound
from dsd_core.gguf.format import StoredFile
from dsd_core.gguf.local_file import LocalFile
from dsd_core.model.download import NetworkError
from dsd_core.model.hub import HubRepository, hub_errors, recall, remember

log = logging.getLogger(__name__)

PAUSES = (0.5, 1.0, 2.0, 4.0, 8.0)
"""Seconds before a broken download is gone on with, as long as nothing comes."""
SMALL_GAP = 1 << 20
"""Bytes that are sooner read than left out by asking anew."""


OF_MODELS = (".gguf", ".safetensors", ".json", ".jinja")
"""Endings of the files that are looked for in the hub's cache."""


@dataclass(frozen=True, slots=True)
class HubFiles:
    """What a repository holds at one commit."""

    repository_id: str
    commit: str
    sizes: Mapping[str, int]
    """Bytes of each file, by its path in the repository."""
    checksums: Mapping[str, str]
    """SHA-256 of large files, which is their name in the cache."""

    @classmethod
    def find(cls, repository_id: str, revision: str) -> "HubFiles":
        """Raises ModelNotFound."""
        record = f"{repository_id.replace('/', '--')}@{revision}"
        if not constants.HF_HUB_OFFLINE:
            log.info("looking for %s on the hub", repository_id)
        with hub_errors(repository_id, "GGUF files"):
            try:
                info = HfApi().model_info(repository_id, revision=revision, files_metadata=True)
            except errors.HfHubHTTPError:  # the hub's answer, which is a NetworkError too
                raise
            except (errors.OfflineModeIsEnabled, NetworkError):
                if (known := _known(repository_id, revision, recall(record, "files"))) is None:
                    raise
                return known
        files = info.siblings or []
        sizes = {file.rfilename: file.size or 0 for file in files}
        checksums = {file.rfilename: file.lfs.sha256 for file in files if file.lfs}
        remember(record, "files", [info.sha, sizes, checksums])
        return cls(repository_id, str(info.sha), sizes, checksums)

    @property
    def repository(self) -> HubRepository:
        """For its small files, which are fetched whole."""
        snapshot = _cache(self.repository_id) / "snapshots" / self.commit
        return HubRepository(self.repository_id, self.commit, snapshot, frozenset(self.sizes))

    def open(self, name: str) -> StoredFile:
        """The file where the cache has it whole, else on the hub. Raises InvalidWeights for a part that neither has."""
        if name not in self.sizes:
            what_to_do = "go online to fetch it" if constants.HF_HUB_OFFLINE else "choose another quantisation or revision"
            raise InvalidWeights(f"{self.repository_id} lacks {name}, a part of the model; {what_to_do}")
        snapshot = _cache(self.repository_id) / "snapshots" / self.commit / name
        blob = _cache(self.repository_id) / "blobs" / self.checksums.get(name, "-")
        for path in (snapshot, blob):
            if path.is_file():
                return LocalFile.open(path)
        return HubFile(self, name)


class HubFile:
    """A file that is read from the hub, one part after another as long as they follow each other."""

    def __init__(self, files: HubFiles, name: str) -> None:
        self.name = name
        self.size = files.sizes[name]
        self._repository_id = files.repository_id
        self._commit = files.commit
        self._beginning = Path(constants.HF_HOME, "dsd", "commits", files.commit, f"{name}.beginning")
        self._download: _Download | None = None

    def __str__(self) -> str:
        return f"{self.name} of {self._repository_id}"

    @property
    def is_here(self) -> bool:
        return False

    def beginning(self, count: int) -> bytes:
        """Kept on disk, since it is needed at each start."""
        kept = self._kept()
        if len(kept) < count:
            kept += self.read(len(kept), count - len(kept))
            with contextlib.suppress(OSError):  # a full or read-only disk only costs asking again
                self._beginning.parent.mkdir(parents=True, exist_ok=True)
                fresh = self._beginning.with_suffix(f".{time.monotonic_ns()}")
                fresh.write_bytes(kept)
                fresh.replace(self._beginning)
        return kept[:count]

    def sample(self, start: int, count: int) -> bytes:
        """A few bytes that are needed at each start too."""
        record = f"{self.name} {start}-{count}"
        kept = recall(self._commit, record)
        if isinstance(kept, str):
            return bytes.fromhex(kept)
        sample = self.read(start, count)
        remember(self._commit, record, sample.hex())
        return sample

    def read(self, start: int, count: int) -> bytes:
        """Gone on with after a break. Raises ModelNotFound when the hub does not come back."""
        content = bytearray()
        with hub_errors(self._repository_id, self.name):
            pauses = iter(PAUSES)
            while len(content) < count:
                try:
                    content += self._at(start + len(content)).take(count - len(content))
                    pauses = iter(PAUSES)
                except errors.HfHubHTTPError:  # an answer, and not the want of one
                    raise
                except NetworkError:
                    self.close()
                    if (pause := next(pauses, None)) is None:
                        raise
                    time.sleep(pause)
        return bytes(content)

    def close(self) -> None:
        """Nothing more is read for now."""
        if self._download is not None:
            self._download.close()
            self._download = None

    def _kept(self) -> bytes:
        try:
            return self._beginning.read_bytes()
        except OSError:
            return b""

    def _at(self, position: int) -> "_Download":
        """The download that is under way where it gets there soon, else another."""
        download = self._download
        if download is None or not 0 <= position - download.position <= SMALL_GAP:
            self.close()
            download = self._download = _Download(self._repository_id, self.name, self._commit, position)
        while download.position < position:
            download.take(position - download.position)
        return download


class _Download:
    """A file's bytes from some position on, as they come."""

    def __init__(self, repository_id: str, name: str, commit: str, position: int) -> None:
        self.position = position
        self._left = b""
        self._open = contextlib.ExitStack()
        url = hf_hub_url(repository_id, name, revision=commit)
        headers = build_hf_headers() | {"range": f"bytes={position}-", "accept-encoding": "identity"}
        request = get_session().stream("GET", url, headers=headers, timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT)
        answer = self._open.enter_context(request)
        try:
            self._require_part(answer, repository_id, name)
        except BaseException:
            self.close()
            raise
        self._pieces: Iterator[bytes] = answer.iter_bytes()

    def _require_part(self, answer: Any, repository_id: str, name: str) -> None:
        if answer.status_code == 429 or answer.status_code >= 500:  # it has too much to do, and may have time soon
            raise NetworkError(f"it answered with status {answer.status_code}")
        if answer.status_code >= 400:
            answer.read()
            hf_raise_for_status(answer)
        if answer.status_code != 206:
            raise ModelNotFound(
                f"the hub sends {name} whole or not at all, not in parts; fetch it first: hf download {repository_id} {name}"
            )

    def take(self, most: int) -> bytes:
        """The next bytes, at least one. Raises NetworkError if none come."""
        if not self._left:
            self._left = next(self._pieces, b"")
        if not self._left:
            raise NetworkError("the hub ended its answer too soon")
        taken, self._left = self._left[:most], self._left[most:]
        self.position += len(taken)
        return taken

    def close(self) -> None:
        self._open.close()


def _known(repository_id: str, revision: str, record: Any) -> HubFiles | None:
    """What was heard of a repository before, or what its cache holds, if anything."""
    if isinstance(record, list) and len(record) == 3:
        return HubFiles(repository_id, *record)
    cache = _cache(repository_id)
    try:
        commit = (cache / "refs" / revision).read_text()
    except OSError:
        commit = revision
    snapshot = cache / "snapshots" / commit
    paths = [path for path in snapshot.rglob("*") if path.suffix in OF_MODELS]
    sizes = {path.relative_to(snapshot).as_posix(): path.stat().st_size for path in paths}
    return HubFiles(repository_id, commit, sizes, {}) if sizes else None


def _cache(repository_id: str) -> Path:
    return Path(constants.HF_HUB_CACHE, f"models--{repository_id.replace('/', '--')}")
