"""The thin pair: GGUF models with random weights whose pass costs one CPU core about what a large model's costs a GPU.

    python -m testbed.emulation.thin_model FOLDER [VOCAB_SIZE]

The layers are nearly free, but the vocabulary has a real size. So sampling, copies of logits, gRPC and the speculation policy
cost what they do in production. The drafter is the target, with noise added to its LM head.
"""

import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from dsd_engine.weights.gguf.conversion.numbers import F32, Q8_0, to_type
from dsd_engine.weights.gguf.format import TensorShape, Value, encode, lay_out

QWEN_VOCAB_SIZE = 151_936
LAYERS = 6
INNER_WIDTH = 32
"""The width of the one attention head and of the feed-forward layer: one Q8_0 block."""
LOGIT_DEVIATION = 6.0
"""The standard deviation of the logits in nats. The likeliest token then has about half of the probability."""
DRAFTER_ERROR = 0.1
"""The noise in the drafter's LM head, relative to the weights."""
NORMAL, UNKNOWN, CONTROL, BYTE = 1, 2, 3, 6
RESERVED_TOKENS = ("<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)))
CHAT_TEMPLATE = "{% for message in messages %}{{ message.role }}: {{ message.content }}\n{% endfor %}assistant:"


@dataclass(frozen=True, slots=True)
class ThinPair:
    target: Path
    drafter: Path


def write_pair(folder: Path, vocab_size: int = QWEN_VOCAB_SIZE, width: int = INNER_WIDTH) -> ThinPair:
    """Write a target and its drafter into `folder`. `width` is the hidden size, which stages send to each other."""
    folder.mkdir(parents=True, exist_ok=True)
    pair = ThinPair(folder / "target.gguf", folder / "drafter.gguf")
    random = np.random.default_rng(0)

    def matrix(rows: int, columns: int, gain: float = 1.0) -> NDArray[np.float32]:
        return random.standard_normal((rows, columns), np.float32) * np.float32(gain / columns**0.5)

    norm = np.ones(width, np.float32)
    weights = {"token_embd": matrix(vocab_size, width, width**0.5), "output_norm": norm}
    for layer in range(LAYERS):
        weights |= {f"blk.{layer}.{name}": norm for name in ("attn_norm", "ffn_norm")}
        for name in ("attn_q", "attn_k", "attn_v", "ffn_gate", "ffn_up"):
            weights[f"blk.{layer}.{name}"] = matrix(INNER_WIDTH, width)
        for name in ("attn_output", "ffn_down"):
            weights[f"blk.{layer}.{name}"] = matrix(width, INNER_WIDTH)
    head = matrix(vocab_size, width, LOGIT_DEVIATION)
    noisy_head = head + matrix(vocab_size, width, LOGIT_DEVIATION * DRAFTER_ERROR)
    for path, output in (pair.target, head), (pair.drafter, noisy_head):
        output[: len(RESERVED_TOKENS)] = 0  # so that a text neither ends nor holds a partial character
        write_model(path, llama_metadata(vocab_size, width, LAYERS), weights | {"output": output})
    return pair


def llama_metadata(vocab_size: int, width: int, layers: int, marker: tuple[str, int] | None = None) -> dict[str, Value]:
    """`marker` is a token and its id, by which the model passes for a known family. It replaces a byte that no prompt has."""
    words = [f"▁w{number}" for number in range(vocab_size - len(RESERVED_TOKENS))]
    tokens, types = [*RESERVED_TOKENS, *words], [UNKNOWN, CONTROL, CONTROL] + [BYTE] * 256 + [NORMAL] * len(words)
    if marker is not None:
        tokens[marker[1]], types[marker[1]] = marker[0], CONTROL
    return {
        "general.architecture": "llama",
        "llama.context_length": 131_072,
        "llama.block_count": layers,
        "llama.embedding_length": width,
        "llama.feed_forward_length": INNER_WIDTH,
        "llama.attention.head_count": 1,
        "llama.attention.head_count_kv": 1,
        "llama.attention.key_length": INNER_WIDTH,
        "llama.attention.value_length": INNER_WIDTH,
        "llama.attention.layer_norm_rms_epsilon": 1e-5,
        "llama.rope.dimension_count": INNER_WIDTH,
        "tokenizer.ggml.model": "llama",
        "tokenizer.ggml.tokens": tokens,
        "tokenizer.ggml.scores": np.zeros(vocab_size, np.float32),
        "tokenizer.ggml.token_type": np.array(types, np.int32),
        "tokenizer.ggml.bos_token_id": 1,
        "tokenizer.ggml.eos_token_id": 2,
        "tokenizer.chat_template": CHAT_TEMPLATE,
    }


def write_model(path: Path, metadata: Mapping[str, Value], weights: Mapping[str, NDArray[np.float32]]) -> None:
    """Write a GGUF file whose matrices are Q8_0."""
    shapes = {f"{name}.weight": TensorShape(Q8_0 if one.ndim == 2 else F32, one.shape[::-1]) for name, one in weights.items()}
    layout = lay_out({key: encode(value) for key, value in metadata.items()}, shapes)
    with path.open("wb") as file:
        file.write(layout.header)
        for tensor, values in zip(layout.tensors.values(), weights.values(), strict=True):
            file.seek(tensor.start)
            file.write(to_type(values, tensor.type))
        file.truncate(layout.nbytes)


if __name__ == "__main__":
    write_pair(Path(sys.argv[1]), *map(int, sys.argv[2:3]))
