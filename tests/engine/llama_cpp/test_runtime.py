"""Finding GGUF models, loading their spans and computing logits on llama.cpp."""

import gc
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from huggingface_hub import constants
from numpy.typing import NDArray

from dsd_core.errors import InvalidSpan, UsageError
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import find
from dsd_engine.model.interface import Output, TreeRows
from dsd_engine.weights.gguf import span_files
from tests.engine.weights.gguf.small_model import VOCABULARY, write_model

pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")


@pytest.fixture(scope="module")
def runtime(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GgufRuntime]:
    folder = tmp_path_factory.mktemp("runtime")
    changes = {"tokenizer.ggml.model": "none", "tokenizer.ggml.tokens": None, "llama.vocab_size": VOCABULARY}
    model = find(str(write_model(folder / "model.gguf", changes)))
    assert model is not None
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(constants, "HF_HOME", str(folder))
        yield model.runtime()


def scores(runtime: GgufRuntime, *spans: range) -> NDArray[np.float32]:
    """After each of eight tokens."""
    nodes = np.arange(1, 9)
    output = Output(None, None)
    for layers in spans:
        span = runtime.load(layers)
        memory = span.reserve(16)
        rows = TreeRows(memory, nodes, nodes - 1, nodes - 1, (), nodes * 5, output.hidden, range(8) if span.ends else ())
        [[result]] = span.compute([rows])
        assert isinstance(result, Output)
        output = result
        memory.close()
        span.close()
    assert output.scores is not None
    return output.scores


@pytest.mark.faults("gguf")
def test_split_spans_give_the_logits_of_the_unsplit_model(runtime: GgufRuntime) -> None:
    np.testing.assert_array_equal(scores(runtime, range(2), range(2, 4)), scores(runtime, range(4)))


@pytest.mark.faults("gguf")
def test_a_closed_spans_file_is_removed_as_stale(runtime: GgufRuntime, request: pytest.FixtureRequest) -> None:
    gc.disable()  # A collection would hide a reference cycle, which keeps the file for longer.
    request.addfinalizer(gc.enable)
    span = runtime.load(range(1, 2))
    span_files.remove_stale(0)
    [path] = span_files.root().rglob("1-2*.link")
    span.close()
    del span
    span_files.remove_stale(0)
    assert not path.exists()


def test_the_runtime_reports_its_device_dtype_memory_and_local_weights(runtime: GgufRuntime) -> None:
    assert (runtime.device, runtime.dtype.value) == ("cpu", "float32")
    usable = runtime.usable_bytes()
    assert usable is None or usable > 0
    assert runtime.is_at_hand(range(4))


def test_an_invalid_span_and_an_unknown_device_are_refused(runtime: GgufRuntime, tmp_path: Path) -> None:
    with pytest.raises(InvalidSpan, match="there are no layers 3:5; the model has 0:4"):
        runtime.load(range(3, 5))
    model = find(str(write_model(tmp_path / "model.gguf")))
    assert model is not None
    with pytest.raises(UsageError, match="has no device 'abacus'"):
        model.runtime("abacus")
