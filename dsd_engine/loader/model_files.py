"""The files on this machine that a model is read from, whichever backend serves it. Everything here blocks its thread."""

from contextlib import suppress
from pathlib import Path

from dsd_core.errors import DsdError
from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.model.interface import Model
from dsd_engine.pytorch.stored_model import StoredModel
from dsd_engine.weights.gguf.conversion.tokenizer import TEMPLATE_KEYS
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.shards import shard_weights
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.hub.checkpoint_files import PROCESSOR_TEMPLATE, TEMPLATE_FILES, TOKENIZER_CONFIG, read_templates
from dsd_engine.weights.hub.repository import Directory
from dsd_engine.weights.sharing.folders import open_shards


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


def weights_on_disk(model: Model) -> Weights | None:
    """Return a model's tensors if all can be read without a network. On PyTorch, an adapter's are not among them."""
    if isinstance(model, GgufModel):
        return model.weights if model.weights.are_local else None
    if isinstance(model, StoredModel) and len(source_files(model)) == len(set(model.files.values())):
        return shard_weights(list(open_shards(model.repository, model.stamps)))
    return None


def are_copies(one: Model, other: Model) -> bool:
    """Return whether two models on the disk have equal tensors, byte for byte. Raises InvalidWeights if a file changes."""
    first, second = weights_on_disk(one), weights_on_disk(other)
    if first is None or second is None:
        return False
    sizes = [{name: tensor.nbytes for name, tensor in weights.tensors.items()} for weights in (first, second)]
    pairs = (pair for name in first.places for pair in zip(first.pieces(name), second.pieces(name), strict=True))
    return sizes[0] == sizes[1] and all(left == right for left, right in pairs)
