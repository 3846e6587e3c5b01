"""Measure the error that a q8_0 KV cache adds, beside that of quantised weights.

    python -m benchmarks kv_error [--model ID] [--weights TYPE] [--tokens N] [--directory DIR]

The reference has F16 weights and an f16 KV cache, and all cases run on llama.cpp on the CPU. The error is the mean KL
divergence from the reference, in nats, over one conversation of prose and one of code: this checkout's docs/TRUST.md and
dsd_core/speculation/session.py. Making the quantised file needs `llama-quantize` on PATH.
"""

import argparse
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from benchmarks.acceptance.pipeline_logits import FRAME_ROWS, pipeline_logits
from benchmarks.real_models.model_files import model_file
from dsd_core.speculation.sampling.sampling import log_probs
from dsd_core.wire.activations import Activations
from dsd_engine.loader.find import find_model
from dsd_engine.model.interface import Model
from dsd_engine.model.memory_options import MemoryOptions

ROOT = Path(__file__).parents[2]
TEXTS = (ROOT / "docs" / "TRUST.md", ROOT / "dsd_core" / "speculation" / "session.py")


def logits_of(model: Model, kv_cache_type: str, texts: Sequence[NDArray[np.int64]]) -> NDArray[np.float32]:
    """Return the logits [positions, vocabulary] of all texts."""
    runtime = model.runtime("cpu").with_memory(MemoryOptions(kv_cache_type))
    with closing(runtime.load(range(model.shape.num_layers))) as span:
        return np.concatenate([pipeline_logits([span], text, Activations.FP32, FRAME_ROWS) for text in texts])


def mean_divergence(logits: NDArray[np.float32], reference: NDArray[np.float32]) -> float:
    rows = ((log_probs(ours, 0.0), log_probs(theirs, 0.0)) for ours, theirs in zip(logits, reference, strict=True))
    return float(np.mean([np.exp(theirs) @ (theirs - ours) for ours, theirs in rows]))


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="A checkpoint on the hub.")
    parser.add_argument("--weights", default="Q4_K_M", help="The quantisation to compare with.")
    parser.add_argument("--tokens", type=int, default=1024, help="Positions to compare.")
    parser.add_argument("--directory", type=Path, default=Path("gguf"), help="Where the GGUF files are, or are made.")
    given = parser.parse_args(arguments)
    publisher, _, name = given.model.partition("/")
    files = {weights: model_file(given.directory, f"{name}-{weights}", publisher) for weights in ("F16", given.weights)}
    models = {weights: find_model(str(path)) for weights, path in files.items()}
    encode, length = models["F16"].tokenizer().encode, given.tokens // len(TEXTS)
    texts = [np.array(encode(path.read_text("utf-8"))[:length], np.int64) for path in TEXTS]

    reference = logits_of(models["F16"], "f16", texts)
    print(
        f"{given.model}, {len(reference)} tokens\n\n| weights | KV cache | KL divergence | same top token |\n|---|---|---|---|"
    )
    for weights, kv_cache_type in (("F16", "q8_0"), (given.weights, "f16"), (given.weights, "q8_0")):
        logits = logits_of(models[weights], kv_cache_type, texts)
        agreement = 100 * np.mean(logits.argmax(-1) == reference.argmax(-1))
        print(f"| {weights} | {kv_cache_type} | {mean_divergence(logits, reference):.2g} | {agreement:.1f} % |", flush=True)
