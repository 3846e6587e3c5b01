"""llama.cpp 1.0 aborts while it builds the graph of a deep Phi-4 span with a quantised KV cache."""

from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

from dsd_core.errors import UnsupportedModel
from dsd_engine.llama_cpp.planning import hollow_loads
from dsd_engine.llama_cpp.source import find
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.weights.gguf import span_files
from dsd_node.cut_check import run_spans
from tests.engine.weights.gguf import tiny_models
from tests.engine.weights.gguf.hub import REPOSITORY, serving

QUANTISED = MemoryOptions(kv_cache_type="q8_0")


@pytest.fixture(scope="module")
def phi4(tmp_path_factory):
    return tiny_models.write("phi4", tmp_path_factory.mktemp("repository") / "phi4-F32.gguf")


@pytest.fixture
def runtime(phi4, tmp_path, monkeypatch):
    monkeypatch.setattr(span_files, "root", lambda: tmp_path)
    return find(str(phi4)).runtime("cpu")


def test_the_depth_that_aborts_runs_like_its_halves_without_rotation(runtime):
    halves = run_spans(runtime.with_memory(replace(QUANTISED, rotates_kv=False)), [range(10), range(10, 20)])
    np.testing.assert_array_equal(run_spans(runtime.with_memory(QUANTISED), [range(20)]), halves)


def test_only_spans_that_would_abort_lose_the_rotation_and_keep_their_disk_cache_apart(runtime):
    for depth, rotates in ((24, True), (40, False)):
        with closing(runtime.with_memory(QUANTISED).load(range(depth))) as span:
            assert span.context.options.rotates_kv == rotates
            assert ("unrotated" not in span.open_archive().layout) == rotates


def test_an_abort_that_remains_names_the_flag_before_the_download(phi4, tmp_path, monkeypatch):
    monkeypatch.setattr(hollow_loads, "kv_environment", lambda options: {})
    with serving(phi4.parent, tmp_path / "home", monkeypatch):
        runtime = find(REPOSITORY).runtime("cpu")
        with pytest.raises(UnsupportedModel, match=r"^layers 0:20 cannot be loaded: .*; leave --kv-cache-type out, or"):
            runtime.with_memory(QUANTISED).download(range(20))
        assert not runtime.is_stored(range(20))
        runtime.download(range(20)).close()
        assert runtime.is_stored(range(20))
