"""Finds a model's projector: the one that the user names, the vision half of its checkpoint, or its `mmproj` file."""

import logging
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from dsd_core.errors import DsdError, InvalidWeights, ModelNotFound, UnsupportedModel, UsageError
from dsd_engine.chat.support import FormatSupport
from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.llama_cpp.ollama.dialects import refuse_projector_dialect
from dsd_engine.llama_cpp.projector.neighbours import files_in, projector_beside
from dsd_engine.llama_cpp.projector.projector import GgufProjector
from dsd_engine.llama_cpp.source import find
from dsd_engine.model.interface import Model
from dsd_engine.model.projector import Projector
from dsd_engine.weights.gguf.choice import matching, quantisation
from dsd_engine.weights.gguf.conversion.file import ConvertedFile
from dsd_engine.weights.gguf.format import StoredFile
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.projector_file import best_projector, projector_for, require_projector_of
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.hub.names import HubName, expand_short_name, strip_hub_url
from dsd_engine.weights.hub.ollama import find_manifest
from dsd_engine.weights.sharing.projector import has_shared_projector, shared_projector

log = logging.getLogger(__name__)

DEFAULT_CONVERSION = "Q8_0"


def find_projector(model: Model, name: str | None = None, max_tokens: int | None = None) -> Projector | None:
    """Return the projector `name` or, without a name, the model's own if it has one. Only headers are read.

    `max_tokens` limits the rows of one image. Raises ModelNotFound, InvalidWeights, UnsupportedModel or UsageError.
    """
    if not isinstance(model, GgufModel):
        if name is not None:
            raise UsageError(f"{model.name} runs on PyTorch, which takes no images", "use a GGUF model", "leave out --mmproj")
        return None
    if name is None and has_shared_projector(model.weights):  # The model came from peers, so the hub may not have it.
        return GgufProjector(model, lambda: _from_peers(model), max_tokens)
    weights = own_projector(model) if name is None else _checked(model, _named(strip_hub_url(name)))
    return None if weights is None else GgufProjector(model, lambda: weights, max_tokens)


def image_support(model: Model) -> FormatSupport:
    """Say whether a model takes images, and what follows for its users."""
    try:
        projector = find_projector(model)
    except DsdError as error:
        return FormatSupport(False, f"its projector cannot be looked up, because {error}")
    if projector is None:
        return FormatSupport(None, "no mmproj file is beside it, so a note replaces each image unless --mmproj names one")
    return FormatSupport(True, f"clients encode them, by default to at most {projector.max_tokens:,} tokens each")


def local_projector(model: GgufModel) -> Path | None:
    """Return the model's `mmproj` file if that is on this machine, for a node to share. Nothing is downloaded."""
    with suppress(DsdError):
        if (weights := own_projector(model)) is not None and isinstance(weights.file, LocalFile):
            return weights.file.path
    return None


def find_vision_checkpoint(name: str) -> GgufModel | None:
    """Return a safetensors checkpoint as a GGUF model if it has a vision half that can be converted too."""
    with suppress(DsdError):
        model = find(f"{name}:{DEFAULT_CONVERSION}")
        if model is not None and _converted(model) is not None:
            return model
    return None


def _from_peers(model: GgufModel) -> Weights:
    log.info("getting the projector of %s from peers", model.name)
    weights = shared_projector(model.weights)
    assert weights is not None, "a model's hash list never changes"
    require_projector_of(model.cutter.model, weights)
    return weights


def own_projector(model: GgufModel) -> Weights | None:
    """Return the projector that is converted with a model or lies beside it, or None if it has no usable one."""
    file = _converted(model) or _beside(model)
    try:
        return None if file is None else _checked(model, file)
    except (UnsupportedModel, InvalidWeights) as error:
        _warn_once(str(error))
        return None


@lru_cache(maxsize=16)
def _warn_once(cause: str) -> None:
    """Report an unusable projector. Clients repeat their search for as long as they have none."""
    log.warning("images are left out: %s", cause)


def _checked(model: GgufModel, file: StoredFile) -> Weights:
    weights = Weights.of([file])
    require_projector_of(model.cutter.model, weights)
    refuse_projector_dialect(weights)
    return weights


def _converted(model: GgufModel) -> StoredFile | None:
    file = model.weights.file
    return file.projector() if isinstance(file, ConvertedFile) and file.projector else None


def _beside(model: GgufModel) -> StoredFile | None:
    """Open the model's `mmproj` file in its hub repository or its directory, if there is one."""
    file = model.weights.file
    if model.revision and (hub := HubName.parse(expand_short_name(model.name))):
        from dsd_engine.weights.gguf.hub import HubFiles

        listing = HubFiles.find(hub.repository_id, model.revision)
        own = next(iter(matching(listing.sizes, hub.quantisation)), "")
        # A repository holds one model, however its variants are named.
        chosen = projector_for(own, listing.sizes) or best_projector(listing.sizes)
        return listing.open(chosen) if chosen else None
    if not isinstance(file, LocalFile):
        return None
    manifest = find_manifest(model.name)
    path = manifest.projector if manifest else projector_beside(file.path)
    return None if path is None else LocalFile.open(path)


def _named(name: str) -> StoredFile:
    """Open a local file, the projector in a directory, or OWNER/NAME[:QUANTISATION] or OWNER/NAME/FILE on the hub."""
    with suppress(OSError, ValueError, RuntimeError):  # too long for any file, with a null byte in it, or of an unknown user
        path = Path(name).expanduser()
        if path.is_file():
            return LocalFile.open(path)
        if path.is_dir() and (chosen := best_projector(files_in(path))):
            return LocalFile.open(path / chosen)
    *repository, file_name = name.split("/", 2) if name.count("/") > 1 and not HubName.parse(name) else (name, "")
    hub = HubName.parse("/".join(repository)) if "/" in name and not name.startswith(("/", ".", "~")) else None
    if hub is not None and not hub.repository_id.lower().endswith(".gguf"):
        from dsd_engine.weights.gguf.hub import HubFiles

        listing = HubFiles.find(hub.repository_id, hub.revision or "main")
        fitting = [file for file in listing.sizes if hub.quantisation.upper() in ("", quantisation(file).upper(), file.upper())]
        if (chosen := file_name or best_projector(fitting)) and chosen in listing.sizes:
            return listing.open(chosen)
    raise ModelNotFound(f"there is no projector {name[:200]!r}", "name an mmproj file, or OWNER/NAME on the hub")
