"""A span times llama.cpp alone beside its own context, and counts the passes that reuse a graph."""

from contextlib import closing

import numpy as np
import pytest

from dsd_core.wire.profile import GraphCounts
from dsd_engine.llama_cpp.worker.plain_passes import ROW_COUNTS
from tests.engine.llama_cpp.tiny_models import Chain, Frame
from tests.engine.weights.gguf import tiny_models

SLOW_FAMILIES = ("gemma3", "gpt-oss", "qwen3vl", "qwen35", "mamba2", "nemotron_h", "deepseek4", "glm5-next", "qwen4exp")


def line(kv_caches, start, stop):
    return Frame(kv_caches, range(start + 1, stop + 1), range(start, stop), [5 + row for row in range(start, stop)])


@pytest.mark.faults("gguf")
@pytest.mark.parametrize("family", ["qwen3", *(pytest.param(name, marks=pytest.mark.faults("gguf")) for name in SLOW_FAMILIES)])
@pytest.mark.rotating
def test_only_the_last_span_times_plain_passes_and_its_sessions_are_unchanged(family, tmp_path):
    with closing(Chain(tiny_models.write(family, tmp_path / "model.gguf"), 4 if family != "qwen3" else 2)) as chain:
        undisturbed, disturbed = chain.open(), chain.open()
        chain.compute(line(undisturbed, 0, 6))
        chain.compute(line(disturbed, 0, 6))
        (expected,) = chain.compute(line(undisturbed, 6, 7))
        first, last = (span.time_plain_passes() for span in chain.spans)
        (found,) = chain.compute(line(disturbed, 6, 7))
    assert first is None
    assert [rows for rows, _ in last.costs.points] == list(ROW_COUNTS[: len(last.costs.points)])
    assert last.new_graph_seconds > 0
    np.testing.assert_allclose(found, expected, atol=0.02)


@pytest.mark.faults("gguf")
def test_a_pass_reuses_the_graph_only_after_one_of_its_size_and_a_resize_keeps_the_counts(tmp_path):
    with closing(Chain(tiny_models.write("qwen3", tmp_path / "model.gguf"))) as chain:
        (span,), kv_caches = chain.spans, chain.open()
        for start, stop in ((0, 4), (4, 5), (5, 6), (6, 7), (7, 9)):
            chain.compute(line(kv_caches, start, stop))
        assert span.graph_counts() == GraphCounts(passes=5, reused=2)
        assert span.time_plain_passes() is not None
        chain.open(8192)
        assert span.graph_counts() == GraphCounts(passes=5, reused=2)
