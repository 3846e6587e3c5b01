"""A failed load quotes llama.cpp's reason in one line, with advice that fits the cause."""

import os
import re
import sys
from contextlib import closing
from pathlib import Path
from textwrap import dedent

import numpy as np
import pytest

from dsd_core.errors import InvalidWeights, OutOfCapacity, PeerLost, UnsupportedModel
from dsd_engine.llama_cpp.ipc import worker_warnings
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.worker import error_log
from tests.engine.llama_cpp.heads.tiny_heads import Gguf, eagle3_for
from tests.engine.llama_cpp.tiny_models import write_model

pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")

LOAD = {"device": "cpu", "threads": 1, "entry": "", "exit": "", "ends": True, "kv_cache_type": "f16", "cpu_moe": False}
MIB = 1 << 20
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="it limits another process's memory")


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return write_model(tmp_path_factory.mktemp("model") / "tiny.gguf", "llama")


@pytest.fixture
def worker():
    with closing(WorkerProcess.start()) as worker:
        yield worker


def refusal(worker, error, kind, **fields):
    with pytest.raises(error) as caught:
        worker.ask(kind, **fields)
    assert str(caught.value).isprintable()
    return str(caught.value)


def limit_memory(worker, more_bytes):
    import resource

    mapped = 1024 * int(re.search(r"VmSize:\s*(\d+)", Path(f"/proc/{worker.pid}/status").read_text())[1])
    resource.prlimit(worker.pid, resource.RLIMIT_AS, (mapped + more_bytes,) * 2)


def test_each_defect_of_a_file_has_its_reason_and_advice(worker, model, tmp_path):
    sound, truncated = Gguf.read(model), tmp_path / "truncated.gguf"
    truncated.write_bytes(model.read_bytes()[:-5000])
    unknown = sound.changed({"general.architecture": "qwen\n\x1b9"}).write(tmp_path / "unknown.gguf")
    lacking = sound.changed(tensors={"blk.1.ffn_up.weight": None}).write(tmp_path / "lacking.gguf")
    misshapen = sound.changed(tensors={"blk.1.ffn_up.weight": np.ones((3, 64))}).write(tmp_path / "misshapen.gguf")
    for path, error, reason, advice in (
        (unknown, UnsupportedModel, "unknown model architecture: 'qwen 9'", "update DSD"),
        (lacking, InvalidWeights, "tensor 'blk.1.ffn_up.weight'", "choose another file"),
        (misshapen, InvalidWeights, "has wrong shape", "choose another file"),
        (truncated, InvalidWeights, "corrupted or incomplete", "download the model again"),
        (tmp_path / "absent.gguf", InvalidWeights, "failed to open", "check that the file exists"),
    ):
        cause, _, remedy = refusal(worker, error, "load", path=str(path), **LOAD).rpartition("; ")
        assert cause.startswith(f"llama.cpp cannot load {path} (")
        assert reason in cause
        assert advice in remedy


def test_a_context_that_is_refused_for_its_settings_is_not_blamed_on_memory(worker, model):
    worker.ask("load", path=str(model), **LOAD | {"kv_cache_type": "q8_0"})
    message = refusal(worker, UnsupportedModel, "resize", cells=512, sequences=4, empty=True)
    assert re.fullmatch(r"llama.cpp cannot create a context of 512 tokens \(.*q8_0.*\); leave --kv-cache-type out", message)


@linux_only
def test_a_failed_kv_cache_allocation_quotes_the_reason_and_allows_a_smaller_resize(worker, model):
    worker.ask("load", path=str(model), **LOAD)
    limit_memory(worker, 300 * MIB)
    too_large = {"cells": 1 << 20, "sequences": 4, "empty": False}
    assert re.search(r"\(.*alloc.*\); close other programs,", refusal(worker, OutOfCapacity, "resize", **too_large))
    worker.ask("resize", cells=512, sequences=4, empty=True)
    assert re.search(r"\(.*alloc.*\); close other programs", refusal(worker, OutOfCapacity, "resize", **too_large))
    worker.ask("resize", cells=1024, sequences=4, empty=False)


@linux_only
def test_a_failed_allocation_of_the_draft_heads_context_is_reported(worker, model, tmp_path):
    heads = 1024
    wide = dict.fromkeys(("attn_q", "attn_k", "attn_v"), (24 * heads, 128)) | {"attn_output": (64, 24 * heads)}
    head = eagle3_for(Gguf.read(model)).changed(
        {"attention.head_count": heads, "attention.head_count_kv": heads, "target_layers": np.arange(1, 4, dtype=np.int32)},
        {f"blk.0.{name}.weight": np.zeros(shape, np.float32) for name, shape in wide.items()},
    )
    worker.ask("load", path=str(model), head=str(head.write(tmp_path / "head.gguf")), **LOAD)
    limit_memory(worker, 300 * MIB)
    message = refusal(worker, OutOfCapacity, "resize", cells=8192, sequences=4, empty=True)
    assert re.match(r"llama.cpp cannot create the draft head's context \(.*alloc.*\); ", message)


@pytest.mark.parametrize(
    "line",
    [
        "ggml_backend_cuda_buffer_type_alloc_buffer: allocating 9000.00 MiB on device 0: cudaMalloc failed: out of memory",
        "alloc_tensor_range: failed to allocate Vulkan0 buffer of size 1073741824",
        "llama_model_load: error loading model: vk::Device::allocateMemory: ErrorOutOfDeviceMemory",
        "ggml_metal_buffer_init: error: failed to allocate buffer, size = 9000.00 MiB",
    ],
)
def test_a_full_gpu_is_not_blamed_on_the_file(line):
    with error_log.collect_errors() as errors:
        error_log.on_log(2, b"load_tensors: offloading 36 layers\n", None)
        error_log.on_log(error_log.ERROR, line[:50].encode(), None)
        error_log.on_log(error_log.CONTINUED, line[50:].encode() + b"\n", None)
        error_log.on_log(error_log.ERROR, b"llama_model_load_from_file_impl: failed to load model\n", None)
    error = error_log.load_failure("load x", errors)
    assert type(error) is OutOfCapacity
    assert f"({line.partition(': ')[2]}); close other programs that use the GPU" in str(error)


def test_an_unknown_load_error_is_quoted_and_truncated():
    assert "(llama.cpp does not say why); choose another file" in str(error_log.load_failure("load x", []))
    assert f"({'a' * error_log.MAX_REASON_CHARACTERS}); " in str(error_log.load_failure("load x", ["a" * 1000]))


def test_each_kind_of_warning_reaches_the_log_once_and_is_never_taken_for_a_crashs_cause(tmp_path, monkeypatch, caplog):
    code = """
        from dsd_engine.llama_cpp.worker import error_log
        for text in (b"dense attention for 3 sequences", b"dense attention for 64 sequences", b"n_ctx_seq (8) < n_ctx_train"):
            error_log.on_log(error_log.WARNING, text, None)
    """
    (tmp_path / "sitecustomize.py").write_text(dedent(code))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(worker_warnings, "_logged", set())
    with closing(WorkerProcess.start()) as worker:
        worker._process.kill()
        assert "attention" not in refusal(worker, PeerLost, "devices")
    assert caplog.messages == ["llama.cpp warns: dense attention for 3 sequences"]
