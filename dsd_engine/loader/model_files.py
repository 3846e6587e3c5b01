"""The files on this machine that a model is read from, whichever backend serves it. Everything here blocks its thread."""

from contextlib import suppress
from pathlib import Path

from dsd_core.errors import DsdError
from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.model.interface import Model
from dsd_engine.weights.gguf.conversion.tokenizer import TEMPLATE_KEYS
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.hub.checkpoint_files import PROCESSOR_TEMPLATE, TEMPLATE_FILES, TOKENIZER_CONFIG, read_templates
from dsd_engine.weights.hub.repository import Directory


def source_files(model: Model) -> list[Path]:
    """Return the model's own weight files that are on the disk. Span files are not among them."""
    if isinstance(model, GgufModel):
        return [file.path for file in model.weights.files if isinstance(file, LocalFile)]
    from dsd_engine.pytorch.model import ModelSource  # Only safetensors models need this backend.

    assert isinstance(model, ModelSource)
    return [path for file in sorted(set(model.files.values())) if (path := model.repository.directory / file).is_file()]


def lacks_template(model: Model) -> bool:
    """Return whether a model is known to have a tokenizer and no chat template. Nothing is downloaded to find out."""
    if model.shape.settings.template:
        return False
    if isinstance(model, GgufModel):
        header, key = model.weights.header, TEMPLATE_KEYS["default"]
        return header.value("tokenizer.ggml.model") not in (None, "none") and not (header.value(key) or key in model.overrides)
    if getattr(model, "adapter", None):  # It may bring a template, and that may not be downloaded yet.
        return False
    repository = getattr(model, "repository", None)
    if repository is None or TOKENIZER_CONFIG not in repository.files or TEMPLATE_FILES["default"] in repository.files:
        return False
    with suppress(DsdError):
        files = repository.files & {TOKENIZER_CONFIG, PROCESSOR_TEMPLATE}
        are_here = all((repository.directory / file).is_file() for file in files)
        return are_here and not read_templates(Directory(repository.directory))
    return False


def are_copies(one: Model, other: Model) -> bool:
    """Return whether two GGUF models on the disk have equal tensors, byte for byte. Raises InvalidWeights if a file changes."""
    if not (isinstance(one, GgufModel) and isinstance(other, GgufModel) and one.weights.are_local and other.weights.are_local):
        return False
    first, second = one.weights, other.weights
    sizes = [{name: tensor.nbytes for name, tensor in weights.tensors.items()} for weights in (first, second)]
    pairs = (pair for name in first.places for pair in zip(first.pieces(name), second.pieces(name), strict=True))
    return sizes[0] == sizes[1] and all(left == right for left, right in pairs)
