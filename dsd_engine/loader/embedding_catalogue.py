"""The embedding and reranking models that a request may name: two defaults, the owner's, and those on this machine's disks."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path, PureWindowsPath

from dsd_core.errors import DsdError
from dsd_engine.llama_cpp.embeddings.source import ModelSource, cached_checkpoint, stored_files
from dsd_engine.llama_cpp.source import find_files
from dsd_engine.loader.model_list import local_models
from dsd_engine.weights.gguf.conversion.encoders import MODULE_LIST, encoder_shape, is_reranker
from dsd_engine.weights.gguf.embedding_file import EmbeddingShape
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.hub.file_stamp import file_stamp
from dsd_engine.weights.hub.local_models import LM_STUDIO, OLLAMA, local_file
from dsd_engine.weights.hub.names import is_hub_name
from dsd_engine.weights.hub.repository import CONFIG, read_json, weight_files
from dsd_engine.weights.hub.suggestions import cached_models

DEFAULT_EMBEDDER = "sentence-transformers/all-MiniLM-L6-v2"
DEFAULT_RERANKER = "cross-encoder/ms-marco-MiniLM-L6-v2"
"""Each model has 91 MB. They must never change, since vectors of different models cannot be compared."""
DEFAULTS = (ModelSource(DEFAULT_EMBEDDER, may_download=True), ModelSource(DEFAULT_RERANKER, may_download=True))
DEFAULT_SHAPE = ("bert", 384, 512)
"""The architecture, width and context length of both, which apps ask for before the download."""
OTHER_NAMES = {"all-minilm": DEFAULT_EMBEDDER, "cross-encoder/ms-marco-minilm-l-6-v2": DEFAULT_RERANKER}
"""Ollama's name for the one, and the earlier name of the other."""


@dataclass(frozen=True, slots=True)
class OfferedModel:
    source: ModelSource
    size_bytes: int
    """The size of its files on this machine; 0 before its download is complete."""
    is_reranker: bool
    architecture: str = ""
    width: int = 0
    context_length: int = 0
    """The context in tokens. Like the width, it is 0 if the model's files could not be reached."""

    @classmethod
    def of(cls, source: ModelSource, size_bytes: int, shape: EmbeddingShape) -> "OfferedModel":
        return cls(source, size_bytes, shape.is_reranker, shape.architecture, shape.width, shape.context_length)

    @property
    def name(self) -> str:
        return self.source.name


def named(name: str, sources: Iterable[ModelSource]) -> ModelSource | None:
    """Return the source with this name, or else the first of whose name it is a short form. Case does not count."""
    wanted = name.lower().removesuffix(":latest")
    wanted, sources = OTHER_NAMES.get(wanted, wanted).lower(), list(sources)
    exact = (source for source in sources if source.name.lower() == wanted)
    return next(exact, None) or next((source for source in sources if wanted in _short_forms(source.name.lower())), None)


def _short_forms(name: str) -> set[str]:
    """Return a name without its program, owner or folder, and without its tag, quantisation or ending."""
    own = name.removeprefix(OLLAMA).removeprefix(LM_STUDIO).removesuffix(":latest")
    forms = {name.removesuffix(":latest"), own, PureWindowsPath(own).name}
    if not name.startswith(OLLAMA):  # Ollama's tags name different models.
        forms |= {form.rpartition(":")[0] for form in forms if ":" in form[2:]}
    return forms | {form.removesuffix(".gguf") for form in forms}


def offered_models() -> Sequence[OfferedModel]:
    """Return the defaults and the models on this machine's disks. Only headers are read."""
    defaults = [OfferedModel(source, 0, source.name == DEFAULT_RERANKER, *DEFAULT_SHAPE) for source in DEFAULTS]
    models = {model.name: model for model in defaults}
    for model in (*_cached_checkpoints(), *_other_programs_files(), *_stored()):
        models[model.name] = model
    return list(models.values())


def begun_models() -> list[ModelSource]:
    """Return the hub models that DSD has stored, whole or in part. A local folder is offered only while its owner names it."""
    return [ModelSource(name) for name in stored_files() if is_hub_name(name)]


def _stored() -> Iterator[OfferedModel]:
    for name, paths in stored_files().items():
        if is_hub_name(name):
            yield from filter(None, (_gguf_model(ModelSource(name), path) for path in paths))


def _other_programs_files() -> Iterator[OfferedModel]:
    for model in local_models():
        path = local_file(model.name) or Path(model.gguf or "")
        if offered := _gguf_model(ModelSource(model.name, path=path), path):
            yield offered


def _cached_checkpoints() -> Iterator[OfferedModel]:
    for repository_id in sorted(cached_models()):
        with suppress(DsdError, OSError):
            if (snapshot := cached_checkpoint(repository_id)) is None:
                continue
            if MODULE_LIST in snapshot.files or is_reranker(read_json(snapshot, CONFIG) or {}):
                nbytes = sum((snapshot.directory / file).stat().st_size for file in weight_files(snapshot))
                yield OfferedModel.of(ModelSource(repository_id), nbytes, encoder_shape(snapshot))


def _gguf_model(source: ModelSource, path: Path) -> OfferedModel | None:
    with suppress(OSError):
        if path.is_file() and (shape := _shape_of(path, file_stamp(path))):
            return OfferedModel.of(source, path.stat().st_size, shape)
    return None


@lru_cache(maxsize=256)
def _shape_of(path: Path, stamp: str) -> EmbeddingShape | None:
    """Return None for a file of another kind of model. `stamp` only keys the cache."""
    with suppress(DsdError):
        return EmbeddingShape.of(Weights.of(find_files(str(path))[0]), path.name)
    return None
