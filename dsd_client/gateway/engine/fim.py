"""Builds fill-in-the-middle (FIM) prompts from a vocabulary's FIM tokens."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate
from typing import Any

from dsd_client.chat.history import added_prefix
from dsd_client.chat.truncation import stable_cut
from dsd_client.processing.control_tokens import ControlTokens
from dsd_client.processing.prompt_length import refuse_oversized
from dsd_client.processing.target_model import TargetModel
from dsd_core.errors import PromptTooLong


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
MAX_DROPPED_SHARE = 0.25
"""The largest share of the files that would still fit which is dropped to keep the prefix cache."""


@dataclass(frozen=True, slots=True)
class FimTokens:
    """A vocabulary's FIM format. `ids` has the id of each of its tokens that any table above names."""

    form: FimFormat
    ids: Mapping[str, int]

    @property
    def stop(self) -> tuple[str, ...]:
        """The text of these tokens, any of which ends a completion."""
        return tuple(text for name in self.ids for text in {name.replace("▁<", " <"), name.removeprefix("▁")})

    def prompt(
        self,
        target: TargetModel,
        prefix: str,
        suffix: str,
        files: Sequence[tuple[str, str]],
        max_tokens: int,
        context_length: int | None = None,
    ) -> tuple[list[int], int]:
        """Return the prompt's token ids, with the last `files` (name, text) within `max_tokens`, and how many were dropped.

        A control token that the text spells out stays text. Raises UsageError for invalid Unicode, and PromptTooLong if
        `prefix` and `suffix` have far more than `context_length` tokens.
        """
        control = ControlTokens.of(target.tokenizer, " ".join(self.ids))

        def encode(text: str, *, continues: bool = True) -> list[int]:
            return control.encode(control.quote(text), target, add_special_tokens=False, continues=continues)

        refuse_oversized(prefix + suffix, context_length, encode)
        form, bos = self.form, list(added_prefix(target.tokenizer))
        before = [self.ids[form.prefix], *encode(prefix, continues=False)]
        after = [self.ids[form.suffix], *encode(suffix)]
        gap = [*(after + before if form.suffix_first else before + after), *([self.ids[form.middle]] if form.middle else [])]
        if not files:
            return bos + gap, 0
        repository, separator = self._first_of(REPOSITORY_TOKENS), self._first_of(FILE_TOKENS)
        header = repository + encode("project\n") if repository and separator else []
        current = separator + encode("file\n") if separator else []
        chunks: list[list[int]] = []
        free_tokens = max_tokens - len(bos) - len(header) - len(current) - len(gap)
        for name, text in reversed(files):
            try:
                refuse_oversized(name + text, max_tokens, encode)
            except PromptTooLong:
                break
            chunk = separator + encode(f"{name}\n{text}") if separator else encode(f"{text}\n\n")
            if (free_tokens := free_tokens - len(chunk)) < 0:
                break
            chunks.append(chunk)
        # Dropping only the files that do not fit would change the prompt's beginning whenever the cursor's text grows.
        offsets = list(accumulate((len(name) + len(text) for name, text in files), initial=0))
        first = stable_cut(offsets, offsets[-1], len(files) - len(chunks), step=1, max_share=MAX_DROPPED_SHARE)
        context = [token for chunk in reversed(chunks[: len(files) - first]) for token in chunk]
        return (bos + header + context + current + gap if context else bos + gap), first

    def _first_of(self, names: Sequence[str]) -> list[int]:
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
