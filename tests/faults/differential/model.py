"""The tiny random chat model that all three servers load.

Its attention adds nothing, so a token depends only on the one before it and on the sampler. Different builds of llama.cpp then
write the same greedy text, and it soon repeats itself, which shows what each penalty covers.
"""

import numpy as np

from dsd_engine.weights.gguf.format import TensorShape, encode, lay_out
from testbed.emulation.random_gguf import CONTROL, NORMAL, byte_tokens

CONTEXT, WIDTH = 1024, 64
CONTROL_TOKENS = ["<s>", "<|im_start|>", "<|im_end|>", "<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"]
JINJA = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
GO_TEMPLATE = (
    "{{ if .Suffix }}<|fim_prefix|>{{ .Prompt }}<|fim_suffix|>{{ .Suffix }}<|fim_middle|>{{ else }}"
    "{{ range .Tools }}{{ . }}{{ end }}{{ range $i, $_ := .Messages }}<|im_start|>{{ .Role }}\n{{ .Content }}"
    '{{ if gt (len (slice $.Messages $i)) 1 }}<|im_end|>\n{{ else if ne .Role "assistant" }}<|im_end|>\n'
    "<|im_start|>assistant\n{{ end }}{{ end }}{{ end }}"
)
"""The chat template in Ollama's syntax."""


def write_chat_model(path):
    """Write a Llama of one layer, which has a token for each byte and writes lower-case letters without end."""
    tokens = [*byte_tokens(), "ÿÿ", *CONTROL_TOKENS]
    sizes = {
        "vocab_size": len(tokens), "context_length": CONTEXT, "embedding_length": WIDTH, "feed_forward_length": WIDTH,
        "block_count": 1, "attention.head_count": 1, "attention.head_count_kv": 1, "attention.layer_norm_rms_epsilon": 1e-5,
    }  # fmt: skip
    tokenizer = {
        "model": "gpt2", "pre": "qwen2", "tokens": tokens, "merges": ["ÿ ÿ"], "add_bos_token": True,
        "token_type": np.array([CONTROL if token in CONTROL_TOKENS else NORMAL for token in tokens], np.int32),
        "bos_token_id": tokens.index("<s>"), "eos_token_id": tokens.index("<|im_end|>"),
    }  # fmt: skip
    metadata = {"general.architecture": "llama", "general.file_type": 0, "tokenizer.chat_template": JINJA}
    metadata |= {f"llama.{key}": value for key, value in sizes.items()}
    metadata |= {f"tokenizer.ggml.{key}": value for key, value in tokenizer.items()}

    embeddings, output = np.random.default_rng(0).standard_normal((2, len(tokens), WIDTH))
    embeddings[:, 0], output[ord("a") : ord("z") + 1, 0] = 4, 40  # This puts the letters far ahead.
    tensors = {"token_embd": embeddings, "output": output / WIDTH**0.5}
    tensors |= {name: np.ones(WIDTH) for name in ("output_norm", "blk.0.attn_norm", "blk.0.ffn_norm")}
    matrices = "attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"
    tensors |= {f"blk.0.{name}": np.zeros((WIDTH, WIDTH)) for name in matrices}

    shapes = {f"{name}.weight": TensorShape(0, tensor.shape[::-1]) for name, tensor in tensors.items()}
    layout = lay_out({key: encode(value) for key, value in metadata.items()}, shapes)
    with path.open("wb") as file:
        file.write(layout.header)
        for name, place in layout.tensors.items():
            file.seek(place.start)
            file.write(tensors[name.removesuffix(".weight")].astype(np.float32).tobytes())
        file.truncate(layout.nbytes)
    return path
