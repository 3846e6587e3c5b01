"""A GGUF file's vocabulary in the worker process: what llama.cpp knows of its tokens, and the tokens of a text."""

import ctypes as C
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import repeat
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import ModelNotFound
from dsd_core.large_stack import on_large_stack
from dsd_core.llama.library import Library, OnLog
from dsd_core.llama.messages import Answer, Message

P, I32, SIZE = C.c_void_p, C.c_int32, C.c_size_t
_SIGNATURES: dict[str, tuple[Any, ...]] = {
    "llama_log_get": (None, C.POINTER(P), C.POINTER(P)),
    "llama_model_meta_val_str": (I32, P, C.c_char_p, P, SIZE),
    "llama_vocab_type": (C.c_int, P),
    "llama_vocab_get_text": (C.c_char_p, P, I32),
    "llama_vocab_get_attr": (C.c_int, P, I32),
    "llama_vocab_is_eog": (C.c_bool, P, I32),
    "llama_token_to_piece": (I32, P, I32, P, I32, I32, C.c_bool),
    "llama_tokenize": (I32, P, C.c_char_p, I32, P, I32, C.c_bool, C.c_bool),
}
ERROR = 4
"""llama.cpp's number for errors (ggml_log_level)."""

LONGEST_PIECE = 1 << 16
"""The most bytes that a token adds to a text."""
SHORT_TEXT = 1 << 12
"""The most bytes of a text that is split on the thread's own stack."""
STACK_BYTES = 1 << 29
"""Bytes of the stack for longer ones. Some vocabularies split texts by std::regex, which calls itself for each character of a
run, with some 400 bytes each time. A run longer than the stack would end the process. Of so large a stack only what is used
takes memory."""

Result = TypeVar("Result")


class Override(C.Structure):
    """llama_model_kv_override with a whole number."""

    _fields_ = (("tag", C.c_int), ("key", C.c_char * 128), ("value", C.c_int64), ("rest", C.c_char * 120))


ONE_PART = (Override * 2)(Override(tag=0, key=b"split.count", value=0))
"""Overrides that make a model's first part pass for all of it: it has the whole vocabulary. An empty one ends the list."""


class LoadedVocabulary:
    """Asked to `load` once, then to `tokenize`."""

    def __init__(self, library: Library) -> None:
        self._calls = library.calls
        self._calls.declare(_SIGNATURES)
        self._vocabulary: int | None = None
        self._buffer = C.create_string_buffer(LONGEST_PIECE)

    def load(self, request: Message) -> Message:
        """Of the file `path`: the metadata that `keys` name, `ends`, and for each token its attributes, text and bytes.

        Raises ModelNotFound for a file without a usable vocabulary.
        """
        path = Path(request.fields["path"])
        model = self._open(path)
        self._vocabulary = self._calls.llama_model_get_vocab(model)
        if not self._calls.llama_vocab_type(self._vocabulary):
            raise _unusable(path, "its tokenizer.ggml.model is none")
        metadata = {key: value for key in request.fields["keys"] if (value := self._metadata(model, key)) is not None}
        ends = [token for token, is_end in enumerate(self._of_each(self._calls.llama_vocab_is_eog)) if is_end]
        attributes = np.array(self._of_each(self._calls.llama_vocab_get_attr), np.int32)
        texts, pieces = self._of_each(self._calls.llama_vocab_get_text), self._of_each(self._piece)
        return Message("vocabulary", {"metadata": metadata, "ends": ends}, [attributes, *pack(texts), *pack(pieces)])

    def tokenize(self, request: Message) -> Message:
        """The tokens of a text, which comes as bytes.

        `add_special`: with what the model wants before and after each text; `parse_special`: control tokens in it are such.
        """
        text = request.arrays[0].tobytes()
        flags = request.fields["add_special"], request.fields["parse_special"]
        if len(text) <= SHORT_TEXT:
            return Message("tokens", {}, [self._tokens(text, *flags)])
        return Message("tokens", {}, [on_large_stack(lambda: self._tokens(text, *flags), STACK_BYTES)])

    def _open(self, path: Path) -> int:
        params = self._calls.llama_model_default_params()
        params.vocab_only = True
        params.kv_overrides = C.cast(ONE_PART, P)
        with self._errors() as errors:
            model: int | None = self._calls.llama_model_load_from_file(bytes(path), params)
        if not model:
            raise _unusable(path, errors[0] if errors else "llama.cpp does not say why")
        return model

    def _tokens(self, text: bytes, add_special: bool, parse_special: bool) -> NDArray[np.int32]:
        room = len(text) + 2  # nearly always enough: a token is a byte at least
        while True:
            tokens = np.empty(room, np.int32)
            arguments = len(text), tokens.ctypes.data, room, add_special, parse_special
            count = self._calls.llama_tokenize(self._vocabulary, text, *arguments)
            if count >= 0:
                return tokens[:count]
            room = -count

    def _of_each(self, call: Callable[[int | None, int], Result]) -> list[Result]:
        tokens = range(self._calls.llama_vocab_n_tokens(self._vocabulary))
        return list(map(call, repeat(self._vocabulary), tokens))

    def _piece(self, vocabulary: int | None, token: int) -> bytes:
        """What it adds to a text."""
        length = self._calls.llama_token_to_piece(vocabulary, token, self._buffer, LONGEST_PIECE, 0, True)
        return C.string_at(self._buffer, max(0, length))

    def _metadata(self, model: int, key: str) -> str | None:
        """As text, whatever it is. None if the file does not have it."""
        length = self._calls.llama_model_meta_val_str(model, key.encode(), None, 0)
        if length < 0:
            return None
        value = C.create_string_buffer(length + 1)
        self._calls.llama_model_meta_val_str(model, key.encode(), value, len(value))
        return value.value.decode(errors="replace")

    @contextmanager
    def _errors(self) -> Iterator[list[str]]:
        """What the library has to say against what it is asked meanwhile."""
        said: list[str] = []

        def on_log(level: int, text: bytes, _: None) -> None:
            if level == ERROR:
                said.append(" ".join(text.decode(errors="replace").split()))

        before, data, ours = P(), P(), OnLog(on_log)
        self._calls.llama_log_get(C.byref(before), C.byref(data))
        self._calls.llama_log_set(ours, None)
        yield said
        self._calls.llama_log_set(C.cast(before, OnLog), data)


def answers(library: Library) -> dict[str, Answer]:
    vocabulary = LoadedVocabulary(library)
    return {"vocabulary": vocabulary.load, "tokenize": vocabulary.tokenize}


def pack(texts: Sequence[bytes]) -> list[NDArray[Any]]:
    """One after the other, and where each ends."""
    return [np.cumsum([len(text) for text in texts], dtype=np.int64), np.frombuffer(b"".join(texts), np.uint8)]


def unpack(ends: NDArray[np.int64], joined: NDArray[np.uint8]) -> list[bytes]:
    data, stops = joined.tobytes(), ends.tolist()
    return [data[start:stop] for start, stop in zip([0, *stops], stops, strict=False)]


def _unusable(path: Path, reason: str) -> ModelNotFound:
    return ModelNotFound(f"{path} has no usable tokenizer ({reason}); take another file of the model")
