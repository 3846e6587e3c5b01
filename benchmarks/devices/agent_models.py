"""A thin target and drafter with random weights, a real tokenizer and a real chat template.

Their layers add almost nothing, so the logits depend on the last token alone, and drafts are equally good at every depth.
"""

import hashlib
import re
from pathlib import Path

import gguf
import numpy as np
from numpy.typing import NDArray

from benchmarks.emulation.thin_model import ThinPair

WIDTH = 32
TARGET_LAYERS, TARGET_CONTEXT = 48, 131_072
DRAFTER_LAYERS, DRAFTER_CONTEXT = 16, 8192
DRAFTER_ERROR = 0.11
"""The noise in a row of the drafter's LM head, relative to the row's length."""
LOGIT_SCALE = 8
WORD = re.compile("[Ġ▁]?[A-Za-z]{2,}")
"""The tokens that the models write. So an answer neither ends early nor calls a tool."""
MATRIX_SCALES = {
    **dict.fromkeys(("attn_q", "attn_k", "attn_v", "ffn_gate", "ffn_up"), 0.2),
    **dict.fromkeys(("attn_output", "ffn_down"), 1e-5),
}


def cached_pair(folder: Path, vocabulary: Path, template: Path) -> ThinPair:
    """Return the pair with the tokenizer of the GGUF file `vocabulary`. It is written below `folder` unless it is there."""
    source = template.read_text("utf-8")
    folder /= f"agent-{vocabulary.stem}-{hashlib.sha256(source.encode()).hexdigest()[:8]}"
    pair = ThinPair(folder / "target.gguf", folder / "drafter.gguf")
    if not pair.drafter.exists():
        reader = gguf.GGUFReader(vocabulary)
        folder.mkdir(parents=True, exist_ok=True)
        _write(pair.target, reader, source, TARGET_LAYERS, TARGET_CONTEXT, 0.0)
        _write(pair.drafter, reader, source, DRAFTER_LAYERS, DRAFTER_CONTEXT, DRAFTER_ERROR)
    return pair


def _write(path: Path, vocabulary: gguf.GGUFReader, template: str, layers: int, context: int, error: float) -> None:
    unfinished = path.with_suffix(".part")
    random, writer = np.random.default_rng(0), gguf.GGUFWriter(unfinished, "llama")
    sizes = {"context_length": context, "embedding_length": WIDTH, "feed_forward_length": WIDTH, "block_count": layers}
    for key, value in (sizes | {"attention.head_count": 1, "attention.head_count_kv": 1}).items():
        writer.add_uint32(f"llama.{key}", value)
    writer.add_layer_norm_rms_eps(1e-5)
    for key, field in vocabulary.fields.items():
        if key.startswith("tokenizer.ggml."):
            writer.add_key_value(key, field.contents(), field.types[0])
    writer.add_chat_template(template)

    def normal(rows: int) -> NDArray[np.float32]:
        return random.standard_normal((rows, WIDTH), np.float32)

    tokens = vocabulary.fields["tokenizer.ggml.tokens"].contents()
    head = normal(len(tokens))
    head = LOGIT_SCALE * (head / np.linalg.norm(head, axis=1, keepdims=True) + error * normal(len(tokens)) / WIDTH**0.5)
    head[[not WORD.fullmatch(token) for token in tokens]] = 0
    writer.add_tensor("output.weight", head)
    writer.add_tensor("token_embd.weight", normal(len(tokens)))
    writer.add_tensor("output_norm.weight", np.ones(WIDTH, np.float32))
    for layer in range(layers):
        for name in ("attn_norm", "ffn_norm"):
            writer.add_tensor(f"blk.{layer}.{name}.weight", np.ones(WIDTH, np.float32))
        for name, scale in MATRIX_SCALES.items():
            writer.add_tensor(f"blk.{layer}.{name}.weight", scale * normal(WIDTH))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    unfinished.replace(path)
