"""A GGUF model's tokenizer and sampling defaults, without torch or transformers.

Decoding runs in this process. Encoding is delegated to llama.cpp in a worker process.
"""

import re
import unicodedata
import weakref
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from dsd_core.errors import UsageError
from dsd_engine.chat.template_process import OWN_TEMPLATE, TemplateProcess
from dsd_engine.llama_cpp.ipc.byte_strings import unpack
from dsd_engine.llama_cpp.ipc.replies import VocabularyFields
from dsd_engine.llama_cpp.tokenizer.token_table import TokenTable
from dsd_engine.llama_cpp.tokenizer.vocabulary_process import VocabularyProcess

MODEL, PRE_TOKENIZER = "tokenizer.ggml.model", "tokenizer.ggml.pre"
SPACE_FIRST = "tokenizer.ggml.add_space_prefix"
TEMPLATE, TOOL_TEMPLATE = "tokenizer.chat_template", "tokenizer.chat_template.tool_use"
NAMED_TOKENS = {
    "bos_token": "tokenizer.ggml.bos_token_id",
    "eos_token": "tokenizer.ggml.eos_token_id",
    "unk_token": "tokenizer.ggml.unknown_token_id",
    "sep_token": "tokenizer.ggml.seperator_token_id",  # sic
    "pad_token": "tokenizer.ggml.padding_token_id",
    "mask_token": "tokenizer.ggml.mask_token_id",
}
"""The GGUF metadata keys of special token ids, by chat template variable."""
SAMPLING = {
    "temperature": "general.sampling.temp",
    "top_k": "general.sampling.top_k",
    "top_p": "general.sampling.top_p",
    "min_p": "general.sampling.min_p",
}
REPETITION_PENALTY = "general.sampling.penalty_repeat"
KEYS = [
    *(MODEL, PRE_TOKENIZER, SPACE_FIRST, TEMPLATE, TOOL_TEMPLATE),
    *(*NAMED_TOKENS.values(), *SAMPLING.values(), REPETITION_PENALTY),
]

SENTENCEPIECE = "llama"
SENTENCEPIECE_TOKENS = {"unk_token": 0, "bos_token": 1, "eos_token": 2}
"""Special tokens of a SentencePiece vocabulary whose file names none."""
COMPOSED = frozenset({"qwen2", "qwen35", "command-r", "olmo"})
"""Pre-tokenizers that need NFC normalisation, which llama.cpp leaves to its caller."""


def load_vocabulary(path: Path, *, is_from_peers: bool = False) -> "Vocabulary":
    """Load the tokenizer of a GGUF file: a whole model, its first shard, or its metadata alone.

    Its chat template is rendered within limits of time and size. If it `is_from_peers`, errors say so.

    Raises ModelNotFound if the file has no usable tokenizer, and UsageError if llama.cpp is unavailable.
    """
    vocabulary = Vocabulary(path, is_from_peers=is_from_peers)
    _in_use[path] = vocabulary
    return vocabulary


def generation_settings(path: Path) -> Mapping[str, Any]:
    """Return a GGUF file's sampling defaults under the keys of generation_config.json.

    Reuses the file's vocabulary if it is loaded. Raises the same errors as `load_vocabulary`.
    """
    vocabulary = _in_use.get(path)
    return (Vocabulary(path) if vocabulary is None else vocabulary).generation_settings


def _number(stored: str) -> float | str:
    """Parse a metadata value that should be a number. Any other is returned as it is, for the caller to report."""
    try:
        return float(stored)
    except ValueError:
        return stored


_in_use: "weakref.WeakValueDictionary[Path, Vocabulary]" = weakref.WeakValueDictionary()


