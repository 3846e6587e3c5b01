"""Explains why a request has prefilled much of what its caller sent before. It looks only at that caller's own prompts."""

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum

import numpy as np

from dsd_core.prefix_cache.history import NO_SETTINGS, SentPrompt
from dsd_core.speculation.prefix import common_prefix
from dsd_core.speculation.prefix_hashes import BLOCK, GENERATION_PROMPT_TOKENS
from dsd_core.speculation.prefix_tree import Tokens

MIN_MISSED_TOKENS = 2 * BLOCK
"""The smallest miss. Fewer tokens are prefilled again without any fault, since lookups and checkpoints work in blocks."""
SAMPLES, SAMPLE_TOKENS = 8, 24
"""The number and length of the passages of an earlier prompt that are looked for in a changed one."""


class MissReason(StrEnum):
    PROMPT_CHANGED = "prompt_changed"
    SETTINGS_CHANGED = "settings_changed"
    EVICTED = "evicted"
    PIPELINE_MOVED = "pipeline_moved"


@dataclass(frozen=True, slots=True)
class Miss:
    reason: MissReason
    tokens: int
    """The approximate number of tokens that were prefilled although they had been sent before."""
    changed_at: int | None = None
    """The index of the first token that differs from the earlier prompt, if that is the reason."""
    settings: tuple[str, ...] = ()
    """The names of the settings that have changed it, if any have."""

    def __str__(self) -> str:
        match self.reason:
            case MissReason.PROMPT_CHANGED:
                return f"the prompt changed at token {self.changed_at}"
            case MissReason.SETTINGS_CHANGED:
                return f"{' and '.join(self.settings)} changed"
            case MissReason.EVICTED:
                return "the prefix was evicted"
            case MissReason.PIPELINE_MOVED:
                return "the pipeline moved"


@dataclass(frozen=True, slots=True)
class Checkpointing:
    """Where a hybrid or a sliding-window model can resume. A change may also cost it the tokens since a checkpoint."""

    rewind_tokens: int = 0
    """The tokens at the end of a cached prefix that may change without needing a checkpoint."""
    system_tokens: int = 0
    """The length of the system prompt, whose checkpoint stays as long as its prefix does, or 0."""

    def blames_change(self, earlier_tokens: int, common: int, cached_tokens: int) -> bool:
        """Return whether a change after `common` of an earlier prompt's tokens explains that only `cached_tokens` were used."""
        needs_checkpoint = earlier_tokens - common > max(self.rewind_tokens, GENERATION_PROMPT_TOKENS)
        has_lost_system_prompt = cached_tokens + BLOCK < self.system_tokens <= common
        return needs_checkpoint and not has_lost_system_prompt


def explain_miss(
    prompt: Tokens,
    cached_tokens: int,
    pipeline: Hashable,
    earlier: Sequence[SentPrompt],
    checkpointing: Checkpointing | None = None,
    settings: Mapping[str, int] = NO_SETTINGS,
) -> Miss | None:
    """Return the largest cause for which `pipeline` had only `cached_tokens` of a prompt, or None if it missed little."""
    misses = []
    for sent in earlier:
        common = common_prefix(sent.tokens, prompt)
        lost = common - cached_tokens
        changed = tuple(sorted({name for name, _ in settings.items() ^ sent.settings.items()}))
        change = MissReason.SETTINGS_CHANGED if changed else MissReason.PROMPT_CHANGED
        if sent.pipeline != pipeline:
            misses.append(Miss(MissReason.PIPELINE_MOVED, lost))
        elif checkpointing and checkpointing.blames_change(len(sent.tokens), common, cached_tokens):
            misses.append(Miss(change, lost, common, changed))
        else:
            misses.append(Miss(MissReason.EVICTED, lost))
        if lost >= 0:  # Otherwise another prompt has provided more than this one could.
            misses.append(Miss(change, _tokens_found(sent.tokens[common:], prompt[common:]), common, changed))
    # If two pipelines have had the prefix, it is missing because this one has lost it.
    largest = max(misses, key=lambda miss: (miss.tokens, miss.reason is not MissReason.PIPELINE_MOVED), default=None)
    return largest if largest and largest.tokens >= MIN_MISSED_TOKENS else None


def _tokens_found(earlier: Tokens, text: Tokens) -> int:
    """Estimate how many tokens of `earlier` occur anywhere in `text`, from evenly spaced passages."""
    most = min(len(earlier), len(text))
    if most < MIN_MISSED_TOKENS:
        return 0
    searched, step = text.astype(np.uint32).tobytes(), (len(earlier) - SAMPLE_TOKENS) // SAMPLES
    starts = range(step // 2, SAMPLES * step, step)
    found = sum(earlier[start : start + SAMPLE_TOKENS].astype(np.uint32).tobytes() in searched for start in starts)
    is_chance = found < 2  # Any two chats share the template's text between two messages.
    return 0 if is_chance else min(most, len(earlier) * found // SAMPLES)
