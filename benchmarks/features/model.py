"""A model that costs next to nothing and whose output is known, so that the work around it shows.

It has one layer of zeros, with a sliding window, so its cost is linear in the prompt. The last token decides the next one: it
repeats WORDS without end, and calls a tool if it has any. Each word is one token.
"""

from collections.abc import Mapping
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from dsd_engine.weights.gguf.format import TensorShape, Value, encode, lay_out
from testbed.emulation.random_gguf import CONTROL, F32, NORMAL, byte_tokens

WORDS = (
    "ferry", "leaves", "at", "dawn", "so", "we", "check", "the", "tide", "for", "each", "boat", "quay", "rope", "sail", "wind",
    "north", "early", "late", "river",
)  # fmt: skip
MARKUP = (
    "user", "assistant", "function", "name", "description", "parameters", "type", "object", "properties", "required", "string",
    "integer", "minimum", "maximum", "enum", "open", "closed", "array", "items", '":', '",', '"},', 'Ġ"', 'Ġ{"',
)  # fmt: skip
"""Further tokens, so that prompts have about as many as with a real vocabulary."""
CONTROLS = "<|im_end|>", "<|im_start|>", "<|endoftext|>", "<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"
TAGS = "<think>", "</think>", "<tool_call>", "</tool_call>"
USER_DEFINED = 4
WIDTH = 32
LOOK_BACK = "{% for earlier in messages[:loop.index0] if earlier.role == 'nobody' %}{% endfor %}"
"""Makes a template quadratic in the number of messages, as Gemma 4's is."""
TEMPLATE = """\
{% if tools %}<|im_start|>system
{% for tool in tools %}{{ tool | tojson }}
{% endfor %}<|im_end|>
{% endif %}{% for message in messages %}{# look back #}<|im_start|>{{ message.role }}
{% if message.reasoning_content %}<think>
{{ message.reasoning_content }}
</think>
{% endif %}{{ message.content or '' }}{% for call in message.tool_calls or [] %}<tool_call>
{"name": "{{ call.function.name }}", "arguments": {{ call.function.arguments | tojson }}}
</tool_call>{% endfor %}<|im_end|>
{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant
{% if enable_thinking %}<think>
{% elif tools %}{{ '\\t' }}{% endif %}{% endif %}"""
"""ChatML. A prompt with tools ends in a tab, after which the model calls one."""

Tensors = Mapping[str, NDArray[np.float64]]


def write_model(path: Path, context: int, *, is_quadratic: bool = False) -> None:
    words = [*(f"Ġ{word}" for word in WORDS), *WORDS, *MARKUP]
    pieces = list(dict.fromkeys(word[:end] for word in words for end in range(2, len(word) + 1)))
    tokens = [*byte_tokens(), *pieces, *CONTROLS, *TAGS]
    tokenizer: dict[str, Value] = {
        "model": "gpt2", "pre": "qwen2", "tokens": tokens, "merges": [f"{piece[:-1]} {piece[-1]}" for piece in pieces],
        "token_type": np.array([NORMAL] * (256 + len(pieces)) + [CONTROL] * len(CONTROLS) + [USER_DEFINED] * len(TAGS), "i4"),
        "bos_token_id": tokens.index("<|endoftext|>"), "eos_token_id": tokens.index("<|im_end|>"), "add_bos_token": False,
    }  # fmt: skip
    sizes: dict[str, Value] = {
        "context_length": context, "block_count": 1, "embedding_length": WIDTH, "feed_forward_length": WIDTH,
        "attention.head_count": 1, "attention.head_count_kv": 1, "attention.key_length": WIDTH, "attention.value_length": WIDTH,
        "attention.layer_norm_rms_epsilon": 1e-6, "attention.sliding_window": 512,
    }  # fmt: skip
    template = TEMPLATE.replace("{# look back #}", LOOK_BACK if is_quadratic else "")
    metadata = {"general.architecture": "gemma3", "tokenizer.chat_template": template}
    norms = "attn_norm", "attn_q_norm", "attn_k_norm", "post_attention_norm", "ffn_norm", "post_ffw_norm"
    matrices = "attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"
    layer = dict.fromkeys(norms, np.ones(WIDTH)) | dict.fromkeys(matrices, np.zeros((WIDTH, WIDTH)))
    tensors = {**_successors(tokens), "output_norm": np.ones(WIDTH), **{f"blk.0.{name}": layer[name] for name in layer}}
    _write(path, {**metadata, **_under("gemma3", sizes), **_under("tokenizer.ggml", tokenizer)}, tensors)


