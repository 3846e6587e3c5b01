"""The worker side of a GGUF tokenizer: exports the vocabulary and tokenizes text with llama.cpp."""

import ctypes as C
import sys
from collections.abc import Callable
from itertools import repeat
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import ModelNotFound
from dsd_core.system.large_stack import on_large_stack
from dsd_engine.llama_cpp.ipc.byte_strings import pack, unpack
from dsd_engine.llama_cpp.ipc.messages import Message, RequestHandler
from dsd_engine.llama_cpp.ipc.replies import VocabularyFields, reply_with
from dsd_engine.llama_cpp.native.library import Library
from dsd_engine.llama_cpp.worker.error_log import collect_errors, outdated_library, reason_of

P, I32, SIZE = C.c_void_p, C.c_int32, C.c_size_t
_SIGNATURES: dict[str, tuple[Any, ...]] = {
    "llama_model_meta_val_str": (I32, P, C.c_char_p, P, SIZE),
    "llama_vocab_type": (C.c_int, P),
    "llama_vocab_get_text": (C.c_char_p, P, I32),
    "llama_vocab_get_attr": (C.c_int, P, I32),
    "llama_vocab_is_eog": (C.c_bool, P, I32),
    "llama_token_to_piece": (I32, P, I32, P, I32, I32, C.c_bool),
    "llama_tokenize": (I32, P, C.c_char_p, I32, P, I32, C.c_bool, C.c_bool),
}

MAX_PIECE_BYTES = 1 << 16
"""Maximum length of one token's text, in bytes."""
SHORT_TEXT = 1 << 12
"""Maximum bytes of text that are tokenized on the calling thread's stack."""
STACK_BYTES = 255 << 20 if sys.platform == "win32" else 1 << 29  # CPython allows no more on Windows
"""The stack size in bytes for tokenizing long texts.

Some pre-tokenizers use std::regex, which recurses for each character of a run at about 400 bytes per call, and an overflow
would kill the process. Only the used part of the stack takes memory.
"""

Result = TypeVar("Result")


class Override(C.Structure):
    """The llama_model_kv_override struct with an integer value."""

    _fields_ = (("tag", C.c_int), ("key", C.c_char * 128), ("value", C.c_int64), ("rest", C.c_char * 120))


SINGLE_SHARD = (Override * 2)(Override(tag=0, key=b"split.count", value=0))
"""Metadata overrides that load the first shard, which has the whole vocabulary, alone. An empty entry ends the list."""


class LoadedVocabulary:
    """The worker's tokenizer handlers. Without the address of a `vocabulary`, `load` must be called once before `tokenize`."""

    def __init__(self, library: Library, vocabulary: int | None = None) -> None:
        self._calls = library.calls
        self._calls.declare(_SIGNATURES)
        self._vocabulary = vocabulary
        self._buffer = C.create_string_buffer(MAX_PIECE_BYTES)

    def load(self, request: Message) -> Message:
        """Load the vocabulary of the GGUF file `path`.

        The reply has the metadata named in `keys`, the end-of-generation tokens, and each token's attributes, name and bytes.
        Raises ModelNotFound if the file has no usable vocabulary.
        """
        path = Path(request.fields["path"])
        model = self._open(path)
        self._vocabulary = self._calls.llama_model_get_vocab(model)
        if not self._calls.llama_vocab_type(self._vocabulary):
            raise _unusable(path, "its tokenizer.ggml.model is none")
        metadata = {key: value for key in request.fields["keys"] if (value := self._metadata(model, key)) is not None}
        ends = [token for token, is_end in enumerate(self._map_tokens(self._calls.llama_vocab_is_eog)) if is_end]
        attributes = np.array(self._map_tokens(self._calls.llama_vocab_get_attr), np.int32)
        texts, pieces = self._map_tokens(self._calls.llama_vocab_get_text), self._map_tokens(self._piece)
        return reply_with(VocabularyFields(metadata, ends), attributes, *pack(texts), *pack(pieces))

    def tokenize(self, request: Message) -> Message:
        """Tokenize the request's packed UTF-8 texts. The reply has the end of each one's tokens, and all tokens.

        `add_special` adds the model's BOS and EOS tokens, and `parse_special` recognises control tokens in a text.
        """
        texts = unpack(*request.arrays)
        each = [self.tokens(text, request.fields["add_special"], request.fields["parse_special"]) for text in texts]
        return Message("tokens", {}, [np.cumsum(list(map(len, each)), dtype=np.int64), np.concatenate(each)])

    def tokens(self, text: bytes, add_special: bool, parse_special: bool) -> NDArray[np.int32]:
        if len(text) <= SHORT_TEXT:
            return self._tokens(text, add_special, parse_special)
        return on_large_stack(lambda: self._tokens(text, add_special, parse_special), STACK_BYTES)

    def _open(self, path: Path) -> int:
        # Without a list, llama.cpp would ask every GPU for its memory, which leaves a CUDA context of hundreds of MB on each.
        params, no_gpus = self._calls.llama_model_default_params(), (P * 1)()
        params.vocab_only, params.devices = True, C.addressof(no_gpus)
        params.kv_overrides = C.cast(SINGLE_SHARD, P)
        with collect_errors() as errors:
            model: int | None = self._calls.llama_model_load_from_file(bytes(path), params)
        if not model:
            raise outdated_library(errors) or _unusable(path, reason_of(errors))
        return model

    def _tokens(self, text: bytes, add_special: bool, parse_special: bool) -> NDArray[np.int32]:
        capacity = len(text) + 2  # nearly always enough: a token covers at least one byte
        while True:
            tokens = np.empty(capacity, np.int32)
            arguments = len(text), tokens.ctypes.data, capacity, add_special, parse_special
            count = self._calls.llama_tokenize(self._vocabulary, text, *arguments)
            if count >= 0:
                return tokens[:count]
            capacity = -count

    def _map_tokens(self, call: Callable[[int | None, int], Result]) -> list[Result]:
        tokens = range(self._calls.llama_vocab_n_tokens(self._vocabulary))
        return list(map(call, repeat(self._vocabulary), tokens))

    def _piece(self, vocabulary: int | None, token: int) -> bytes:
        """Return the bytes that a token decodes to."""
        length = self._calls.llama_token_to_piece(vocabulary, token, self._buffer, MAX_PIECE_BYTES, 0, True)
        return C.string_at(self._buffer, max(0, length))

    def _metadata(self, model: int, key: str) -> str | None:
        """Return a GGUF metadata value as a string, or None if the key is absent."""
        length = self._calls.llama_model_meta_val_str(model, key.encode(), None, 0)
        if length < 0:
            return None
        value = C.create_string_buffer(length + 1)
        self._calls.llama_model_meta_val_str(model, key.encode(), value, len(value))
        return value.value.decode(errors="replace")


def answers(library: Library) -> dict[str, RequestHandler]:
    vocabulary = LoadedVocabulary(library)
    return {"vocabulary": vocabulary.load, "tokenize": vocabulary.tokenize}


def _unusable(path: Path, reason: str) -> ModelNotFound:
    return ModelNotFound(f"{path} has no usable tokenizer ({reason})", "take another file of the model")
