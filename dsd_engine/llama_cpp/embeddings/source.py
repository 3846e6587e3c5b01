"""Turns the name of an embedding or reranking model into a GGUF file on this machine.

A local GGUF file is loaded where it is. A download or a conversion is stored like a span, so `dsd rm` and the daily sweep know
it: `HF_HOME/dsd/spans/embedding-SOURCE/0-0.gguf`. A hub model that is stored is not looked up again, so its vectors stay
comparable with those in an index.
"""

import logging
import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from dsd_core.errors import DsdError, ModelNotFound
from dsd_engine.llama_cpp.source import find_files
from dsd_engine.weights.disk.stored_models import stored_models
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.choice import choose, matching, models_among, to_convert
from dsd_engine.weights.gguf.conversion.encoders import convert_encoder
from dsd_engine.weights.gguf.cuts import Cut, Piece
from dsd_engine.weights.gguf.embedding_file import EmbeddingShape
from dsd_engine.weights.gguf.format import StoredFile
from dsd_engine.weights.gguf.hub import HubFiles
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.hub.cache import download_directory
from dsd_engine.weights.hub.local_models import LM_STUDIO, OLLAMA, local_file
from dsd_engine.weights.hub.names import HubName
from dsd_engine.weights.hub.repository import Directory, Repository, weight_files
from dsd_engine.weights.retention.lease import Lease

log = logging.getLogger(__name__)

FOLDER = "embedding"
FILE = "0-0.gguf"
CONVERSION = "F16"
"""The type that a checkpoint is converted to unless its name has another. It keeps the vectors of the original."""
GGUF_QUANTISATIONS = ("F16", "Q8_0")
"""The files that are preferred in a repository of several, unless the name says which."""


@dataclass(frozen=True, slots=True)
class ModelSource:
    name: str
    """A hub name, a path, or a name of Ollama's or LM Studio's. Responses and errors show it."""
    may_download: bool = False
    path: Path | None = None
    """The model's GGUF file, if that has been found in another program's folder."""


@dataclass(frozen=True, slots=True)
class EmbeddingFile:
    path: Path
    shape: EmbeddingShape
    lease: Lease | None
    """Keeps a file that DSD has stored on the disk, until it is closed."""


def provide(source: ModelSource, progress: Callable[[int, int], None]) -> EmbeddingFile:
    """Return the model's file. Raises ModelNotFound, UnsupportedModel, InvalidWeights or StorageFull."""
    is_local = source.path is not None or _local_path(source.name) is not None
    if not is_local and (stored := _stored(source.name)):
        return stored
    weights = Weights.of(_files(source))
    shape = EmbeddingShape.of(weights, source.name)
    if weights.local_path is not None:
        weights.require_intact()
        return EmbeddingFile(weights.local_path, shape, None)
    header = weights.file.beginning(weights.header.nbytes)
    kept = {key: place for key, place in weights.header.places.items() if not key.startswith(("general.alignment", "split."))}
    metadata = {key: header[place.start : place.stop] for key, place in kept.items()}
    cut = Cut(metadata, {name: Piece(tensor.type, tensor.shape, name) for name, tensor in weights.tensors.items()}, "", "")
    directory = span_files.root() / FOLDER
    log.info("storing %s (%d MB)", source.name, cut.weight_bytes // 10**6)
    span_files.name_model(directory, weights, os.path.abspath(os.path.expanduser(source.name)) if is_local else source.name)
    path, lease = span_files.provide(directory, range(0), cut, weights, progress, source.name)
    return EmbeddingFile(path, shape, lease)


def read_shape(source: ModelSource) -> EmbeddingShape:
    """Return a model's shape without downloading its weights. Raises like `provide`."""
    return EmbeddingShape.of(Weights.of(_files(source)), source.name)


def stored_files() -> dict[str, list[Path]]:
    """Return the paths of the files that DSD has stored or begun, by the name of their model."""
    files = {
        model.name: [folder / FILE for folder in model.folders if folder.name.startswith(f"{FOLDER}-")]
        for model in stored_models()
    }
    return {name: paths for name, paths in files.items() if paths}


def cached_checkpoint(repository_id: str) -> Directory | None:
    """Return the newest snapshot in the Hugging Face cache that has all of its weights."""
    snapshots = (download_directory(repository_id) / "snapshots").glob("*")
    for snapshot in sorted(snapshots, key=lambda path: -path.stat().st_mtime):
        with suppress(DsdError, OSError):
            if all((snapshot / file).is_file() for file in (*weight_files(Directory(snapshot)), "tokenizer.json")):
                return Directory(snapshot)
    return None


def _stored(name: str) -> EmbeddingFile | None:
    for path in stored_files().get(name, ()):
        with suppress(DsdError, OSError), span_files.building(path):  # It is incomplete, or has changed.
            if span_files.is_vouched_for(file := LocalFile.open(path)):
                shape = EmbeddingShape.of(Weights.of([file]), name)
                return EmbeddingFile(path, shape, span_files.serving(path))
    return None


def _files(source: ModelSource) -> Sequence[StoredFile]:
    name = source.name
    if (local := (source.path, "") if source.path else _local_path(name)) is not None:
        path, wanted = local
        return _in_directory(Directory(path), wanted) if path.is_dir() else find_files(str(path))[0]
    if name.startswith((OLLAMA, LM_STUDIO)):
        raise ModelNotFound(f"{name[:200]} is missing or incomplete on this machine", "download it in that program")
    hub = HubName.parse(name) if "/" in name else None
    if hub is None or hub.repository_id.lower().endswith(".gguf"):
        raise ModelNotFound(f"there is no embedding model {name[:200]!r}", "name a file, a folder, or OWNER/NAME on the hub")
    if not hub.revision and not source.may_download and (cached := cached_checkpoint(hub.repository_id)):
        return _in_directory(cached, hub.quantisation)
    if not source.may_download:
        advice = f"download it with `hf download {hub.repository_id}`, or name it in the gateway's --embedding-model"
        raise ModelNotFound(f"{name} is only partly stored on this machine, and a request starts no download", advice)
    found = HubFiles.find(hub.repository_id, hub.revision or "main")
    return _among(found.sizes, hub.quantisation, found.repository, found.open)


def _in_directory(directory: Directory, wanted: str) -> Sequence[StoredFile]:
    return _among(directory.files, wanted, directory, lambda file: LocalFile.open(directory.directory / file))


def _among(
    files: Iterable[str], wanted: str, repository: Repository, open_file: Callable[[str], StoredFile]
) -> Sequence[StoredFile]:
    """Open the `wanted` GGUF file of a repository, or convert its checkpoint."""
    names, place = list(files), str(repository)
    if not models_among(names):
        weight_files(repository)  # This says why pickled weights are not opened.
        return [convert_encoder(repository, open_file, to_convert(names, wanted or CONVERSION, place))]
    wanted = wanted or next((each for each in GGUF_QUANTISATIONS if matching(names, each)), "")
    return [open_file(part) for part in choose(names, wanted, place)]


def _local_path(name: str) -> tuple[Path, str] | None:
    """Return the file or folder that a name stands for, and the quantisation after a folder's name."""
    if (path := local_file(name)) is not None:
        return path, ""
    for place, _, wanted in ((name, "", ""), name.rpartition(":")):
        with suppress(OSError, ValueError, RuntimeError):  # too long for any file, with a null byte, or of an unknown user
            if place and (folder := Path(place).expanduser()).exists():
                return folder, wanted
    return None
