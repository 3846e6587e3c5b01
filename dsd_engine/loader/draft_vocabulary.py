"""Decides whether a draft model's vocabulary suits a target: as it is, through a translation, or not at all."""

from collections.abc import Mapping

from dsd_core.errors import VocabularyMismatch
from dsd_core.speculation.drafting.translation.translator import Translator
from dsd_core.speculation.drafting.translation.vocabulary import ByteVocabulary, bytes_of

MIN_SHARED_VOCABULARY = 0.99
"""The share of tokens that must have the same id in target and drafter. Models of one family differ in their control tokens,
which costs a few drafts and cannot change the output."""
COMMON_TOKENS = 10_000
"""Tokenizers number their tokens by frequency, so this many of the first ones make up most of any text."""
MIN_SHARED_COMMON_TOKENS = 0.4
"""The share of the target's common tokens that a drafter with another tokenizer must have too. Chat models share 0.5 to 0.98
of them; BERT's vocabulary and the toy model's have at most 0.3."""


def have_same_tokens(draft_ids: Mapping[str, int], target_ids: Mapping[str, int]) -> bool:
    same = sum(target_ids.get(name) == token for name, token in draft_ids.items())
    return same >= MIN_SHARED_VOCABULARY * max(len(draft_ids), len(target_ids))


def can_draft(draft_vocabulary: Mapping[str, int], target_vocabulary: Mapping[str, int]) -> bool:
    """Return whether a model has the target's token ids, or shares enough tokens with it to be translated."""
    if have_same_tokens(draft_vocabulary, target_vocabulary):
        return True
    return _shares_common_tokens(ByteVocabulary.of(draft_vocabulary), target_vocabulary)


def translator_for(
    draft_vocabulary: Mapping[str, int], target_vocabulary: Mapping[str, int], *, sizes: tuple[int, int], name: str
) -> Translator | None:
    """Return the translator that the drafter `name` needs, or None if it has the target's ids. Raises VocabularyMismatch.

    `sizes` are the numbers of the drafter's and the target's logits. No id beyond them is ever used.
    """
    if have_same_tokens(draft_vocabulary, target_vocabulary):
        return None
    draft = ByteVocabulary.of(draft_vocabulary, sizes[0])
    if not _shares_common_tokens(draft, target_vocabulary):
        cause = f"the drafter {name} uses different token ids than the target, and shares too few tokens with it"
        raise VocabularyMismatch(cause, "choose a drafter of the same family", "--drafter ngram")
    return Translator(draft, ByteVocabulary.of(target_vocabulary, sizes[1]))


def _shares_common_tokens(draft: ByteVocabulary, target_vocabulary: Mapping[str, int]) -> bool:
    names = [name for name, token in target_vocabulary.items() if token < COMMON_TOKENS]
    shared = sum(draft.find(text) is not None for text in bytes_of(names, target_vocabulary))
    return shared > MIN_SHARED_COMMON_TOKENS * len(names)
