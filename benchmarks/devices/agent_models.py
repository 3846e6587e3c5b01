"""A target and a drafter with random weights, a real width, a real tokenizer and a real chat template.

They are Llamas, or Qwen3.5 hybrids with the same logits, of which the target has an MTP head that is as good as the drafter.
They need skipped_layers.c. The logits then depend on the last token alone, so drafts are equally good at every depth.
The KV cache has 1.5 kB per token, where a real 70B has 330, so copies of it cost the host far less than they would.
"""

import hashlib
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.drafting.vocabulary_ranges import PREFIXES
from dsd_engine.weights.gguf.conversion.numbers import F16, F32
from dsd_engine.weights.gguf.format import TENSOR_TYPES, TensorShape, Value, decode, encode, lay_out, read_header
from dsd_engine.weights.gguf.local_file import LocalFile
from testbed.emulation.wide_model import Q4_K_M

TARGET_LAYERS, TARGET_CONTEXT = 48, 131_072
DRAFTER_LAYERS, DRAFTER_CONTEXT = 16, 8192
ATTENTION_INTERVAL = 4
"""Every fourth layer of a hybrid attends, and the others are recurrent."""
Q1_0 = 41
BLOCK_VALUES, BLOCK_BYTES = TENSOR_TYPES[Q1_0].elements, TENSOR_TYPES[Q1_0].nbytes
"""The embedding has one bit per value, which keeps it small. A width is rounded up to whole blocks."""
SCALE_BYTES = 2
HEAD_SIZE = 8
"""The size of the one attention head. The target's KV cache then has 1.5 kB per token."""
QUANTISABLE_HEAD_SIZE = 64
"""The smallest head whose keys llama.cpp rotates and stores in q8_0, as it does a real model's."""
CHANNELS, COMPUTED_LOGITS = 32, 4096
"""The shape of an LM head in skipped_layers.c."""
DRAFTER_ERROR = 0.11
"""The noise in a row of the LM head of the drafter or the MTP layer, relative to the row's length."""
ACCEPTANCE = 0.75
"""How often llama-server accepts a draft with the agents' sampling, as measured over 1,000 tokens."""
LOGIT_SCALE = 8
WORD = re.compile("[Ġ▁]?[A-Za-z]{2,}")
"""The tokens that the models write. So an answer neither ends early nor calls a tool."""
RARE_SHARE = 0.001
"""The share of an answer's tokens that lie outside a trimmed head's first range, as in Python code with Qwen3.5's tokenizer."""
SETTLING_STEPS = 8
"""The tokens after which the frequencies in an answer no longer depend on its first."""


@dataclass(frozen=True, slots=True)
class AgentModels:
    target: Path
    drafter: Path
    heads: Path
    """The LM heads of both and of the MTP layer, as float32 [3, CHANNELS, COMPUTED_LOGITS], and then the token of
    each column, as int32 [COMPUTED_LOGITS]."""
    is_hybrid: bool

    @property
    def recurrent_layers(self) -> int:
        return TARGET_LAYERS - TARGET_LAYERS // ATTENTION_INTERVAL if self.is_hybrid else 0


@dataclass(frozen=True, slots=True)
class _Shape:
    architecture: str
    layers: int
    context: int
    blocks: int
    """The width in blocks of the embedding."""
    mtp_layers: int = 0
    head_size: int = HEAD_SIZE