class Vocabulary:
    """A thread-safe `Tokenizer` for a GGUF model. Its worker processes exit at `close`, or at garbage collection."""

    def __init__(self, path: Path, *, is_from_peers: bool = False) -> None:
        """Start a worker and read the file's vocabulary. Callers should use `load_vocabulary`."""
        self._process = VocabularyProcess(path, KEYS)
        weakref.finalize(self, self._process.close)
        self._templates = TemplateProcess() if is_from_peers else TemplateProcess(*OWN_TEMPLATE)
        weakref.finalize(self, self._templates.close)
        loaded = self._process.load()
        self._metadata, self._ends = VocabularyFields(**loaded.fields)
        attributes, *texts, piece_ends, pieces = loaded.arrays
        is_sentencepiece = self._metadata.get(MODEL) == SENTENCEPIECE
        self._tokens = TokenTable.of(
            attributes.tolist(),
            unpack(*texts),
            unpack(piece_ends, pieces),
            drops_first_space=is_sentencepiece and self._metadata.get(SPACE_FIRST) != "false",
        )
        self._numbers = {name: token for token, name in enumerate(self._tokens.names) if name is not None}
        self._named = dict(SENTENCEPIECE_TOKENS) if is_sentencepiece else {}
        stated = {name: self._metadata.get(key, "") for name, key in NAMED_TOKENS.items()}
        self._named |= {name: int(number) for name, number in stated.items() if re.fullmatch("[0-9]{1,10}", number)}
        self._named = {name: token for name, token in self._named.items() if token < len(self._tokens.names)}
        self.special_tokens_map = {role: self._tokens.names[token] for role, token in self._named.items()}
        self.chat_template = self._metadata.get(TEMPLATE)

    @property
    def all_special_ids(self) -> Sequence[int]:
        return sorted(self._tokens.special)

    @property
    def bos_token_id(self) -> int | None:
        return self._named.get("bos_token")

    @property
    def eos_token_id(self) -> int | None:
        return self._named.get("eos_token")

    @property
    def generation_settings(self) -> Mapping[str, Any]:
        """The file's sampling defaults, if any, and `eos_token_id`, which lists all tokens that end a completion."""
        sampling = {name: _number(self._metadata[key]) for name, key in SAMPLING.items() if key in self._metadata}
        settings: dict[str, Any] = {"eos_token_id": self._end_tokens(), **sampling}
        if sampling:
            settings["do_sample"] = sampling.get("temperature") != 0
        if REPETITION_PENALTY in self._metadata:
            settings["repetition_penalty"] = _number(self._metadata[REPETITION_PENALTY])
        return settings

    @property
    def pieces(self) -> Sequence[bytes]:
        """The bytes that each token decodes to, indexed by token id."""
        return self._tokens.pieces

    @property
    def marks(self) -> frozenset[int]:
        """Ids of the special tokens and of other markup tokens, such as <tool_call>."""
        return self._tokens.marks

    def __len__(self) -> int:
        return len(self._numbers)

    def get_vocab(self) -> Mapping[str, int]:
        return self._numbers

    def encode(self, text: str, *, add_special_tokens: bool = True, split_special_tokens: bool = False) -> list[int]:
        """Tokenize text. With `split_special_tokens`, control tokens in it are treated as plain text.

        Raises UsageError if the text crashes llama.cpp.
        """
        text = self._normalised(text)
        first, *rest = self._cut_control_tokens(text) if split_special_tokens else [text]
        [tokens] = self._process.tokenize([first], add_special=add_special_tokens, parse_special=not split_special_tokens)
        for part in self._process.tokenize(rest, add_special=False, parse_special=False) if rest else ():
            tokens += part
        return tokens

    def encode_each(self, texts: Sequence[str]) -> list[list[int]]:
        """Tokenize texts as `encode` does without added special tokens, in one call to the worker."""
        normalised = list(map(self._normalised, texts))
        return self._process.tokenize(normalised, add_special=False, parse_special=True) if texts else []

    def close(self) -> None:
        """End the worker processes. Decoding needs none, and encoding again starts a new one."""
        self._process.close()
        self._templates.close()

    def decode(self, token_ids: int | Iterable[int], *, skip_special_tokens: bool = False) -> str:
        tokens = [token_ids] if isinstance(token_ids, int) else token_ids
        return self._tokens.text(tokens, skip_special=skip_special_tokens)

    def batch_decode(self, sequences: Iterable[Iterable[int]], *, skip_special_tokens: bool = False) -> list[str]:
        return [self.decode(sequence, skip_special_tokens=skip_special_tokens) for sequence in sequences]

    def apply_chat_template(
        self,
        conversation: Sequence[Mapping[str, Any]],
        *,
        tools: Sequence[Mapping[str, Any]] | None = None,
        tokenize: bool = False,
        **options: Any,
    ) -> Any:
        """Render a conversation as prompt text or token ids. `options` are passed to `render` and the template.

        Raises UsageError if the template rejects the messages, and UnsupportedModel if it does not compile.
        """
        template = self._metadata.get(TOOL_TEMPLATE, self.chat_template) if tools else self.chat_template
        if template is None:
            raise UsageError("the model has no chat template", "write the whole prompt yourself")
        text = self._templates.render(template, conversation, tools=tools, **{**self.special_tokens_map, **options})
        return self.encode(text, add_special_tokens=False) if tokenize else text

    def _normalised(self, text: str) -> str:
        return unicodedata.normalize("NFC", text) if self._metadata.get(PRE_TOKENIZER) in COMPOSED else text

    def _end_tokens(self) -> list[int]:
        """Return the end-of-generation tokens, without the arbitrary one (even a comma) that llama.cpp picks by default."""
        return [token for token in self._ends if token == self.eos_token_id or token in self._tokens.special]

    def _cut_control_tokens(self, text: str) -> list[str]:
        """Split text in the middle of each control token that llama.cpp would recognise even with `parse_special` off."""
        if not self._tokens.always_found:
            return [text]
        endings = "|".join(re.escape(name.removeprefix("<|")) for name in self._tokens.always_found)
        return re.split(rf"(?<=<\|)(?={endings})", text)
