"""A checkpoint or an adapter that is a folder on the founder's machine. Everything here blocks its thread.

    HF_HOME/dsd/folders/HASH/config.json            a file that travels whole, such as a tokenizer or an adapter's weights
                        HASH/served                 shared lock of the processes that use the folder
    HF_HOME/dsd/spans/checkpoint-SOURCE/10-20.gguf  the tensors of layers 10:20, in a span file like any other
"""

import hashlib
import os
from collections.abc import Callable, Collection, Mapping
from contextlib import closing
from dataclasses import replace
from functools import cached_property
from pathlib import Path

from dsd_core.errors import InvalidWeights
from dsd_core.system.storage_errors import OTHER_HOME, cannot_store
from dsd_engine.weights.disk.stored_models import folders_root
from dsd_engine.weights.gguf import span_files, span_links
from dsd_engine.weights.gguf.conversion.numbers import QUANTISATIONS
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.shards import cut_of, shard_weights
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.hub.names import HubName, is_commit
from dsd_engine.weights.hub.repository import Repository, weight_files
from dsd_engine.weights.hub.safetensors_header import SAMPLE_BYTES, StoredTensor, read_header, read_remote_header
from dsd_engine.weights.retention.in_use import FOLDER_LOCK, FileClaim
from dsd_engine.weights.retention.lease import Lease
from dsd_engine.weights.sharing.hash_list import ADAPTER, CHECKPOINT, HUB_BASE, encode_list
from dsd_engine.weights.sharing.hashing import hash_ranges
from dsd_engine.weights.sharing.peer_files import PeerFile, SharedModel

Progress = Callable[[int, int], None]


class PeerRepository:
    """The files of one role in a hash list. Implements `Repository`; its methods also raise NoPeers and StorageFull."""

    commit = ""

    def __init__(self, model: SharedModel, role: str) -> None:
        self.model = model
        self.role = role
        self._files = {file.listed.name: file for file in model.with_role(role)}
        self._verified: dict[str, LocalFile] = {}
        listed = encode_list([file.listed for file in self._files.values()])
        self.identity = hashlib.sha256(listed).hexdigest()
        """A hex SHA-256 that changes with any byte of the files."""
        self.directory = folders_root() / self.identity
        try:
            self._claim = FileClaim([Lease.take_to_read(self.directory / FOLDER_LOCK, alone=False)])
        except OSError as error:
            raise cannot_store(str(self), folders_root(), error, OTHER_HOME) from error

    def __str__(self) -> str:
        return f"the {self.role} of the founder's {self.model.name[:200]}"

    @property
    def files(self) -> frozenset[str]:
        return frozenset(self._files)

    @cached_property
    def weights(self) -> Weights:
        """The tensors of a checkpoint."""
        return shard_weights([self._files[name] for name in weight_files(self)])

    def fetch(self, file: str) -> Path | None:
        return self._stored(file).path if file in self._files else None

    def fetch_weights(self, files: Collection[str], progress: Progress) -> None:
        """Do nothing, since `fetch_span` downloads only the tensors that are needed."""

    def fetch_whole_files(self) -> dict[PeerFile, LocalFile]:
        """Download all but a checkpoint's tensors, and return the copy of each file."""
        return {file: self._stored(name) for name, file in self._files.items() if file.listed.is_whole}

    def fetch_span(self, layers: range, tensors: set[str], progress: Progress) -> FileClaim:
        """Put the `tensors` of a span into a span file, which stays on the disk while the result exists."""
        directory = span_files.root() / CHECKPOINT
        span_files.name_model(directory, self.weights, self.model.name)
        _, lease = span_files.provide(directory, layers, cut_of(self.weights, tensors), self.weights, progress)
        return FileClaim([lease])

    def has_span(self, layers: range, tensors: set[str]) -> bool:
        return span_links.is_stored(span_files.root() / CHECKPOINT, layers, cut_of(self.weights, tensors), self.weights)

    def locate(self, file: str, span: FileClaim) -> tuple[Path, dict[str, StoredTensor]]:
        """Return the span file from `fetch_span`, and where it has the tensors of a safetensors file."""
        path = span.spans[0].with_suffix(".gguf")
        places, layout = span_files.places_in(path), self.layout(file)
        return path, {name: replace(layout[name], start=places[name].tensor.start) for name in layout.keys() & places.keys()}

    def layout(self, file: str) -> Mapping[str, StoredTensor]:
        shared = self._files[file]
        if shared.listed.is_whole:
            return read_header(self._stored(file).path)
        return read_remote_header(shared.beginning, shared.size, str(shared))

    def sample(self, file: str, start: int, count: int) -> bytes:
        return self._files[file].sample(start, count)

    def beginning(self, file: str, tensor: str) -> bytes:
        stored = self.layout(file)[tensor]
        return self.sample(file, stored.start, min(stored.nbytes, SAMPLE_BYTES))

    def checksum(self, file: str) -> str | None:
        """Return None, since `fetch` has verified the file against the hash list."""
        return None

    def _stored(self, name: str) -> LocalFile:
        """Return the intact copy of a file that travels whole, and download it if there is none."""
        if name not in self._verified:
            shared, path = self._files[name], self.directory / name
            if not shared.listed.is_whole:
                raise InvalidWeights(f"{self} sends {name[:100]} only by layers", "name your own copy with --model")
            try:
                if not _is_copy(path, shared):
                    self._download(shared, path)
            except OSError as error:
                raise cannot_store(f"{name} of {self}", folders_root(), error, OTHER_HOME) from error
            self._verified[name] = LocalFile.open(path)
        return self._verified[name]

    def _download(self, shared: PeerFile, path: Path) -> None:
        """Write the chunks that an earlier attempt has not left intact. A node and its gateway share the folder."""
        part = path.with_name(f"{path.name}.incomplete")
        with closing(Lease.take(self.directory / "lock", alone=True)):
            if _is_copy(path, shared):
                return
            part.parent.mkdir(exist_ok=True)
            part.touch()
            with closing(shared), part.open("r+b") as file:
                for chunk in shared.listed.header.chunks():
                    assert chunk.length is not None
                    if hashlib.sha256(file.read(chunk.length)).digest() != chunk.sha256:
                        file.seek(chunk.offset)
                        file.write(shared.read(chunk.offset, chunk.length))
                file.truncate()
            os.replace(part, path)


class PeerAdapter(PeerRepository):
    """An adapter whose base is the one that the founder has found. A path in its configuration means nothing here."""

    def __init__(self, model: SharedModel) -> None:
        super().__init__(model, ADAPTER)

    @cached_property
    def hub_base(self) -> HubName | None:
        """The base with its commit and quantisation, or None if the hash list has the base too."""
        files = self.model.with_role(HUB_BASE)
        if not files:
            return None
        name = HubName.parse(files[0].header.decode(errors="replace"))
        if name is None or not is_commit(name.revision) or name.quantisation not in ("", *QUANTISATIONS):
            raise InvalidWeights(f"{self} names no valid base", "run the same release of DSD as the founder")
        return name

    def find_base(self) -> Repository:
        if self.hub_base is None:
            return PeerRepository(self.model, CHECKPOINT)
        from dsd_engine.weights.hub.remote import HubRepository  # Slow to import, and a base from peers does not need it.

        return HubRepository.find(f"{self.hub_base.repository_id}@{self.hub_base.revision}")


def _is_copy(path: Path, shared: PeerFile) -> bool:
    if not path.is_file() or (file := LocalFile.open(path)).size != shared.size:
        return False
    return hash_ranges(file, [range(file.size)], lambda fraction: None) == [shared.listed.header.hashes]
