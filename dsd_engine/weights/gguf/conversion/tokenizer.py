"""Convert a byte-level BPE tokenizer.json to GGUF metadata.

llama.cpp hard-codes its pre-tokenizers and selects one by name. The name is looked up from the steps in tokenizer.json. Unknown
steps are rejected, because llama.cpp would produce different tokens.
"""

import re
import struct
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from dsd_core.errors import DsdError, InvalidWeights, UnsupportedModel
from dsd_engine.chat.generation_settings import end_tokens, stated_sampling, suppressed_tokens
from dsd_engine.weights.gguf.format import Value, encode
from dsd_engine.weights.hub.repair import how_to_repair

NORMAL, CONTROL, USER_DEFINED, UNUSED = 1, 3, 4, 5
"""llama.cpp's numbers for kinds of tokens (llama_token_type)."""
CONTROL_FORM = re.compile(r"<\|.+\|>")
"""Added tokens that match this pattern become control tokens even if they are not marked special. Otherwise llama.cpp would
match them in plain text.
"""

BY_BYTE = "bytes"
BY_WORD = "words, bytes"
"""The pre-tokenization steps of GPT-2."""
BY_DIGIT = "digits, words, bytes"
_WORDS = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|%s| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+, bytes"
_WORDS_WITH_MARKS = _WORDS.replace(r"?\p{L}+", r"?[\p{L}\p{M}]+").replace(r"[^\s\p{L}", r"[^\s\p{L}\p{M}")
"""The pattern of words in which combining marks belong to the word."""
PRE_TOKENIZERS: Mapping[tuple[str, bool, str], str] = {
    ("", False, BY_WORD): "gpt-2",
    ("", False, BY_DIGIT): "smollm",
    ("", True, _WORDS % r"\p{N}{1,3}"): "llama-bpe",
    ("", False, _WORDS % r"\p{N}{1,3}"): "dbrx",
    ("NFC", False, _WORDS % r"\p{N}"): "qwen2",
    ("NFC", False, _WORDS_WITH_MARKS % r"\p{N}"): "qwen35",
}
"""llama.cpp's pre-tokenizer names, keyed by (normalizer, `ignore_merges`, pre-tokenization steps)."""

SPECIAL_TOKEN_NAMES = {
    "bos_token": "bos",
    "eos_token": "eos",
    "unk_token": "unknown",
    "sep_token": "seperator",
    "pad_token": "padding",
}
"""GGUF's names for special tokens, in its own spelling, by their names in tokenizer_config.json."""
TEMPLATE_KEYS = {"default": "tokenizer.chat_template", "tool_use": "tokenizer.chat_template.tool_use"}
SAMPLING = {"repetition_penalty": "penalty_repeat", "temperature": "temp", "top_k": "top_k", "top_p": "top_p", "min_p": "min_p"}


