"""The weight files of a hub repository, opened in the download cache or on the hub."""

from huggingface_hub import constants

from dsd_core.errors import InvalidWeights
from dsd_engine.weights.gguf.format import StoredFile
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.hub.cache import download_directory
from dsd_engine.weights.hub.listing import Listing
from dsd_engine.weights.hub.remote import HubRepository
from dsd_engine.weights.hub.remote_file import HubFile


class HubFiles(Listing):
    """A listing whose files can be opened as a `StoredFile`."""

    @property
    def repository(self) -> HubRepository:
        """The repository at the listed commit, for small files that are downloaded whole."""
        return HubRepository.of(self)

    def open(self, name: str) -> StoredFile:
        """Open a file from the download cache if it is there, otherwise on the hub. Raises InvalidWeights if it is not listed.
        """
        if name not in self.sizes:
            what_to_do = "go online to fetch it" if constants.HF_HUB_OFFLINE else "choose another quantisation or revision"
            raise InvalidWeights(f"{self.repository_id} lacks {name}, a part of the model", what_to_do)
        blob = download_directory(self.repository_id) / "blobs" / self.checksums.get(name, "-")
        for path in (self.snapshot / name, blob):
            if path.is_file():
                return LocalFile.open(path)
        return HubFile(self, name)
