"""Writes a head as a GGUF file of llama.cpp's `eagle3` architecture."""

from pathlib import Path
from typing import Final

import numpy as np

from dsd_engine.weights.gguf.conversion.numbers import to_type, type_for
from dsd_engine.weights.gguf.format import TensorShape, Value, encode, lay_out
from testbed.training.eagle.head import ROPE_BASE, EagleHead
from testbed.training.eagle.traces import TAPS

I64: Final = 27
"""GGUF's number for the tensor type of `d2t`."""


def export_head(head: EagleHead, path: Path, quantisation: str = "Q8_0") -> None:
    """Replace the file at `path`. Like most published heads, it has no embedding and borrows the target's."""
    weights = {f"blk.0.{name}" if name.startswith(("attn", "ffn")) else name: each for name, each in head.named_parameters()}
    shapes, contents = {"d2t": TensorShape(I64, (len(head.d2t),))}, {"d2t": head.d2t.numpy().astype("<i8").tobytes()}
    for name, weight in {**weights, "fc.weight": head.fc.weight * head.tap_scale, "output.weight": head.output}.items():
        array = weight.detach().numpy()
        shapes[name] = TensorShape(type_for(quantisation, array.shape), array.shape[::-1])
        contents[name] = to_type(array, shapes[name].type)
    layout = lay_out({key: encode(value) for key, value in _metadata(head).items()}, shapes)
    path.parent.mkdir(parents=True, exist_ok=True)
    fresh = path.with_suffix(".fresh")
    with fresh.open("wb") as file:
        file.write(layout.header)
        for name, tensor in layout.tensors.items():
            file.seek(tensor.start)
            file.write(contents[name])
        file.truncate(layout.nbytes)
    fresh.replace(path)


def _metadata(head: EagleHead) -> dict[str, Value]:
    config = head.config
    return {
        "general.architecture": "eagle3",
        "tokenizer.ggml.model": "none",  # llama.cpp lacks the embedded models' pre-tokenizer.
        "eagle3.vocab_size": config.vocab_size,
        "eagle3.context_length": config.max_position_embeddings,
        "eagle3.embedding_length": config.hidden_size,
        "eagle3.block_count": 1,
        "eagle3.feed_forward_length": config.intermediate_size,
        "eagle3.attention.head_count": config.num_attention_heads,
        "eagle3.attention.head_count_kv": config.num_key_value_heads,
        "eagle3.attention.key_length": config.head_dim,
        "eagle3.attention.value_length": config.head_dim,
        "eagle3.attention.layer_norm_rms_epsilon": config.rms_norm_eps,
        "eagle3.rope.dimension_count": config.head_dim,
        "eagle3.rope.freq_base": ROPE_BASE,
        "eagle3.target_layers": np.array(TAPS, np.int32),
        "eagle3.target_hidden_size": config.hidden_size,
    }