class TokenizerFiles:
    """The parsed tokenizer files of a repository. `place` names the model in error messages."""

    def __init__(
        self,
        tokenizer: Mapping[str, Any],
        config: Mapping[str, Any],
        templates: Mapping[str, str],
        generation: Mapping[str, Any],
        place: str,
    ) -> None:
        """Store the contents of tokenizer.json, tokenizer_config.json, the chat templates and generation_config.json."""
        self._tokenizer = tokenizer
        self._config = config
        self._templates = {TEMPLATE_KEYS[name]: template for name, template in templates.items()}
        self._generation = generation
        self._place = place

    def metadata(self, rows: int) -> dict[str, bytes]:
        """Return the encoded GGUF tokenizer metadata, with the vocabulary padded to the embedding's `rows`.

        Raises UnsupportedModel if llama.cpp would tokenize differently, and InvalidWeights if the files are malformed.
        """
        try:
            values = {**self._vocabulary(rows), **self._special_tokens(), **self._templates, **self._sampling_defaults(rows)}
            return {key: encode(value) for key, value in values.items()}
        except (LookupError, TypeError, AttributeError, ValueError, ArithmeticError, struct.error) as error:
            raise InvalidWeights(f"the tokenizer of {self._place} cannot be read", how_to_repair(self._place)) from error

    def _vocabulary(self, rows: int) -> dict[str, Value]:
        model = self._tokenizer["model"]
        if model.get("type") != "BPE":
            raise self._unsupported(f"a tokenizer of the kind {str(model.get('type'))[:100]}")
        names = {number: token for token, number in model["vocab"].items()}
        added = self._added_tokens()
        names |= {number: token["content"] for number, token in added.items()}
        if max(names) >= rows:
            cause = f"{self._place} has a token {max(names)} and an embedding of {rows} rows"
            raise InvalidWeights(cause, how_to_repair(self._place))
        kinds = [_kind(added.get(number)) if number in names else UNUSED for number in range(rows)]
        merges = [merge if isinstance(merge, str) else " ".join(merge) for merge in model["merges"]]
        return {
            "tokenizer.ggml.model": "gpt2",
            "tokenizer.ggml.pre": self._pre_tokenizer(),
            "tokenizer.ggml.tokens": [names.get(number, f"[PAD{number}]") for number in range(rows)],
            "tokenizer.ggml.token_type": np.array(kinds, np.int32),
            "tokenizer.ggml.merges": merges,
        }

    def _added_tokens(self) -> dict[int, Mapping[str, Any]]:
        added = {int(number): token for number, token in self._config.get("added_tokens_decoder", {}).items()}
        added |= {token["id"]: token for token in self._tokenizer["added_tokens"]}
        for token in added.values():
            if token.get("lstrip") or token.get("rstrip") or token.get("single_word"):
                raise self._unsupported(f"a tokenizer whose token {token['content'][:100]!r} sets lstrip/rstrip/single_word")
        return added

    def _pre_tokenizer(self) -> str:
        """Return the name of the equivalent llama.cpp pre-tokenizer. Raises UnsupportedModel if none is known."""
        normalizer = "+".join(step["type"] for step in _steps(self._tokenizer.get("normalizer"), "normalizers"))
        steps = ", ".join(map(_described, _steps(self._tokenizer.get("pre_tokenizer"), "pretokenizers")))
        key = normalizer, bool(self._tokenizer["model"].get("ignore_merges")), steps
        if key not in PRE_TOKENIZERS:
            raise self._unsupported("a tokenizer with an unknown pre-tokenizer")
        return PRE_TOKENIZERS[key]

    def _special_tokens(self) -> dict[str, Value]:
        """Return the GGUF metadata for special token ids, and for whether BOS is prepended."""
        numbers = dict(self._tokenizer["model"]["vocab"])
        numbers |= {token["content"]: number for number, token in self._added_tokens().items()}
        found = {name: numbers.get(_content(self._config.get(name))) for name in SPECIAL_TOKEN_NAMES}
        named: dict[str, Value] = {
            f"tokenizer.ggml.{SPECIAL_TOKEN_NAMES[name]}_token_id": number
            for name, number in found.items()
            if number is not None
        }
        if others := [end for end in end_tokens(self._generation) if end != found["eos_token"]]:
            named["tokenizer.ggml.eot_token_id"] = others[0]
        named["tokenizer.ggml.add_bos_token"] = self._adds_bos(found["bos_token"])
        return named

    def _adds_bos(self, bos_id: int | None) -> bool:
        for step in _steps(self._tokenizer.get("post_processor"), "processors"):
            if step["type"] == "TemplateProcessing":
                *before, last = [next(iter(part.items())) for part in step["single"]]
                ids = [step["special_tokens"][name["id"]]["ids"] for kind, name in before]
                if last[0] != "Sequence" or ids not in ([], [[bos_id]]):
                    raise self._unsupported("a tokenizer that adds special tokens other than BOS")
                return bool(ids)
        return False

    def _sampling_defaults(self, rows: int) -> dict[str, Value]:
        """Return the sampling defaults and suppressed tokens of generation_config.json as GGUF metadata."""
        stated = stated_sampling(self._generation, "\n".join(self._templates.values()))
        values: dict[str, Value] = {f"general.sampling.{SAMPLING[name]}": float(value) for name, value in stated.items()}
        if suppressed := suppressed_tokens(self._generation, rows):
            values["tokenizer.ggml.suppress_tokens"] = np.array(suppressed, np.int32)
        return values

    def _unsupported(self, what: str) -> DsdError:
        return UnsupportedModel(f"{self._place} cannot be quantised here: {what} is not converted", "name a GGUF file of it")


def _kind(added: Mapping[str, Any] | None) -> int:
    if added is None:
        return NORMAL
    return CONTROL if added.get("special") or CONTROL_FORM.fullmatch(added["content"]) else USER_DEFINED


def _content(token: Any) -> Any:
    """Return the text of a special token, which tokenizer_config.json stores as a string or an object."""
    return token["content"] if isinstance(token, Mapping) else token


def _steps(step: Mapping[str, Any] | None, members: str) -> Iterator[Mapping[str, Any]]:
    """Yield the steps of a tokenizer component, flattening nested sequences."""
    if step is None:
        return
    if step["type"] != "Sequence":
        yield step
        return
    inner: Sequence[Mapping[str, Any]] = step[members]
    for each in inner:
        yield from _steps(each, members)


def _described(step: Mapping[str, Any]) -> str:
    """Describe a pre-tokenization step in the notation of PRE_TOKENIZERS. Unknown steps are converted with `str`."""
    if step["type"] == "Digits" and step["individual_digits"]:
        return "digits"
    if step["type"] == "ByteLevel" and not step["add_prefix_space"]:
        return BY_WORD if step["use_regex"] else BY_BYTE
    # The known patterns match every character, so removing the text between matches is the same as isolating them.
    if step["type"] == "Split" and (step["behavior"], step["invert"]) in (("Isolated", False), ("Removed", True)):
        return str(step["pattern"].get("Regex", step))
    return str(step)
