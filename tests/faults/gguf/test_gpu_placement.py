"""Tiny models on a GPU against the CPU, with each way to place their tensors. Skipped if llama.cpp finds no GPU.

`test_devices.py` says how a software driver stands in for one. GGML_VK_VISIBLE_DEVICES=0,0 lists it twice.
"""

from contextlib import ExitStack, closing
from pathlib import Path

import numpy as np
import pytest

from dsd_core.errors import UsageError
from dsd_engine.llama_cpp.ipc.process import gpus_of, preferred_library
from dsd_engine.llama_cpp.native import library
from dsd_engine.model.memory_options import MemoryOptions
from tests.engine.llama_cpp.recurrent.random_trees import logit_errors
from tests.engine.llama_cpp.recurrent.tiny_hybrid import tiny_hybrid

pytest.importorskip("xllamacpp", reason="it writes the tiny models")

ROUNDING = 0.3
"""The error of logits that other kernels and a quantised KV cache explain. A wrong cut is off by several times more."""


@pytest.fixture(scope="module")
def gpus() -> list[str]:
    found = [gpu.name for gpu in gpus_of(preferred_library(library.candidates()))]
    return found or pytest.skip("not applicable: llama.cpp finds no GPU")


@pytest.mark.parametrize(
    ("family", "options", "count"),
    [
        ("qwen35-wide", MemoryOptions(), 1),
        ("qwen35-wide", MemoryOptions(), 2),
        ("qwen3moe-wide", MemoryOptions(cpu_moe=True), 1),
        ("qwen3moe-wide", MemoryOptions("q8_0"), 2),
    ],
    ids=["hybrid", "hybrid on two", "cpu-moe", "q8_0 on two"],
)
def test_random_trees_give_the_cpus_logits(
    gpus: list[str], family: str, options: MemoryOptions, count: int, tmp_path: Path
) -> None:
    if len(gpus) < count:
        pytest.skip(f"not applicable: llama.cpp finds {len(gpus)} GPU")
    with tiny_hybrid(family, tmp_path) as model, ExitStack() as stack:
        if model.source.cutter.is_recurrent and model.whole.context.worker.quirks.is_early:
            with pytest.raises(UsageError, match="cannot serve hybrids on a GPU"):
                model.source.runtime(gpus[0])
            pytest.skip("not applicable: this release is refused for hybrids on a GPU")
        runtime = model.source.runtime(",".join(gpus[:count])).with_memory(options)
        chain = [stack.enter_context(closing(runtime.load(layers))) for layers in model.halves]
        assert [len(span.context.offload.request()["tensor_split"]) for span in chain] == [count, count]
        errors = logit_errors(chain, model.whole, rounds=9)
    print(f"{len(errors)} rows, median error {np.median(errors):.4f}, largest {errors.max():.4f}")
    assert np.quantile(errors, 0.9) < ROUNDING  # rounding can flip the choice of an expert
