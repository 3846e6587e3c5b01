"""Measure the error that rotated hidden states add, relative to the error of the weights' own format.

    python -m benchmarks rotated_error [--model ID ...] [--weights TYPE] [--variant BITS:STAGES ...] [--tokens N]

The reference is the checkpoint in fp32 on PyTorch. Each variant is the same with hidden states coded at evenly spaced cuts. A
quantised file, which needs `llama-quantize` on PATH, runs on llama.cpp. `--weights BF16` is the checkpoint itself, computed in
bf16 on PyTorch. The error is the mean KL divergence from the reference, in nats, over prose and code in equal parts. The
defaults take about half an hour on one core.

The text is this checkout's docs/TRUST.md and dsd_core/speculation/session.py, so it changes with the checkout. Quantisation
errs more on that prose than on GSM8K. With SmolLM2 in bf16, `rot8` moves the gap between two likely tokens by at most 0.33
nats, which is within its audit tolerance of 0.5.
"""

import argparse
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.acceptance.pipeline_logits import FRAME_ROWS, pipeline_logits
from benchmarks.real_models.model_files import model_file
from dsd_core.activations import rotated
from dsd_core.activations.choice import coarsest_format, weight_bits
from dsd_core.speculation.audit import CHECKED_CANDIDATES
from dsd_core.wire.activations import Activations
from dsd_engine.loader.find import find_model
from dsd_engine.model.interface import Model

MODELS = ("allenai/OLMo-2-0425-1B-Instruct", "ibm-granite/granite-3.1-1b-a400m-instruct", "HuggingFaceTB/SmolLM2-1.7B-Instruct")
ROOT = Path(__file__).parents[2]
TEXTS = (ROOT / "docs" / "TRUST.md", ROOT / "dsd_core" / "speculation" / "session.py")
CONTEXT_TOKENS = 500
STAGES = 4


class Variant(NamedTuple):
    bits: int
    stages: int

    @classmethod
    def parse(cls, text: str) -> "Variant":
        return cls(*map(int, text.split(":")))

    def cuts(self, num_layers: int) -> list[int]:
        return [num_layers * stage // self.stages for stage in range(1, self.stages)]

    def __str__(self) -> str:
        return f"rot{self.bits} on {self.stages} stages"


class Errors:
    """The differences from the reference at each position so far, in nats."""

    def __init__(self) -> None:
        self.divergences: list[float] = []
        self.shifts: list[float] = []
        """The largest change in the distance between two of the likeliest tokens, which an audit has to tolerate."""

    def add(self, logits: torch.Tensor, reference: torch.Tensor) -> None:
        """Compare logits [positions, vocabulary] with the reference's log-probabilities."""
        differences = reference - logits.log_softmax(-1)
        self.divergences += (reference.exp() * differences).sum(-1).tolist()
        likeliest = differences.gather(-1, reference.topk(CHECKED_CANDIDATES).indices)
        self.shifts += (likeliest.amax(-1) - likeliest.amin(-1)).tolist()


def reference_pass(model: Any, tokens: torch.Tensor) -> tuple[torch.Tensor, Sequence[torch.Tensor]]:
    """Return the log-probabilities [positions, vocabulary] and the input of every layer."""
    output = model(tokens[None], use_cache=False, output_hidden_states=True)
    return output.logits[0].log_softmax(-1), output.hidden_states


def coded_pass(model: Any, tokens: torch.Tensor, inputs: Sequence[torch.Tensor], variant: Variant) -> torch.Tensor:
    """Return the logits with coded hidden states. The first stage is not computed again: `inputs` has its output."""
    layers = model.model.layers
    cuts = variant.cuts(len(layers))

    def code(layer: Any, arguments: tuple[Any, ...]) -> tuple[Any, ...]:
        values = (inputs[cuts[0]] if layer is layers[cuts[0]] else arguments[0])[0].numpy()
        decoded = rotated.decode(rotated.encode(values, variant.bits), len(values), values.shape[1], variant.bits)
        return torch.from_numpy(decoded)[None], *arguments[1:]

    hooks = [layers[cut].register_forward_pre_hook(code) for cut in cuts]
    model.model.layers = layers[cuts[0] :]
    try:
        logits: torch.Tensor = model(tokens[None], use_cache=False).logits[0]
        return logits
    finally:
        model.model.layers = layers
        for hook in hooks:
            hook.remove()


@torch.no_grad()
def measure(name: str, weights: str, source: Model, variants: Sequence[Variant], tokens: int) -> dict[str, Errors]:
    """Return the errors of `source`, whose type is `weights`, and of each variant. They are printed after every context."""
    tokenizer = AutoTokenizer.from_pretrained(name)
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32).eval()
    texts = [torch.tensor(tokenizer.encode(text.read_text("utf-8"))[: tokens // len(TEXTS)]) for text in TEXTS]
    pieces = [torch.split(text, CONTEXT_TOKENS) for text in texts]
    contexts = [context for both in zip(*pieces, strict=True) for context in both]
    errors = {label: Errors() for label in (weights, *map(str, variants))}
    runtime = source.runtime("cpu", "bf16" if weights == "BF16" else "auto")
    with closing(runtime.load(range(source.shape.num_layers))) as span:
        for context in contexts:
            reference, inputs = reference_pass(model, context)
            logits = pipeline_logits([span], context.numpy(), Activations.FP32, FRAME_ROWS)
            errors[weights].add(torch.from_numpy(logits), reference)
            for variant in variants:
                errors[str(variant)].add(coded_pass(model, context, inputs, variant), reference)
            print(report(name, errors, errors[weights]), flush=True)
    return errors


def report(name: str, errors: Mapping[str, Errors], weights: Errors) -> str:
    lines, of_weights = [f"{name}, {len(weights.divergences)} tokens"], np.mean(weights.divergences)
    for label, found in errors.items():
        divergence, shift = np.mean(found.divergences), max(found.shifts)
        lines.append(f"  {label:18} KL {divergence:.6f}  ratio {divergence / of_weights:.3f}  max shift {shift:.2f}")
    return "\n".join(lines)


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", action="append", help="A checkpoint on the hub [default: three small ones].")
    parser.add_argument("--weights", default="Q4_K_M", help="A quantisation, or BF16.")
    parser.add_argument("--variant", action="append", type=Variant.parse, help="Bits and stages [default: the floor on 4].")
    parser.add_argument("--tokens", type=int, default=4000, help="Positions to compare.")
    parser.add_argument("--directory", type=Path, default=Path("gguf"), help="Where the GGUF files are, or are made.")
    given = parser.parse_args(arguments)
    for name in given.model or MODELS:
        publisher, _, model = name.partition("/")
        is_checkpoint = given.weights == "BF16"
        source = find_model(name if is_checkpoint else str(model_file(given.directory, f"{model}-{given.weights}", publisher)))
        floor = coarsest_format(weight_bits(given.weights, source.shape.hidden_size), hops=STAGES - 1)
        measure(name, given.weights, source, given.variant or [Variant(floor.rotated_bits, STAGES)], given.tokens)
