"""Opens a session of a draft model, which drafts the target's token ids directly or through a translation."""

from collections.abc import Callable
from typing import NamedTuple

from dsd_core.speculation.drafting.contexts import Contexts, Guesser
from dsd_core.speculation.drafting.translation.guesser import TranslatingGuesser, Translation
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_engine.model.drafter import ModelDrafter

RAW_LOGITS = ChoiceRule(SamplingParams())
"""The rule of a translated model. Penalties and noise belong to the target's ids, so they follow the translation."""
ANY_CAPACITY = 1 << 31
"""A session's capacity counts the target's tokens. Only memory and context length limit those of a translated model."""


class DrafterSession(NamedTuple):
    """The `guesser` drafts the target's tokens with the `model`, whose own contexts `translate` returns."""

    model: ModelDrafter
    guesser: Guesser
    translate: Callable[[Contexts], Contexts]

    @classmethod
    def open(
        cls,
        new_model: Callable[..., ModelDrafter],
        rule: ChoiceRule,
        capacity: int,
        *,
        vocab_size: int | None,
        translation: Translation | None,
        caller: str | None,
    ) -> "DrafterSession":
        """`new_model` is `ModelDrafter` with its span and what its sessions share. `vocab_size` is the target's."""
        if translation is None:
            model = new_model(rule, capacity, vocab_size=vocab_size, caller=caller)
            return cls(model, model, lambda contexts: contexts)
        model = new_model(RAW_LOGITS, ANY_CAPACITY, vocab_size=len(translation.translator.draft), caller=caller)
        guesser = TranslatingGuesser(model, translation, rule, caller)
        return cls(model, guesser, guesser.translate)
