"""The logits of one prompt, from a transformers model and from DSD's spans."""

import copy

import gguf
import numpy as np
import torch

from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.loader.find import find_model
from dsd_engine.model.interface import Output, TreeRows, compute_alone
from tests.engine.llama_cpp.tiny_models import PROCESSOR

TOKENS = np.arange(40) * 7 % 256
KEYS_OF_16_BITS = 0.01
"""How far logits, which deviate by 2, lie from transformers' on average: llama.cpp keeps keys and values so."""
ROUNDED_INPUTS = 2.5
"""How many times further Q8_0 may lie from the exact logits than `rounded` does: llama.cpp rounds each layer's inputs too."""


def logits_of(model):
    with torch.no_grad():
        return model(input_ids=torch.tensor(TOKENS[None]), use_cache=False).logits[0].numpy()


def rounded(model):
    """Return a copy of a transformers model whose matrices have passed through Q8_0, by llama.cpp's own Python package."""
    model, kind = copy.deepcopy(model), gguf.GGMLQuantizationType.Q8_0
    for weight in (each.detach().numpy() for each in model.parameters() if each.ndim > 1 and each.shape[-1] % 32 == 0):
        weight[...] = gguf.quants.dequantize(gguf.quants.quantize(weight, kind), kind)
    return model


def assert_as_exact_as_q8_0_allows(name, model):
    exact = logits_of(model)
    assert np.abs(split_logits(name) - exact).mean() < ROUNDED_INPUTS * np.abs(logits_of(rounded(model)) - exact).mean()


def split_logits(name):
    """Return the logits [tokens, vocabulary] of a model that is split in the middle, on the backend that its name asks for."""
    return span_logits(find_model(name))


def span_logits(model, tokens=TOKENS):
    is_gguf = isinstance(model, GgufModel)
    runtime = GgufRuntime(PROCESSOR, model.shape, model.weights, model.cutter) if is_gguf else model.runtime("cpu", "float32")
    count, nodes, output = model.shape.num_layers, np.arange(1, len(tokens) + 1), Output(None, None)
    for layers in (range(count // 2), range(count // 2, count)):
        span = runtime.load(layers)
        memory, asked = span.reserve(len(tokens) + 1), range(len(tokens)) if layers.stop == count else ()
        output = compute_alone(span, TreeRows(memory, nodes, nodes - 1, nodes - 1, (), tokens, output.hidden, asked))
        memory.close()
        span.close()
    return np.array(output.scores)
