"""The tokenizer of a GGUF model, and what its file advises for sampling. Neither torch nor transformers is needed.

What tokens say is known here. The tokens of a text are asked of llama.cpp, in a worker process.
"""

import re
import unicodedata
import weakref
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from dsd_core.errors import UsageError
from dsd_core.llama.chat_template import render
from dsd_core.llama.loaded_vocabulary import unpack
from dsd_core.llama.token_table import TokenTable
from dsd_core.llama.vocabulary_process import VocabularyProcess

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
"""Keys of the metadata that name special tokens, by the names that templates have for these."""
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
"""Tokenizers that read a letter and its accent as one character where there is one. llama.cpp leaves that to its caller."""


def load_vocabulary(path: Path) -> "Vocabulary":
    """Of a GGUF file: a whole model, the first part of one, or its metadata alone.

    Raises ModelNotFound if it has no usable tokenizer, UsageError if llama.cpp is not to be had.
    """
    vocabulary = Vocabulary(path)
    _in_use[path] = vocabulary
    return vocabulary


def generation_settings(path: Path) -> Mapping[str, Any]:
    """What a GGUF file advises, by the names of generation_config.json. Costs nothing while its vocabulary is in use.

    Raises as `load_vocabulary` does.
    """
    vocabulary = _in_use.get(path)
    return (Vocabulary(path) if vocabulary is None else vocabulary).generation_settings


_in_use: "weakref.WeakValueDictionary[Path, Vocabulary]" = weakref.WeakValueDictionary()


class Vocabulary:
    """A `Tokenizer` (model/interface.py). Several threads may use it. Its process ends with the last use of it."""

    def __init__(self, path: Path) -> None:
        """Use `load_vocabulary`."""
        self._process = VocabularyProcess(path, KEYS)
        weakref.finalize(self, self._process.close)
        loaded = self._process.load()
        self._ends: Sequence[int] = loaded.fields["ends"]
        self._metadata: Mapping[str, str] = loaded.fields["metadata"]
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
        self._named |= {name: int(self._metadata[key]) for name, key in NAMED_TOKENS.items() if key in self._metadata}

    @property
    def chat_template(self) -> str | None:
        return self._metadata.get(TEMPLATE)

    @property
    def all_special_ids(self) -> Sequence[int]:
        return sorted(self._tokens.special)

    @property
    def eos_token_id(self) -> int | None:
        return self._named.get("eos_token")

    @property
    def generation_settings(self) -> Mapping[str, Any]:
        """`eos_token_id`: all that end an answer. The rest is there if the file has it."""
        sampling = {name: float(self._metadata[key]) for name, key in SAMPLING.items() if key in self._metadata}
        settings: dict[str, Any] = {"eos_token_id": self._end_tokens(), **sampling}
        if sampling:
            settings["do_sample"] = sampling.get("temperature") != 0
        if REPETITION_PENALTY in self._metadata:
            settings["repetition_penalty"] = float(self._metadata[REPETITION_PENALTY])
        return settings

    @property
    def pieces(self) -> Sequence[bytes]:
        """What each token adds to a text."""
        return self._tokens.pieces

    @property
    def marks(self) -> frozenset[int]:
        """Tokens that stand for more than their text."""
        return self._tokens.marks

    def __len__(self) -> int:
        return len(self._numbers)

    def get_vocab(self) -> Mapping[str, int]:
        return self._numbers

    def encode(self, text: str, *, add_special_tokens: bool = True, split_special_tokens: bool = False) -> list[int]:
        """Control tokens that stand in the text are such, unless they are to be split: then all of it is plain text.

        Raises UsageError for a text that llama.cpp does not survive.
        """
        if self._metadata.get(PRE_TOKENIZER) in COMPOSED:
            text = unicodedata.normalize("NFC", text)
        parts = self._cut_control_tokens(text) if split_special_tokens else [text]
        tokens = self._process.tokenize(parts[0], add_special=add_special_tokens, parse_special=not split_special_tokens)
        for part in parts[1:]:
            tokens += self._process.tokenize(part, add_special=False, parse_special=False)
        return tokens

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
        """The text of a chat, or its tokens. Further options are those of `render`, and whatever the template asks for.

        Raises UsageError for messages that the template does not allow, UnsupportedModel for a template that is none.
        """
        template = self._metadata.get(TOOL_TEMPLATE, self.chat_template) if tools else self.chat_template
        if template is None:
            raise UsageError("the model has no chat template; write the whole prompt yourself")
        names = {role: self._tokens.names[token] for role, token in self._named.items()}
        text = render(template, conversation, tools=tools, **{**names, **options})
        return self.encode(text, add_special_tokens=False) if tokenize else text

    def _end_tokens(self) -> list[int]:
        """Where the file names no end, llama.cpp takes a token that may be any: a comma, for one."""
        return [token for token in self._ends if token == self.eos_token_id or token in self._tokens.special]

    def _cut_control_tokens(self, text: str) -> list[str]:
        """The text in parts, so that no part has one that llama.cpp would find all the same."""
        if not self._tokens.always_found:
            return [text]
        endings = "|".join(re.escape(name.removeprefix("<|")) for name in self._tokens.always_found)
        return re.split(rf"(?<=<\|)(?={endings})", text)