def write_projector(path: Path) -> None:
    """Write an image encoder of one layer, which makes 16 tokens of a picture."""
    sizes: dict[str, Value] = {
        "image_size": 64, "patch_size": 8, "embedding_length": WIDTH, "feed_forward_length": WIDTH, "block_count": 1,
        "projection_dim": WIDTH, "attention.head_count": 1, "attention.layer_norm_epsilon": 1e-6, "projector.scale_factor": 2,
        "image_mean": np.full(3, 0.5, np.float32), "image_std": np.full(3, 0.5, np.float32),
    }  # fmt: skip
    metadata: dict[str, Value] = {"general.architecture": "clip", "general.type": "mmproj", "clip.projector_type": "gemma3"}
    shapes: dict[str, tuple[int, ...]] = {"v.patch_embd": (WIDTH, 3, 8, 8), "v.position_embd": (64, WIDTH)}
    shapes |= dict.fromkeys(("v.blk.0.ln1", "v.blk.0.ln2", "mm.soft_emb_norm"), (WIDTH,))
    matrices = (f"v.blk.0.{name}" for name in ("attn_q", "attn_k", "attn_v", "attn_out", "ffn_up", "ffn_down"))
    shapes |= dict.fromkeys((*matrices, "mm.input_projection"), (WIDTH, WIDTH))
    tensors = {name: 0.1 * np.random.default_rng(0).standard_normal(shape) for name, shape in shapes.items()}
    _write(path, {**metadata, "clip.has_vision_encoder": True, **_under("clip.vision", sizes)}, tensors)


def _successors(tokens: list[str]) -> Tensors:
    """Return the embedding and the LM head. Each token with a successor of its own has a dimension, and all share the first."""
    cycle = [f"Ġ{word}" for word in WORDS]
    successors = dict(zip(cycle, [*cycle[1:], cycle[0]], strict=True))
    successors |= {byte_tokens()[ord("\t")]: "<tool_call>", "</tool_call>": "<|im_end|>", "</think>": "<|im_end|>"}
    embedding, head = np.zeros((2, len(tokens), WIDTH))
    embedding[:, 0] = 1
    for rank, token in enumerate(("}", '"', cycle[0]), start=1):  # Where a grammar allows no word, the JSON ends.
        head[tokens.index(token), 0] = rank
    for dimension, (token, successor) in enumerate(successors.items(), start=1):
        embedding[tokens.index(token), dimension] = 1
        head[tokens.index(successor), dimension] = 10
    return {"token_embd": embedding, "output": head}


def _under(prefix: str, values: Mapping[str, Value]) -> dict[str, Value]:
    return {f"{prefix}.{key}": value for key, value in values.items()}


def _write(path: Path, metadata: Mapping[str, Value], tensors: Tensors) -> None:
    shapes = {f"{name}.weight": TensorShape(F32, values.shape[::-1]) for name, values in tensors.items()}
    layout = lay_out({key: encode(value) for key, value in metadata.items()}, shapes)
    with path.open("wb") as file:
        file.write(layout.header)
        for name, values in tensors.items():
            file.seek(layout.tensors[f"{name}.weight"].start)
            file.write(values.astype(np.float32).tobytes())
        file.truncate(layout.nbytes)
