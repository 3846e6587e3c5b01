"""The logits of one prompt, from a transformers model and from DSD's spans."""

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


def logits_of(model):
    with torch.no_grad():
        return model(input_ids=torch.tensor(TOKENS[None]), use_cache=False).logits[0].numpy()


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
