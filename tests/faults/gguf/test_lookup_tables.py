"""Large per-layer embeddings stay on the disk."""

from contextlib import closing

import numpy as np
import psutil
import pytest

from dsd_engine.llama_cpp.planning import footprint
from dsd_node.cut_check import run_spans
from tests.engine.llama_cpp.recurrent.tiny_hybrid import tiny_hybrid


@pytest.mark.parametrize("family", ["gemma4-e2b", "qwen4exp"])
def test_a_table_that_is_mapped_instead_of_loaded_gives_the_same_logits(family, tmp_path, monkeypatch):
    def maps_weights(span):
        return any(area.path.endswith(".gguf") for area in psutil.Process(span.context.worker._process.pid).memory_maps())

    with tiny_hybrid(family, tmp_path) as model:
        expected = run_spans(model.runtime(), model.halves)
        with closing(model.runtime().load(model.halves[0])) as span:
            resident = span.weight_bytes
            assert not maps_weights(span)
        monkeypatch.setattr(footprint, "MIN_LAZY_BYTES", 0)
        with closing(model.runtime().load(model.halves[0])) as span:
            assert maps_weights(span)
            assert resident - span.weight_bytes == model.source.cutter.tensors["per_layer_token_embd.weight"].nbytes
        np.testing.assert_array_equal(run_spans(model.runtime(), model.halves), expected)
