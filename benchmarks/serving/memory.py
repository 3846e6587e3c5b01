"""Compare the resident memory of llama.cpp's worker with the plan, on a few random layers of real width.

    python -m benchmarks memory [--only spans|window] [--scale N]

spans    the first, a middle and the last layer of Llama 3 70B, after a prefill of full passes
window   the KV cache of six layers of Gemma 3 27B at 32,768 tokens, with and without --swa-full

It needs Linux, 3 GiB of memory and 7 GB of temporary files.
"""

import argparse
import re
import tempfile
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import numpy as np
from huggingface_hub import constants
from rich.console import Console
from rich.table import Table

from dsd_core.planning.memory.layout import PASS_ROWS
from dsd_core.wire.hidden import DType, HiddenStates
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.sizing.full_attention import INITIAL_CELLS
from dsd_engine.llama_cpp.source import find
from dsd_engine.llama_cpp.span import LlamaSpan
from dsd_engine.model.interface import SessionKvCache, TreeRows, compute_alone
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.weights.gguf.format import Value
from testbed.emulation.random_gguf import Q6_K, write_random_model

MIB = 1 << 20
LONG_TOKENS = 32_768
COMMON: dict[str, Value] = {"context_length": 131_072, "attention.layer_norm_rms_epsilon": 1e-6}
NARROW: dict[str, Value] = {"embedding_length": 256, "feed_forward_length": 256}
"""Next to no weights, where only the KV cache is measured."""


def random_runtime(path: Path, architecture: str, settings: dict[str, Value], vocab_size: int = 512) -> GgufRuntime:
    write_random_model(path, architecture, COMMON | settings, vocab_size, outer_type=Q6_K, distinct_rows=64)
    model = find(str(path))
    assert model is not None, "the file is a GGUF model"
    return model.runtime("cpu")


def worker_bytes(span: LlamaSpan, field: str = "VmRSS") -> int:
    """Return the resident memory of the span's whole worker process, or with "VmHWM" its peak."""
    found = re.search(rf"{field}:\s*(\d+) kB", Path(f"/proc/{span.context.worker.pid}/status").read_text("ascii"))
    assert found is not None, "Linux reports it"
    return int(found[1]) * 1024


def prefill(span: LlamaSpan, memory: SessionKvCache, rows: int) -> None:
    places = np.arange(rows)
    noise = np.random.default_rng(0).standard_normal((rows, span.hidden_size), np.float32)
    hidden = None if span.starts else HiddenStates(DType.FLOAT32, rows, span.hidden_size, noise.tobytes())
    asked = range(rows - 8, rows) if span.ends else ()
    compute_alone(span, TreeRows(memory, places + 1, places, places, (), places % span.vocab_size, hidden, asked))


def spans(folder: Path, scale: int) -> Table:
    width = 8192 // scale
    settings: dict[str, Value] = {
        "block_count": 3, "embedding_length": width, "feed_forward_length": width * 7 // 2,
        "attention.head_count": width // 128, "attention.head_count_kv": max(1, 8 // scale),
    }  # fmt: skip
    runtime = random_runtime(folder / "llama.gguf", "llama", settings, 128_256 // scale)
    table = Table("span", "planned", "loaded", "after a prefill", "peak", "tolerance", title=f"A layer of width {width}, MiB")
    for layer, name in enumerate(("first", "middle", "last")):
        layers = range(layer, layer + 1)
        planned = runtime.size(INITIAL_CELLS).span_bytes(layers)
        with closing(runtime.load(layers)) as span, closing(span.reserve(INITIAL_CELLS)) as memory:
            loaded = worker_bytes(span)
            prefill(span, memory, PASS_ROWS)
            sizes = planned, loaded, worker_bytes(span), worker_bytes(span, "VmHWM"), 0.1 * planned + 150e6
        table.add_row(name, *(f"{nbytes / MIB:.0f}" for nbytes in sizes))
    return table


def window(folder: Path, scale: int) -> Table:
    heads = max(1, 16 // scale)
    settings: dict[str, Value] = {
        "block_count": 6, "attention.sliding_window": 1024, "attention.head_count": 2 * heads,
        "attention.head_count_kv": heads, "attention.key_length": 128, "attention.value_length": 128,
    }  # fmt: skip
    runtime = random_runtime(folder / "gemma3.gguf", "gemma3", NARROW | settings)
    cases = {"--swa-full": MemoryOptions(swa_full=True), "default": MemoryOptions(), "q8_0": MemoryOptions("q8_0")}
    table = Table("KV cache", "planned", "resident", "ratio", title=f"Six layers of Gemma 3 at {LONG_TOKENS:,} tokens, MiB")
    residents = []
    for name, options in cases.items():
        with closing(runtime.with_memory(options).load(range(6))) as span:
            without = worker_bytes(span) - span.kv_bytes(INITIAL_CELLS)
            with closing(span.reserve(LONG_TOKENS)):
                residents.append(worker_bytes(span) - without)
            sizes = span.kv_bytes(LONG_TOKENS), residents[-1]
        table.add_row(name, *(f"{nbytes / MIB:.0f}" for nbytes in sizes), f"{residents[-1] / residents[0]:.3f}")
    return table


async def main(arguments: Sequence[str] | None = None) -> None:
    parts = {"spans": spans, "window": window}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=parts, help="run one part")
    parser.add_argument("--scale", type=int, choices=(1, 4, 16), default=1, help="divide the widths by this")
    given = parser.parse_args(arguments)
    home = constants.HF_HOME
    with tempfile.TemporaryDirectory() as folder:
        constants.HF_HOME = folder  # so that the span files are deleted too
        try:
            for name in [given.only] if given.only else parts:
                Console().print(parts[name](Path(folder), given.scale))
        finally:
            constants.HF_HOME = home
