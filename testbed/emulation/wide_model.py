"""The wide pair: GGUF models with random weights that compute almost nothing, but send hidden states of a real width.

Both read and write only their first 32 channels. The others carry noise from the embedding, which no coder can shrink. It is
faint, so that lossy hidden states change the text as little as they change a real model's: take speed from this pair, and
quality from real weights. Only the first layer adds to the hidden states. The drafter is that layer, at a smaller width and
with noise in its LM head.
"""

from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from numpy.typing import NDArray

from testbed.emulation.thin_model import (
    DRAFTER_ERROR,
    INNER_WIDTH,
    LOGIT_DEVIATION,
    RESERVED_TOKENS,
    ThinPair,
    llama_metadata,
    write_model,
)

VOCAB_SIZE = 2048
"""The vocabulary is small.

With a real one, the LM head of a real width would cost a core more than the whole pass costs a GPU.
"""
NOISE = 1 / 128
"""The deviation of the unused channels, relative to the used ones."""
ATTENTION_GAIN = 2.0
"""Sharp attention makes a token depend on its context. Otherwise a greedy text soon loops, and any drafter is right."""
DRAFTER_WIDTH_SHARE = 1 / 6
"""The client's first estimate of a draft step comes from the sizes of the models. This gives about the ratio of 1B to 70B."""
Q4_K_M = 15
"""The declared `general.file_type`, as of a user's large model. It sets how far DSD may coarsen the hidden states."""


def cached_pair(directory: Path, width: int, layers: int, vocab_size: int = VOCAB_SIZE) -> ThinPair:
    """Return a pair in a folder of `directory`, writing it unless it exists. Nodes then reuse their span files too."""
    folder = directory.resolve() / f"wide-{width}-{layers}-{vocab_size}"
    if not folder.exists():
        directory.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(dir=directory) as unfinished:
            write_pair(Path(unfinished, "pair"), width, layers, vocab_size).target.parent.rename(folder)
    return ThinPair(folder / "target.gguf", folder / "drafter.gguf")


def write_pair(
    folder: Path, width: int, layers: int, vocab_size: int = VOCAB_SIZE, *, marker: tuple[str, int] | None = None
) -> ThinPair:
    """Write a target and its drafter into `folder`. `width` is a multiple of 32, and `marker` is as in `llama_metadata`."""
    folder.mkdir(parents=True, exist_ok=True)
    pair = ThinPair(folder / "target.gguf", folder / "drafter.gguf")
    drafter_width = INNER_WIDTH * max(1, round(DRAFTER_WIDTH_SHARE * width / INNER_WIDTH))
    models = (pair.target, width, layers, 0.0), (pair.drafter, drafter_width, 1, DRAFTER_ERROR)
    for path, model_width, depth, head_error in models:
        metadata = llama_metadata(vocab_size, model_width, depth, marker) | {"general.file_type": Q4_K_M}
        write_model(path, metadata, _weights(vocab_size, model_width, depth, head_error))
    return pair


def _weights(vocab_size: int, width: int, layers: int, head_error: float) -> dict[str, NDArray[np.float32]]:
    """Return the tensors of a model. The used channels of the embedding, the head and the first layer do not depend on size."""
    random = np.random.default_rng(0)

    def reading(rows: int, gain: float) -> NDArray[np.float32]:
        """Return a [rows, width] matrix that reads only the used channels."""
        used = random.standard_normal((rows, INNER_WIDTH), np.float32) * np.float32(gain / INNER_WIDTH**0.5)
        return np.pad(used, ((0, 0), (0, width - INNER_WIDTH)))

    embedding = reading(vocab_size, INNER_WIDTH**0.5)
    embedding[:, INNER_WIDTH:] = NOISE * np.random.default_rng(1).standard_normal((vocab_size, width - INNER_WIDTH), np.float32)
    head = reading(vocab_size, LOGIT_DEVIATION) + reading(vocab_size, LOGIT_DEVIATION * head_error)
    head[: len(RESERVED_TOKENS)] = 0  # so that a text neither ends nor holds a partial character
    norm = np.full(width, (INNER_WIDTH / width) ** 0.5, np.float32)  # The used channels then leave it with a deviation of 1.
    weights = {"token_embd": embedding, "output_norm": norm, "output": head}
    for layer in range(layers):
        weights |= {f"blk.{layer}.{name}": norm for name in ("attn_norm", "ffn_norm")}
        for name in ("attn_q", "attn_k", "attn_v", "ffn_gate", "ffn_up"):
            weights[f"blk.{layer}.{name}"] = reading(INNER_WIDTH, ATTENTION_GAIN if name in ("attn_q", "attn_k") else 1)
        for name in ("attn_output", "ffn_down"):
            weights[f"blk.{layer}.{name}"] = reading(INNER_WIDTH, layer == 0).T.copy()
    return weights
