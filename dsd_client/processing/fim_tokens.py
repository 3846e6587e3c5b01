"""Finds a vocabulary's fill-in-the-middle (FIM) tokens."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any


@dataclass(frozen=True, slots=True)
class FimFormat:
    """The tokens that open the prefix, the suffix and the completion."""

    prefix: str
    suffix: str
    middle: str | None
    suffix_first: bool = False


FORMATS = (
    FimFormat("<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"),  # Qwen, CodeGemma, Granite 4
    FimFormat("<fim_prefix>", "<fim_suffix>", "<fim_middle>"),  # StarCoder, Granite 3
    FimFormat("<fim-prefix>", "<fim-suffix>", "<fim-middle>"),  # SantaCoder
    FimFormat("<｜fim▁begin｜>", "<｜fim▁hole｜>", "<｜fim▁end｜>"),  # DeepSeek
    FimFormat("▁<PRE>", "▁<SUF>", "▁<MID>"),  # Code Llama
    FimFormat("<|code_prefix|>", "<|code_suffix|>", "<|code_middle|>"),  # GLM
    FimFormat("[PREFIX]", "[SUFFIX]", None, suffix_first=True),  # Codestral
)
REPOSITORY_TOKENS = ("<|repo_name|>", "<repo_name>", "<reponame>")
FILE_TOKENS = ("<|file_sep|>", "<file_sep>", "<|file_separator|>")
END_TOKENS = ("<|endoftext|>", "<|fim_pad|>", "<fim_pad>", "<fim-pad>", "<|EOT|>", "▁<EOT>")
"""Tokens that end an infill. A chat model's generation settings often list only the token that ends a turn."""


@dataclass(frozen=True, slots=True)
class FimTokens:
    """A vocabulary's FIM format. `ids` has the id of each of its tokens that any table above names."""

    form: FimFormat
    ids: Mapping[str, int]

    @property
    def stop(self) -> tuple[str, ...]:
        """The text of these tokens, any of which ends a completion."""
        return tuple(text for name in self.ids for text in {name.replace("▁<", " <"), name.removeprefix("▁")})

    def first_of(self, names: Sequence[str]) -> list[int]:
        """Return the id of the first of `names` that the vocabulary has, or no id."""
        return [self.ids[name] for name in names if name in self.ids][:1]


@lru_cache(maxsize=8)
def detect_fim_tokens(tokenizer: Any) -> FimTokens | None:
    """Return the FIM tokens of a vocabulary, or None if it has none."""
    vocabulary = tokenizer.get_vocab()
    for form in FORMATS:
        names = [name for name in (form.prefix, form.suffix, form.middle) if name]
        if all(name in vocabulary for name in names):
            known = (*names, *REPOSITORY_TOKENS, *FILE_TOKENS, *END_TOKENS)
            return FimTokens(form, {name: vocabulary[name] for name in known if name in vocabulary})
    return None
