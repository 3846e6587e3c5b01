"""Builds fill-in-the-middle (FIM) prompts from a vocabulary's FIM tokens."""

from collections.abc import Sequence
from itertools import accumulate

from dsd_client.chat.history import added_prefix
from dsd_client.chat.truncation import stable_cut
from dsd_client.processing.control_tokens import ControlTokens
from dsd_client.processing.fim_tokens import FILE_TOKENS, REPOSITORY_TOKENS, FimTokens
from dsd_client.processing.prompt_length import refuse_oversized
from dsd_client.processing.target_model import TargetModel
from dsd_core.errors import PromptTooLong

MAX_DROPPED_SHARE = 0.25
"""The largest share of the files that would still fit which is dropped to keep the prefix cache."""


def fim_prompt(
    fim: FimTokens,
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
    control = ControlTokens.of(target.tokenizer, " ".join(fim.ids))

    def encode(text: str, *, continues: bool = True) -> list[int]:
        return control.encode(control.quote(text), target, add_special_tokens=False, continues=continues)

    refuse_oversized(prefix + suffix, context_length, encode)
    form, bos = fim.form, list(added_prefix(target.tokenizer))
    before = [fim.ids[form.prefix], *encode(prefix, continues=False)]
    after = [fim.ids[form.suffix], *encode(suffix)]
    gap = [*(after + before if form.suffix_first else before + after), *([fim.ids[form.middle]] if form.middle else [])]
    if not files:
        return bos + gap, 0
    repository, separator = fim.first_of(REPOSITORY_TOKENS), fim.first_of(FILE_TOKENS)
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
