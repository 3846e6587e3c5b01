"""The parts of a GGUF model with random weights: the tensors that its architecture needs, and a tokenizer."""

import ctypes as C
import os
from pathlib import Path

import numpy as np

from dsd_core.backends.llama_cpp.library import Library
from dsd_core.gguf.format import Value

CHAT_TEMPLATE = (
    "{% for message in messages %}<|im_start|>{{ message.role }}\n{{ message.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
NORMAL, CONTROL = 1, 3


class _TensorHead(C.Structure):
    """The first fields of ggml_tensor."""

    _fields_ = (("type", C.c_int), ("buffer", C.c_void_p), ("shape", C.c_int64 * 4))


class _OnlyMetadata(C.Structure):
    """gguf_init_params"""

    _fields_ = (("no_alloc", C.c_bool), ("context", C.c_void_p))


_OnWanted = C.CFUNCTYPE(None, C.c_void_p, C.c_void_p)


def wanted_tensors(library: Library, path: Path) -> dict[str, tuple[int, ...]]:
    """Return the shapes of all tensors that llama.cpp accepts for the metadata in `path`. Bad metadata may abort."""
    calls = library.calls
    calls.declare(
        {
            "gguf_init_from_file": (C.c_void_p, C.c_char_p, _OnlyMetadata),
            "llama_model_init_from_user": (C.c_void_p, C.c_void_p, _OnWanted, C.c_void_p, library.release.model_params),
            "ggml_n_dims": (C.c_int32, C.c_void_p),
        }
    )
    shapes: dict[str, tuple[int, ...]] = {}

    def on_wanted(tensor: int, _: None) -> None:
        head = C.cast(tensor, C.POINTER(_TensorHead)).contents
        shapes[calls.ggml_get_name(tensor).decode()] = tuple(head.shape[: calls.ggml_n_dims(tensor)])

    metadata = calls.gguf_init_from_file(os.fsencode(path), _OnlyMetadata(True, None))
    params = calls.llama_model_default_params()
    params.load_mtp = True
    model = calls.llama_model_init_from_user(metadata, _OnWanted(on_wanted), None, params)
    assert model, "the library refuses this metadata"
    calls.llama_model_free(model)
    return shapes


def byte_tokenizer(vocab_size: int) -> dict[str, Value]:
    """Return the metadata of a tokenizer with a token per byte, one merge, filler, and three control tokens at the end."""
    unprintable = [*range(33), *range(127, 161), 173]
    tokens = [chr(256 + unprintable.index(byte) if byte in unprintable else byte) for byte in range(256)]
    tokens += ["th", *(f"w{number}" for number in range(vocab_size - 260))]
    values: dict[str, Value] = {
        "model": "gpt2",
        "pre": "qwen2",
        "tokens": [*tokens, "<|endoftext|>", "<|im_start|>", "<|im_end|>"],
        "token_type": np.array([NORMAL] * len(tokens) + [CONTROL] * 3, np.int32),
        "merges": ["t h"],
        "bos_token_id": vocab_size - 3,
        "eos_token_id": vocab_size - 1,
        "add_bos_token": False,
    }
    return {f"tokenizer.ggml.{key}": value for key, value in values.items()} | {"tokenizer.chat_template": CHAT_TEMPLATE}
