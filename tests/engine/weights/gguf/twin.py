"""A tiny safetensors model as a GGUF file: the same weights and tokenizer, for the other engine."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import find
from testbed.reference.whole_file import write_whole
from tests.conftest import TinyModel
from tests.engine.llama_cpp.tiny_models import PROCESSOR


@dataclass(frozen=True)
class Twin(TinyModel):
    """Where a safetensors model is known, so is its twin. `directory` is that of the first."""

    near_tie: ClassVar[float] = 0.1
    """llama.cpp keeps keys and values in 16 bits: scores, which deviate by 2.3, differ by as much at most."""

    file: Path

    @classmethod
    def of(cls, original: TinyModel, file: Path) -> "Twin":
        return cls(original.model, original.directory, write_whole(_found(f"{original.directory}:F32"), file))

    def __str__(self) -> str:
        return str(self.file)

    @property
    def source(self) -> GgufModel:
        return _found(str(self.file))

    def runtime(self, **options: Any) -> GgufRuntime:
        """Without a process to ask for devices."""
        source = self.source
        return GgufRuntime(PROCESSOR, source.shape, source.weights, source.cutter)


def _found(name: str) -> GgufModel:
    found = find(name)
    assert found is not None, "it was written here"
    return found
