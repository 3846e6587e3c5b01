"""Decides whether a draft model's vocabulary suits a target: as it is, through a translation, or not at all."""

from collections.abc import Mapping

from dsd_core.decoding.drafting.vocabulary import bytes_of

MIN_SHARED_VOCABULARY = 0.99
"""The share of tokens that must have the same id in target and drafter. Models of one family differ in their control tokens,
which costs a few drafts and cannot change the output."""
COMMON_TOKENS = 10_000
"""Tokenizers number their tokens by frequency, so this many of the first ones make up most of any text."""
MIN_SHARED_COMMON_TOKENS = 0.4
"""The share of the target's common tokens that a drafter with another tokenizer must have too. Chat models share 0.5 to 0.98
of them; BERT's vocabulary and the toy model's have at most 0.3."""


def have_same_tokens(draft_ids: Mapping[str, int], target_ids: Mapping[str, int]) -> bool:
    return len(draft_ids.items() & target_ids.items()) >= MIN_SHARED_VOCABULARY * max(len(draft_ids), len(target_ids))


def can_draft(draft_vocabulary: Mapping[str, int], target_vocabulary: Mapping[str, int]) -> bool:
    """Return whether a model has the target's token ids, or shares enough tokens with it to be translated."""
    if have_same_tokens(draft_vocabulary, target_vocabulary):
        return True
    names = (name for name, token in target_vocabulary.items() if token < COMMON_TOKENS)
    common = set(bytes_of(names, target_vocabulary))
    shared = common.intersection(bytes_of(draft_vocabulary, draft_vocabulary))
    return len(shared) > MIN_SHARED_COMMON_TOKENS * len(common)
