"""Resolve a model name to GGUF weights in a file, a directory or a hub repository."""

import logging
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from dsd_core.errors import DsdError, InvalidWeights, ModelNotFound
from dsd_engine.chat.generation_settings import end_tokens
from dsd_engine.llama_cpp.model import END_TOKENS, GgufModel
from dsd_engine.llama_cpp.ollama.dialects import refuse_dialect
from dsd_engine.weights.disk.stored_models import has_layers
from dsd_engine.weights.gguf.choice import (
    choose,
    is_raw_part,
    matching,
    models_among,
    names_quantisation,
    refuse_raw_parts,
    to_convert,
)
from dsd_engine.weights.gguf.conversion.file import ConvertedFile, convert
from dsd_engine.weights.gguf.conversion.tokenizer import TEMPLATE_KEYS
from dsd_engine.weights.gguf.format import StoredFile, encode
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Weights, part_names
from dsd_engine.weights.hub.checkpoint_files import read_templates
from dsd_engine.weights.hub.links import link_chain
from dsd_engine.weights.hub.local_models import LM_STUDIO, OLLAMA, lm_studio_models, local_file, ollama_models
from dsd_engine.weights.hub.names import SHORT_NAMES, HubName, expand_short_name
from dsd_engine.weights.hub.ollama import Manifest, find_manifest
from dsd_engine.weights.hub.repository import Directory, Repository
from dsd_engine.weights.hub.suggestions import suggest_local_name, suggest_name

__all__ = ["GgufModel", "find", "find_files", "open_files"]

log = logging.getLogger(__name__)


def find(name: str) -> GgufModel | None:
    """Resolve a user-supplied name to a GGUF model, or return None if it does not refer to one. The accepted forms are:

        model.gguf, sha256-0123...              a file with any name, or any part of a split file
        models/tiny                             a directory with one GGUF model in it
        OWNER/NAME-GGUF, OWNER/NAME:Q4_K_M      a repository of the hub, and a quantisation; also with @REVISION
        OWNER/NAME:Q8_0, models/tiny:Q8_0       a safetensors checkpoint, converted locally
        smollm2                                 one of SHORT_NAMES
        ollama:qwen3:8b, lmstudio:NAME          a model that Ollama or LM Studio has downloaded

    Raises ModelNotFound, InvalidWeights or UnsupportedModel.
    """
    if (manifest := find_manifest(name)) and manifest.weights:
        from dsd_engine.llama_cpp.ollama.layers import open_ollama

        return open_ollama(name, manifest)
    if name.startswith((LM_STUDIO, OLLAMA)) and not (local_file(name) or _path(name) or _path(name.rpartition(":")[0])):
        raise _not_downloaded(name, manifest)
    try:
        files, commit = find_files(expand_short_name(name))
    except ModelNotFound as error:
        if name not in SHORT_NAMES or "gguf" in SHORT_NAMES[name].lower():  # That would fetch every quantisation.
            raise
        repository_id = SHORT_NAMES[name].partition(":")[0]
        raise type(error)(error.cause, f"fetch it once with: hf download {repository_id}") from error
    return open_files(name, files, commit) if files else None


def open_files(name: str, files: Sequence[StoredFile], commit: str = "") -> GgufModel:
    """Open the parts of a GGUF file as a model. Raises InvalidWeights or UnsupportedModel."""
    weights = Weights.of(files)
    refuse_dialect(name, weights)
    model = GgufModel.of(name, weights, commit)
    return replace(model, overrides=_further_end_tokens(model) or _templates_beside(model))


def _further_end_tokens(model: GgufModel) -> dict[str, bytes]:
    """Return the end tokens of a converted checkpoint as `overrides`, if its header lacks some. A header holds only two."""
    file, header = model.weights.file, model.weights.header
    stated = end_tokens(file.generation) if isinstance(file, ConvertedFile) else []
    held = [header.value(f"tokenizer.ggml.{kind}_token_id") for kind in ("eos", "eot")]
    further = [token for token in stated if token not in held and token < model.shape.vocab_size]
    return {END_TOKENS: encode(np.array(further, np.int32))} if further else {}


def _templates_beside(model: GgufModel) -> dict[str, bytes]:
    """Return the chat templates in a GGUF file's repository or directory as `overrides`, if the file has none."""
    file, header = model.weights.file, model.weights.header
    if header.value(TEMPLATE_KEYS["default"]) or isinstance(file, ConvertedFile):
        return {}
    repository: Repository | None = Directory(file.path.parent) if isinstance(file, LocalFile) else None
    try:
        if model.revision and (hub := HubName.parse(expand_short_name(model.name))):
            from dsd_engine.weights.gguf.hub import HubFiles

            repository = HubFiles.find(hub.repository_id, model.revision).repository
        return {TEMPLATE_KEYS[name]: encode(text) for name, text in (read_templates(repository) if repository else {}).items()}
    except (DsdError, OSError, UnicodeError) as error:  # A stored model must start.
        log.warning("the chat template beside %s cannot be read: %s", model.name, error)
        return {}


