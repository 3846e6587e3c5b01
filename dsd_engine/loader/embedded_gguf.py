"""The embedded models on the llama.cpp backend, under names such as `dsd-embedded:F16`.

llama.cpp lacks their pre-tokenizer, so only the weights are converted, and the checkpoint's own tokenizer is used.
Without PyTorch the plain names resolve here too.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.model.interface import Tokenizer
from dsd_engine.model.torch_support import has_torch
from dsd_engine.weights import toy_model
from dsd_engine.weights.gguf.choice import to_convert
from dsd_engine.weights.gguf.conversion.file import convert
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.hub.repository import Directory, read_json

WITHOUT_TORCH = "F32"
"""The quantisation that replaces the PyTorch backend, which also computes in fp32 on a CPU."""


class _WithoutTokenizer(Directory):
    def fetch(self, file: str) -> Path | None:
        return None if file == "tokenizer.json" else super().fetch(file)


class _EmbeddedGguf(GgufModel):
    def _own_tokenizer(self) -> Tokenizer:
        model = self.name.partition(":")[0]
        if has_torch():  # SDK users call other methods of transformers' tokenizer.
            from dsd_engine.pytorch.model import resolve

            tokenizer: Tokenizer = resolve(model).tokenizer()
            return tokenizer
        from dsd_engine.loader.embedded_tokenizer import EmbeddedTokenizer

        return EmbeddedTokenizer(toy_model.DIRECTORIES[model])

    def generation_settings(self) -> Mapping[str, Any]:
        return read_json(Directory(toy_model.DIRECTORIES[self.name.partition(":")[0]]), "generation_config.json") or {}


def installed_variant(name: str) -> str:
    """Return the llama.cpp variant of an embedded model if PyTorch is missing, and any other name unchanged.

    Peers see the variant's own name and hashes, so its stages never share a pipeline with PyTorch's.
    """
    model = toy_model.name_of(name)
    return f"{model}:{WITHOUT_TORCH}" if model in toy_model.DIRECTORIES and not has_torch() else name


def find_embedded_gguf(name: str) -> GgufModel | None:
    """Resolve an embedded model's name with a quantisation, or return None for any other name. Raises ModelNotFound."""
    model, _, wanted = name.partition(":")
    if model not in toy_model.DIRECTORIES or not wanted:
        return None
    files = _WithoutTokenizer(toy_model.DIRECTORIES[model])
    converted = convert(files, lambda file: LocalFile.open(files.directory / file), to_convert(files.files, wanted, model))
    return _EmbeddedGguf.of(name, Weights.of([converted]))