def cached_models(
    folder: Path, vocabulary: Path, template: Path, width: int, *, is_hybrid: bool = False, kv_cache_type: str = "f16"
) -> AgentModels:
    """Return models with the tokenizer of the GGUF file `vocabulary`. They are written below `folder` unless they are there."""
    source, blocks = template.read_text("utf-8"), math.ceil(width / BLOCK_VALUES)
    architecture = "qwen35" if is_hybrid else "llama"
    folder = folder.resolve() / f"agents-{architecture}-{vocabulary.stem}-{hashlib.sha256(source.encode()).hexdigest()[:8]}"
    head_size = HEAD_SIZE if kv_cache_type == "f16" else QUANTISABLE_HEAD_SIZE
    target = folder / f"target-{blocks * BLOCK_VALUES}-{head_size}.gguf"
    models = AgentModels(target, folder / "drafter.gguf", folder / "heads.bin", is_hybrid)
    if not (models.target.exists() and models.heads.exists()):
        file = LocalFile.open(vocabulary)
        places = read_header(file).places
        tokenizer = {key: file.read(at.start, len(at)) for key, at in places.items() if key.startswith("tokenizer.ggml.")}
        tokenizer["tokenizer.chat_template"] = encode(source)
        tokens = decode(tokenizer["tokenizer.ggml.tokens"])
        assert isinstance(tokens, list)
        folder.mkdir(parents=True, exist_ok=True)
        _write_heads(models.heads, tokens)
        if not models.drafter.exists():
            _write_model(models.drafter, tokenizer, len(tokens), _Shape(architecture, DRAFTER_LAYERS, DRAFTER_CONTEXT, 1))
        shape = _Shape(architecture, TARGET_LAYERS, TARGET_CONTEXT, blocks, mtp_layers=int(is_hybrid), head_size=head_size)
        _write_model(models.target, tokenizer, len(tokens), shape)
    return models


def _write_heads(path: Path, tokens: Sequence[str]) -> None:
    head, *noises = np.random.default_rng(0).standard_normal((3, CHANNELS, COMPUTED_LOGITS), np.float32)
    head /= np.linalg.norm(head, axis=0)
    heads = LOGIT_SCALE * np.stack([head, *(head + DRAFTER_ERROR * noise / CHANNELS**0.5 for noise in noises)])
    heads[..., [index for index, token in enumerate(tokens[:COMPUTED_LOGITS]) if not WORD.fullmatch(token)]] = 0
    ids = np.arange(COMPUTED_LOGITS, dtype=np.int32)
    if rare := [token for token in range(PREFIXES[0], len(tokens)) if WORD.fullmatch(tokens[token])]:
        columns = _rare_columns(heads[0], len(tokens))[: len(rare)]
        ids[columns] = rare[: len(columns)]
    path.write_bytes(heads.astype(np.float32).tobytes() + ids.tobytes())


def _rare_columns(head: NDArray[np.float32], vocab_size: int) -> list[int]:
    """Return columns of the target's head [CHANNELS, COMPUTED_LOGITS] that together make up RARE_SHARE of an answer."""
    successors = np.exp(token_signs(vocab_size)[:COMPUTED_LOGITS] @ head)
    successors /= successors.sum(axis=1, keepdims=True)
    shares = successors.mean(axis=0)
    for _ in range(SETTLING_STEPS):
        shares = shares @ successors
    columns, missing = [], RARE_SHARE
    for column, share in reversed(list(enumerate(shares.tolist()))):
        if RARE_SHARE / 50 < share <= missing:
            columns.append(column)
            missing -= share
    return columns


def token_signs(vocab_size: int) -> NDArray[np.float32]:
    """Return the channels of the embedding from which the logits are computed, as -1 or 1 [vocab, CHANNELS]."""
    bits = np.unpackbits(_embedding(1, vocab_size)[0, :, SCALE_BYTES:], axis=1, count=CHANNELS, bitorder="little")
    return 2 * bits.astype(np.float32) - 1


def _embedding(blocks: int, vocab_size: int) -> NDArray[np.uint8]:
    """Return the embedding [blocks, vocab, bytes], drawn block by block: a token's first channels are equal at every width."""
    embedding = np.random.default_rng(0).integers(256, size=(blocks, vocab_size, BLOCK_BYTES), dtype=np.uint8)
    embedding.view(np.float16)[..., 0] = 1  # a block's scale
    return embedding


