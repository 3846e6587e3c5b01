"""The models on this machine's disks, with their sizes and what drafts for them. Only headers are read."""

import json
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from dsd_core.errors import DsdError
from dsd_engine.llama_cpp.head_source import head_kind
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.native.devices import CPU, Device
from dsd_engine.llama_cpp.native.library import too_old_for
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import GgufModel, find
from dsd_engine.loader.siblings import choose_among_known, drafter_for, short_title
from dsd_engine.model.torch_support import has_torch
from dsd_engine.weights.gguf.choice import matching, models_among, part_names_of, quantisation
from dsd_engine.weights.gguf.llama_version import ANY_VERSION, LlamaVersion
from dsd_engine.weights.hub.cache import download_directory
from dsd_engine.weights.hub.file_stamp import file_stamp
from dsd_engine.weights.hub.local_models import lm_studio_models, ollama_models
from dsd_engine.weights.hub.repository import CONFIG, Directory, weight_files
from dsd_engine.weights.hub.suggestions import cached_models

HUB_CACHE, LM_STUDIO, OLLAMA = "hub cache", "LM Studio", "Ollama"
CONVERSION = "Q8_0"


@dataclass(frozen=True, slots=True)
class LocalModel:
    name: str
    """A name that `find_model` resolves."""
    source: str
    size_bytes: int
    gguf: str | None = None
    """A name that opens it on llama.cpp without the network; None for a checkpoint that PyTorch runs."""
    stamp: str = ""
    """Changes with its files."""
    checkpoint: Path | None = None
    """The model's directory, if PyTorch runs it."""

    @property
    def is_supported(self) -> bool:
        with suppress(DsdError, OSError):
            return self.gguf is None or _is_supported(self.gguf, self.stamp)
        return False

    def open(self) -> GgufModel | None:
        """Return the model without the network, or None unless llama.cpp serves it."""
        with suppress(DsdError, OSError):
            return _find(self.gguf, self.stamp) if self.gguf else None
        return None

    def drafts(self) -> tuple[str | None, str]:
        """Return the short title of its automatic draft model and the kind of its head, each "" for none. None is unknown."""
        with suppress(DsdError, OSError, ValueError, TypeError, KeyError):
            if self.gguf:
                return _gguf_drafts(self.gguf, self.stamp)
            if self.checkpoint:
                return _checkpoint_drafter(self.name, self.checkpoint), ""
        return None, ""

    def missing_library(self) -> str:
        """Return what to install if this machine's llama.cpp is too old for the model, or else ""."""
        with suppress(DsdError, OSError):
            return _missing_library(self.gguf, self.stamp) if self.gguf else ""
        return ""


def local_models() -> list[LocalModel]:
    """Return the completely downloaded models. A folder that cannot be read is left out."""
    found: list[LocalModel] = []
    for repository_id in sorted(cached_models(), key=str.lower):
        with suppress(OSError):
            found += {model.name: model for model in _in_hub_cache(repository_id)}.values()
    for source, files in ((LM_STUDIO, lm_studio_models()), (OLLAMA, ollama_models())):
        found += filter(None, (_gguf_model(name, source, path) for name, path in files.items()))
    return found


def _in_hub_cache(repository_id: str) -> Iterator[LocalModel]:
    """Yield the models of a repository's snapshots, those of the newest last."""
    for snapshot in sorted((download_directory(repository_id) / "snapshots").glob("*"), key=lambda path: path.stat().st_mtime):
        files = [path.relative_to(snapshot).as_posix() for path in snapshot.rglob("*") if path.is_file()]
        for file in models_among(files):
            same_kind = matching(files, quantisation(file))
            name = f"{repository_id}:{quantisation(file) if same_kind == [file] else file}"
            if file in same_kind and (model := _gguf_model(name, HUB_CACHE, snapshot / file)):
                yield model
        with suppress(DsdError, OSError, ValueError, TypeError, KeyError):  # It is incomplete, or no language model.
            yield from _checkpoint(repository_id, snapshot)


def _checkpoint(repository_id: str, snapshot: Path) -> Iterator[LocalModel]:
    """Yield a safetensors model under a name that this installation can serve: without PyTorch, that of its conversion."""
    is_causal = "CausalLM" in str(json.loads((snapshot / CONFIG).read_bytes())["architectures"])
    nbytes = sum((snapshot / file).stat().st_size for file in weight_files(Directory(snapshot)))
    if is_causal and has_torch():
        yield LocalModel(repository_id, HUB_CACHE, nbytes, checkpoint=snapshot)
        return
    converted = LocalModel(f"{repository_id}:{CONVERSION}", HUB_CACHE, nbytes, f"{snapshot}:{CONVERSION}")
    if is_causal or converted.is_supported:  # Of other kinds of model, only those with vision can be converted.
        yield converted


def _gguf_model(name: str, source: str, path: Path) -> LocalModel | None:
    """Describe a GGUF file, or return None if a part of it is missing."""
    with suppress(OSError, DsdError):
        nbytes = sum(path.with_name(part).stat().st_size for part in part_names_of(path.name))
        # Ollama's name stands for its manifest, which may have layers that rule the model out.
        return LocalModel(name, source, nbytes, name if source == OLLAMA else str(path), f"{path} {file_stamp(path)}")
    return None


@lru_cache(maxsize=256)
def _missing_library(name: str, stamp: str) -> str:
    if (model := _find(name, stamp)) is None:
        return ""
    feature, needed = model.cutter.newest_feature
    if needed == ANY_VERSION:
        return ""
    with closing(WorkerProcess.start()) as worker:
        return str(too_old_for(feature, needed)) if LlamaVersion.of(worker.build) < needed else ""


@lru_cache(maxsize=256)
def _gguf_drafts(name: str, stamp: str) -> tuple[str | None, str]:
    model = _find(name, stamp)
    return (short_title(drafter_for(model)), head_kind(model)) if model else (None, "")


@lru_cache(maxsize=256)
def _checkpoint_drafter(name: str, snapshot: Path) -> str:
    """Choose from the JSON files, since opening the model would import PyTorch. A family's marker is an added token."""
    config = json.loads((snapshot / CONFIG).read_bytes())
    added = json.loads((snapshot / "tokenizer.json").read_bytes())["added_tokens"]
    vocabulary = {token["content"]: token["id"] for token in added}
    drafter = choose_among_known(name, config["num_hidden_layers"], config["hidden_size"], vocabulary)
    return short_title(drafter.safetensors) if drafter else ""


@lru_cache(maxsize=1)
def _find(name: str, stamp: str) -> GgufModel | None:
    return find(name)


@lru_cache(maxsize=256)
def _is_supported(name: str, stamp: str) -> bool:
    """Return whether a model's header opens, and gives its sizes. `stamp` only keys the cache. Raises DsdError."""
    if (model := _find(name, stamp)) is None:
        return False
    return bool(GgufRuntime(Device("cpu", "", CPU, 0, 0, 0), model.shape, model.weights, model.cutter).parts().layers)
