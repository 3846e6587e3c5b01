"""The files of the dry run and the speed test take no disk space."""

import os
from types import SimpleNamespace

from dsd_core.system import windows
from dsd_engine.llama_cpp.planning import blank_weights


def test_on_windows_a_file_is_marked_sparse_before_it_gets_its_size(tmp_path, monkeypatch):
    header, sizes_when_marked = b"GGUF", []
    kernel = SimpleNamespace(
        make_sparse=lambda file: sizes_when_marked.append(os.fstat(file).st_size), set_file_size=os.ftruncate
    )
    monkeypatch.setattr(windows, "kernel", kernel, raising=False)
    monkeypatch.setattr(blank_weights, "sys", SimpleNamespace(platform="win32"))
    monkeypatch.setattr(blank_weights, "lay_out", lambda *_: SimpleNamespace(header=header, nbytes=1 << 20))
    blank_weights.write_hollow(tmp_path / "blank.gguf", SimpleNamespace(metadata={}, tensors={}))
    assert (sizes_when_marked, (tmp_path / "blank.gguf").stat().st_size) == ([len(header)], 1 << 20)