def find_files(name: str) -> tuple[Sequence[StoredFile], str]:
    """Return all parts of the model's file, none if it is not a GGUF model, and their hub commit if they have one."""
    path = _path(name)
    if path is not None and path.is_file():
        if path.suffix == ".safetensors":
            raise ModelNotFound(f"{name} is one file of a model", "name its directory")
        if is_raw_part(path.name):
            refuse_raw_parts((each.name for each in path.parent.iterdir()), path.name, str(path.parent))
        return _parts(path), ""
    if path is not None and path.is_dir():
        return _in_directory(path, ""), ""
    place, _, quantisation = name.rpartition(":")
    path = _path(place) if place else None
    if path is not None and path.is_dir():
        return _in_directory(path, quantisation), ""
    hub = HubName.parse(name) if "/" in name else None
    if name.lower().endswith(".gguf") and not (hub and hub.quantisation):
        raise _missing(name)
    if hub is None or not (hub.quantisation or "gguf" in name.lower()):
        return [], ""
    return _on_the_hub(hub)


def _in_directory(directory: Path, wanted: str) -> Sequence[StoredFile]:
    """Open the `wanted` quantisation in a directory, converting safetensors if necessary.

    Returns no files if `wanted` is empty and the directory has safetensors, or no GGUF model.
    """
    files = [each.name for each in directory.iterdir()]
    if not matching(files, wanted):
        folders = [name for name in files if names_quantisation(name)]
        files += [f"{folder}/{path.name}" for folder in folders for path in (directory / folder).glob("*")]
    if quantisation := to_convert(files, wanted, str(directory)):
        return [convert(Directory(directory), lambda file: LocalFile.open(directory / file), quantisation)]
    has_gguf = models_among(files) or any(map(is_raw_part, files))
    if not wanted and (not has_gguf or any(file.endswith(".safetensors") for file in files)):
        return []
    return _parts(directory / choose(files, wanted, str(directory))[0])


def _on_the_hub(name: HubName) -> tuple[Sequence[StoredFile], str]:
    from dsd_engine.weights.gguf.hub import HubFiles

    found = HubFiles.find(name.repository_id, name.revision or "main", is_stored=has_layers(str(name)))
    if quantisation := to_convert(found.sizes, name.quantisation, name.repository_id):
        return [convert(found.repository, found.open, quantisation)], found.commit
    return [found.open(part) for part in choose(found.sizes, name.quantisation, name.repository_id)], found.commit


def _path(name: str) -> Path | None:
    """Return `name` as a path with `~` expanded, or None if no such path exists."""
    try:
        path = Path(name).expanduser()
        return path if path.exists() else None
    except (OSError, ValueError, RuntimeError):  # too long for any file, with a null byte in it, or of an unknown user
        return None


def _parts(path: Path) -> list[StoredFile]:
    """Open a GGUF file, or all parts of the split file that it belongs to. Raises InvalidWeights if a part is missing."""
    if len(part_names(path.name)) == 1:  # A link under another name may lead to a part.
        path = next((target for target in link_chain(path) if len(part_names(target.name)) > 1), path)
    parts = [path.with_name(name) for name in part_names(path.name)]
    for part in parts:
        if not part.exists():
            raise InvalidWeights(f"{part.name} is missing in {path.parent}, a part of the same model", "download it too")
    return [LocalFile.open(part) for part in parts]


def _not_downloaded(name: str, manifest: Manifest | None) -> ModelNotFound:
    own = name.partition(":")[2][:200]
    if name.startswith(LM_STUDIO):
        advice = suggest_local_name(name, lm_studio_models(), "download it there, or see `dsd models`")
        return ModelNotFound(f"LM Studio has no model {own!r} on this machine", advice)
    pull = "download it with `ollama pull`"
    if manifest is not None and "model" not in manifest.layers:
        causes = "it is a cloud or MLX model, or its manifest is damaged"
        return ModelNotFound(f"Ollama's {own!r} has no GGUF weights here: {causes}", "pull it again, or choose another tag")
    if manifest is not None:
        return ModelNotFound(f"Ollama's {own!r} is incomplete on this machine", pull)
    advice = suggest_local_name(name, ollama_models(), f"{pull}, or set OLLAMA_MODELS")
    return ModelNotFound(f"Ollama has no model {own!r} on this machine", advice)


def _missing(name: str) -> ModelNotFound:
    beside = (str(each) for each in Path(name).expanduser().parent.glob("*.gguf"))
    return ModelNotFound(f"there is no file {name[:200]}", f"{suggest_name(name, beside, 'check the path')}")