def _hyperparameters(shape: _Shape) -> dict[str, Value]:
    own: dict[str, Value] = {
        "context_length": shape.context,
        "block_count": shape.layers + shape.mtp_layers,
        "embedding_length": shape.blocks * BLOCK_VALUES,
        "feed_forward_length": 1,
        "attention.head_count": 1,
        "attention.head_count_kv": 1,
        "attention.key_length": shape.head_size,
        "attention.value_length": shape.head_size,
        "attention.layer_norm_rms_epsilon": 1e-5,
        "rope.dimension_count": HEAD_SIZE,
    }
    if shape.architecture == "qwen35":
        own |= {"ssm.conv_kernel": 4, "ssm.inner_size": HEAD_SIZE, "ssm.state_size": HEAD_SIZE}
        own |= {"ssm.time_step_rank": 1, "ssm.group_count": 1, "full_attention_interval": ATTENTION_INTERVAL}
        own |= {"rope.dimension_sections": np.array([2, 1, 1, 0], np.int32), "nextn_predict_layers": shape.mtp_layers}
    general: dict[str, Value] = {"general.architecture": shape.architecture, "general.file_type": Q4_K_M}
    return general | {f"{shape.architecture}.{key}": value for key, value in own.items()}


def _layer_tensors(shape: _Shape, layer: int) -> dict[str, TensorShape]:
    width = shape.blocks * BLOCK_VALUES
    is_recurrent = shape.architecture == "qwen35" and layer < shape.layers and (layer + 1) % ATTENTION_INTERVAL
    size = HEAD_SIZE if is_recurrent else shape.head_size
    weights: dict[str, tuple[int, ...]] = {
        "attn_norm": (width,),
        "ffn_gate": (width, 1),
        "ffn_up": (width, 1),
        "ffn_down": (1, width),
    }
    attention = {"attn_q": (width, size), "attn_k": (width, size), "attn_v": (width, size), "attn_output": (size, width)}
    others = {}
    if shape.architecture == "llama":
        weights |= {"ffn_norm": (width,), **attention}
    elif is_recurrent:
        weights |= {"post_attention_norm": (width,), "attn_qkv": (width, 3 * size), "attn_gate": (width, size)}
        weights |= {"ssm_conv1d": (4, 3 * size), "ssm_alpha": (width, 1), "ssm_beta": (width, 1)}
        weights |= {"ssm_norm": (size,), "ssm_out": (size, width)}
        others = dict.fromkeys(("ssm_dt.bias", "ssm_a"), TensorShape(F32, (1,)))
    else:
        weights |= {"post_attention_norm": (width,), **attention, "attn_q": (width, 2 * size)}
        weights |= {"attn_q_norm": (size,), "attn_k_norm": (size,)}
    if layer >= shape.layers:
        weights |= {"nextn.enorm": (width,), "nextn.hnorm": (width,)}
        others = {"nextn.eh_proj.weight": TensorShape(Q1_0, (2 * width, width))}
    typed = {
        f"{name}.weight": TensorShape(F16 if len(dims) == 2 and width in dims else F32, dims) for name, dims in weights.items()
    }
    return {f"blk.{layer}.{name}": tensor for name, tensor in (typed | others).items()}


def _write_model(path: Path, tokenizer: Mapping[str, bytes], vocab_size: int, shape: _Shape) -> None:
    """Write a model whose weights are zero, but for the embedding."""
    blocks, width = shape.blocks, shape.blocks * BLOCK_VALUES
    tensors = {"token_embd.weight": TensorShape(Q1_0, (width, vocab_size)), "output_norm.weight": TensorShape(F32, (width,))}
    for layer in range(shape.layers + shape.mtp_layers):
        tensors |= _layer_tensors(shape, layer)
    layout = lay_out({**{key: encode(value) for key, value in _hyperparameters(shape).items()}, **tokenizer}, tensors)
    unfinished = path.with_suffix(".part")
    with unfinished.open("wb") as file:
        file.write(layout.header)
        file.seek(layout.tensors["token_embd.weight"].start)
        file.write(np.ascontiguousarray(_embedding(blocks, vocab_size).swapaxes(0, 1)).data)
        file.truncate(layout.nbytes)
    unfinished.replace(path)
