"""llama.cpp's own evaluation of prompts with images: `python -m tests.faults.images.whole_model FAMILY PATH`.

It writes the family's tiny model to PATH, and the logits of each of `prompts` to PATH.npz. Images are decoded as mtmd does it:
as a batch of embeddings, with four positions per row under M-RoPE. No code of the stages takes part.
"""

import ctypes as C
import sys
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import numpy as np

from dsd_core.speculation.images import Image, image_tokens
from dsd_engine.llama_cpp.native.layouts import Batch
from dsd_engine.llama_cpp.native.library import OnLog, find, open_library
from tests.engine.weights.gguf.tiny_models import ALL, BASE, make

LENGTH = 60
TALL_ROWS = 300
"""More rows than the passes of a span that is short of memory have before its first non-causal image."""


@dataclass(frozen=True)
class Prompt:
    tokens: list[int]
    images: tuple[Image, ...]
    embeddings: dict[int, np.ndarray]
    """By position. float16 holds them exactly."""

    @property
    def edges(self):
        return sorted({0, len(self.tokens), *(edge for image in self.images for edge in (image.start, image.stop))})


def prompts(family):
    """`main` has an image of 4 x 6 rows and one of 5 x 2. `branch` has another end, and `other` other images."""
    settings = {**BASE, **ALL[family].settings}
    width = settings["embedding_length"] * (1 + settings.get("n_deepstack_layers", 0))
    has_grid, is_causal = "rope.dimension_sections" in settings, not family.startswith("gemma") or family.endswith("e2b")
    text = np.random.default_rng(0).integers(1, 90, 400).tolist()

    def prompt(tokens, seed, *places):
        random, embeddings = np.random.default_rng(seed), {}
        images = tuple(Image(start, rows, columns * has_grid, is_causal) for start, rows, columns in places)
        for image in images:
            tokens[image.start : image.stop] = image_tokens(bytes([seed]), image)
            values = random.standard_normal((image.rows, width)).astype(np.float16).astype(np.float32)
            embeddings |= enumerate(values, image.start)
        return Prompt(tokens, images, embeddings)

    two = (5, 24, 6), (36, 10, 2)
    return {
        "main": prompt(text[:LENGTH], 1, *two),
        "branch": prompt(text[:50] + text[100:110], 1, *two),
        "other": prompt(text[:LENGTH], 2, (5, 24, 3), (36, 10, 10)),
        "text": prompt(text[200 : 200 + LENGTH], 0),
        "tall": prompt(text[: TALL_ROWS + 10], 3, (4, TALL_ROWS, 15)),
    }


def evaluate(calls, model, prompt):
    params = calls.llama_context_default_params()
    params.n_threads = params.n_threads_batch = 1
    context, position, logits = calls.llama_init_from_model(model, params), 0, []
    vocabulary = calls.llama_vocab_n_tokens(calls.llama_model_get_vocab(model))
    for start, stop in pairwise(prompt.edges):
        image, offsets = next((image for image in prompt.images if image.start == start), None), np.arange(stop - start)
        if image and image.columns:
            offsets = np.concatenate([0 * offsets, *divmod(offsets, image.columns), 0 * offsets - position])
        if image:
            rows = np.stack([prompt.embeddings[place] for place in range(start, stop)])
        else:
            rows = np.array(prompt.tokens[start:stop], np.int32)
        calls.llama_set_causal_attn(context, not image or image.is_causal)
        sequence, ones = C.c_int32(0), np.ones(len(rows), np.int32)
        owners = np.full(len(rows), C.addressof(sequence), np.uintp)
        columns = (position + offsets).astype(np.int32), ones, owners, ones.astype(np.int8)
        inputs = (None, rows.ctypes.data) if image else (rows.ctypes.data, None)
        assert calls.llama_decode(context, Batch(len(rows), *inputs, *(column.ctypes.data for column in columns))) == 0
        values = (C.c_float * (len(rows) * vocabulary)).from_address(calls.llama_get_logits(context))
        logits.append(np.array(values).reshape(len(rows), -1))
        position += offsets.max() + 1
    calls.llama_free(context)
    return np.concatenate(logits)


def main(family, path):
    quiet = OnLog(lambda *_: None)
    library = open_library(find(), quiet)
    make(library, family, Path(path), chat=True)
    model = library.calls.llama_model_load_from_file(path.encode(), library.calls.llama_model_default_params())
    np.savez(f"{path}.npz", **{name: evaluate(library.calls, model, prompt) for name, prompt in prompts(family).items()})


if __name__ == "__main__":
    main(*sys.argv[1:])
