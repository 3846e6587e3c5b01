"""Access the files of a Hugging Face hub repository through the `Repository` interface."""

import logging
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from dsd_core.errors import InvalidWeights, ModelNotFound
from dsd_engine.weights.downloaded_bytes import DOWNLOADED
from dsd_engine.weights.hub.cache import download_directory
from dsd_engine.weights.hub.checksums import blob_checksum
from dsd_engine.weights.hub.download import download
from dsd_engine.weights.hub.errors import hub_errors
from dsd_engine.weights.hub.listing import Listing
from dsd_engine.weights.hub.names import HubName, expand_short_name
from dsd_engine.weights.hub.remote_file import HubFile
from dsd_engine.weights.hub.repository import weight_files
from dsd_engine.weights.hub.safetensors_header import SAMPLE_BYTES, StoredTensor, read_header, read_range, read_remote_header
from dsd_engine.weights.hub.watched_download import watched_download

log = logging.getLogger(__name__)

WEIGHT_SUFFIXES = (".safetensors", ".gguf")
"""The files that are large enough for their download to be resumed."""


@dataclass(frozen=True, slots=True)
class HubRepository:
    """A hub repository pinned to one commit, so that its files stay consistent if the owner updates it.

    The usual huggingface_hub variables apply: HF_HOME, HF_TOKEN and HF_HUB_OFFLINE.
    """

    repository_id: str
    commit: str
    directory: Path
    files: frozenset[str]
    sizes: Mapping[str, int] = field(default_factory=dict, compare=False)
    """Bytes of each file, where the hub states them."""

    @classmethod
    def find(cls, model: str) -> "HubRepository":
        """Resolve ID or ID@REVISION to a repository at a fixed commit. Raises ModelNotFound if that fails."""
        repository_id, _, revision = model.partition("@")
        is_stored = any(download_directory(repository_id).glob("snapshots/*/*.safetensors"))
        return cls.of(Listing.find(repository_id, revision or "main", is_stored=is_stored))

    @classmethod
    def of(cls, listing: Listing) -> "HubRepository":
        return cls(listing.repository_id, listing.commit, listing.snapshot, frozenset(listing.sizes), listing.sizes)

    def __str__(self) -> str:
        return self.repository_id

    def fetch(self, file: str) -> Path | None:
        path = self.directory / file
        if path.is_file() or file not in self.files:  # a commit never changes, so there is nothing to ask
            return path if path.is_file() else None
        if file.endswith(WEIGHT_SUFFIXES):
            return self._fetch_with_bar(file)
        with hub_errors(self.repository_id, file):
            path = download(self.repository_id, file, self.commit)
            DOWNLOADED.add(path.stat().st_size)
        return path

    def _fetch_with_bar(self, file: str) -> Path:
        """Download a weight file with the hub's own progress bar, which HF_HUB_DISABLE_PROGRESS_BARS hides."""
        from huggingface_hub.utils.tqdm import tqdm  # Slow to import, and a stored model does not need it.

        options = {"desc": file, "total": self.sizes.get(file) or None, "unit": "B", "unit_scale": True, "disable": None}
        with tqdm(**options) as bar:  # type: ignore[no-untyped-call]
            return watched_download(self.repository_id, file, self.commit, lambda received: bar.update(received - bar.n))

    def fetch_weights(self, files: Collection[str], progress: Callable[[int, int], None]) -> None:
        sizes = {file: self._size_of(file) for file in sorted(files) if not (self.directory / file).is_file()}
        total, done = sum(sizes.values()), 0

        def on_bytes(received: int) -> None:
            progress(min(done + received, total), total)

        for file, size in sizes.items():
            watched_download(self.repository_id, file, self.commit, on_bytes)
            done += size
            progress(done, total)

    def _size_of(self, file: str) -> int:
        """Return the bytes of a safetensors file. Some mirrors list none, but its header tells."""
        return self.sizes.get(file) or max(each.start + each.nbytes for each in self.layout(file).values())

    def layout(self, file: str) -> Mapping[str, StoredTensor]:
        if (self.directory / file).is_file():
            return read_header(self.directory / file)
        remote = self._remote(file)
        try:
            return read_remote_header(remote.beginning, remote.size, str(remote))
        except InvalidWeights:  # the damage may be in the cached copy
            remote.forget_beginning()
            return read_remote_header(remote.beginning, remote.size, str(remote))

    def beginning(self, file: str, tensor: str) -> bytes:
        stored = self.layout(file)[tensor]
        return self.sample(file, stored.start, min(stored.nbytes, SAMPLE_BYTES))

    def sample(self, file: str, start: int, count: int) -> bytes:
        if (self.directory / file).is_file():
            return read_range(self.directory / file, start, count)
        return self._remote(file).sample(start, count)

    def checksum(self, file: str) -> str | None:
        return blob_checksum(self.directory / file)

    def _remote(self, file: str) -> HubFile:
        return HubFile(Listing(self.repository_id, self.commit, {file: self.sizes.get(file, 0)}, {}), file)


def download_checkpoint(model: str) -> None:
    """Download the safetensors weights of a hub model whole, so that any of its layers can be served offline.

    Other formats in the repository, such as ONNX, are skipped. Raises ModelNotFound or StorageFull.
    """
    name = HubName.parse(expand_short_name(model))
    if name is None:
        raise ModelNotFound(f"{model[:100]!r} is not the name of a hub model", "check the spelling")
    repository = HubRepository.of(Listing.find(name.repository_id, name.revision or "main"))
    for file in weight_files(repository):
        if not (repository.directory / file).is_file():
            log.info("downloading %s of %s", file, repository)
            repository.fetch(file)
