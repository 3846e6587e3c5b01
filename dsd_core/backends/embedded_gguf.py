"""The embedded models on the llama.cpp backend, under names such as `dsd-embedded:F16`.

llama.cpp lacks their pre-tokenizer, so only the weights are converted, and the checkpoint's own tokenizer is used.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from dsd_core import embedded
from dsd_core.backends.llama_cpp.model import GgufModel
from dsd_core.gguf.choice import to_convert
from dsd_core.gguf.conversion.file import convert
from dsd_core.gguf.local_file import LocalFile
from dsd_core.gguf.weights import Weights
from dsd_core.hub.repository import Directory
from dsd_core.model.interface import Model, Tokenizer


class _WithoutTokenizer(Directory):
    def fetch(self, file: str) -> Path | None:
        return None if file == "tokenizer.json" else super().fetch(file)


class _EmbeddedGguf(GgufModel):
    def tokenizer(self) -> Tokenizer:
        return self._checkpoint().tokenizer()

    def generation_settings(self) -> Mapping[str, Any]:
        return self._checkpoint().generation_settings()

    def _checkpoint(self) -> Model:
        from dsd_core.backends.pytorch.model import resolve  # It imports torch, which most stages do without.

        return resolve(self.name.partition(":")[0])


def find_embedded_gguf(name: str) -> GgufModel | None:
    """Resolve an embedded model's name with a quantisation, or return None for any other name. Raises ModelNotFound."""
    model, _, wanted = name.partition(":")
    if model not in embedded.DIRECTORIES or not wanted:
        return None
    files = _WithoutTokenizer(embedded.DIRECTORIES[model])
    converted = convert(files, lambda file: LocalFile.open(files.directory / file), to_convert(files.files, wanted, model))
    return _EmbeddedGguf.of(name, Weights.of([converted]))
