"""A tiny run of the engine's benchmark."""

import pytest

from benchmarks.serving import passes
from dsd_engine.loader.find import find_model
from dsd_engine.weights.gguf import span_files
from tests.engine.llama_cpp.tiny_models import write_model


@pytest.mark.faults("benchmarks")
def test_only_deterministic_passes_equal_single_rows(tmp_path, monkeypatch):
    monkeypatch.setattr(span_files, "root", lambda: tmp_path)
    runtime = find_model(str(write_model(tmp_path / "tiny.gguf", "llama"))).runtime("cpu")
    columns = passes.kernels(runtime, layers=1, repeats=1).columns
    assert set(columns[2].cells) == {"yes", "no"}
    assert set(columns[4].cells) == {"yes"}


@pytest.mark.faults("benchmarks")
def test_branches_are_timed_with_both_allocators(tmp_path, monkeypatch):
    monkeypatch.setattr(span_files, "root", lambda: tmp_path)
    runtime = find_model(str(write_model(tmp_path / "tiny.gguf", "llama"))).runtime("cpu")
    reused, copied, _ = (float(*column.cells) for column in passes.branches(runtime, context=16, repeats=2).columns)
    assert min(reused, copied) > 0
