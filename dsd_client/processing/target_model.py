"""The client's view of the target model: its tokenizer and generation settings, without weights."""

import logging
from array import array
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from dsd_client.processing.prompt_length import refuse_oversized
from dsd_core.errors import UsageError
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.sampling.sampling import MAX_LOGIT_BIAS, SamplingParams
from dsd_core.wire.codec import MAX_BIASES
from dsd_engine.chat.generation_settings import UNSUPPORTED_SETTINGS, end_tokens, sampling_defaults, suppressed_tokens
from dsd_engine.chat.template import template_source
from dsd_engine.loader.find import find_model
from dsd_engine.model.interface import Model, Tokenizer
from dsd_engine.model.shape import ModelShape

log = logging.getLogger(__name__)

TURN_ENDS = ("<|im_end|>", "<|eot_id|>", "<|eom_id|>", "<end_of_turn>", "<|end_of_turn|>")
"""Tokens that end a turn of the templates that use them. A base model's fine-tune often names them in no other file."""
PHI_END, PHI_ASSISTANT = "<|end|>", "<|assistant|>"
"""The first ends a turn only in a template that has the second. In gpt-oss's it ends the reasoning, and the answer follows."""


@dataclass(frozen=True, slots=True)
class TargetModel:
    """The target model's shape, tokenizer, end-of-sequence tokens and default sampling."""

    name: str
    shape: ModelShape
    tokenizer: Any  # A Tokenizer. Typed as Any because SDK users call other Hugging Face methods on it.
    end_tokens: frozenset[TokenId]
    sampling: SamplingParams
    arithmetic: str = ""
    """The numeric precision of the model's stages, if their dtype does not determine it."""
    suppressed: tuple[int, ...] = ()
    """The ids of the tokens that the model's files forbid it to generate."""
    architecture: str = ""

    @classmethod
    def load(cls, model: str) -> "TargetModel":
        """Load a model's tokenizer and settings by name or path. Failures raise a DsdError such as ModelNotFound."""
        return cls.of(find_model(model))

    @classmethod
    def of(cls, source: Model) -> "TargetModel":
        tokenizer = source.tokenizer()
        settings = source.generation_settings()
        _warn_unsupported_settings(settings, source.name)
        defaults = sampling_defaults(settings, source.architecture, template_source(tokenizer))
        log.log(logging.INFO if defaults.params != SamplingParams() else logging.DEBUG, "default sampling: %s", defaults)
        return cls(
            name=source.name,
            shape=source.shape,
            tokenizer=tokenizer,
            end_tokens=_end_tokens(settings, tokenizer),
            sampling=defaults.params,
            arithmetic=source.arithmetic,
            suppressed=_suppressed(settings, source),
            architecture=source.architecture,
        )

    def sampling_for(self, asked: SamplingParams | None) -> SamplingParams:
        """Return a request's sampling parameters, or else the defaults, with the suppressed tokens ruled out by logit biases.

        Raises UsageError if a stage would not accept that many biases.
        """
        return _banning(asked or self.sampling, self.suppressed)

    def without_end_tokens(self, params: SamplingParams) -> SamplingParams:
        """Return parameters under which only a limit, a stop string or a grammar ends the text. Raises UsageError as above."""
        return _banning(params, sorted({*self.end_tokens, *self.suppressed}))

    def tokens(self, prompt: str | Sequence[int], *, context: int | None = None) -> list[int]:
        """Return a raw prompt's token ids, adding special tokens to text. Raise UsageError if they are empty or invalid.

        A text of far more than `context` tokens raises PromptTooLong before all of it has been tokenized.
        """
        if isinstance(prompt, str):
            refuse_oversized(prompt, context, self.encode)
        ids = self._encode_raw(prompt) if isinstance(prompt, str) else list(prompt)
        if not ids:
            raise UsageError("the prompt is empty", "write something")
        if not _are_below(ids, self.shape.vocab_size):
            raise UsageError(f"the prompt has token ids outside the vocabulary of {self.shape.vocab_size}")
        return ids

    def _encode_raw(self, text: str) -> list[int]:
        """Tokenize a raw prompt without adding a second BOS token if the text already starts with one."""
        ids = self.encode(text)
        if ids[:1] == ids[1:2]:
            written = self.encode(text, add_special_tokens=False)
            return ids[1:] if ids[1 : len(written) + 1] == written else ids
        return ids

    def encode(self, text: str, *, add_special_tokens: bool = True) -> list[int]:
        """Tokenize `text`. Raise UsageError if it is not valid Unicode."""
        require_text(text)
        return list(self.tokenizer.encode(text, add_special_tokens=add_special_tokens))

    def encode_each(self, texts: Sequence[str]) -> list[list[int]]:
        """Tokenize texts without added special tokens, and in one call if the tokenizer runs in another process."""
        if not hasattr(self.tokenizer, "encode_each"):
            return [self.encode(text, add_special_tokens=False) for text in texts]
        require_text("".join(texts))
        return list(self.tokenizer.encode_each(texts))

    def close(self) -> None:
        """End the tokenizer's worker processes, if it has any. Tokenizing again starts a new one."""
        if hasattr(self.tokenizer, "close"):
            self.tokenizer.close()


def _banning(params: SamplingParams, tokens: Sequence[int]) -> SamplingParams:
    if not tokens:
        return params
    banned = dict.fromkeys(tokens, -MAX_LOGIT_BIAS)
    own = [(token, bias) for token, bias in params.logit_bias if token not in banned]
    if len(own) > (free := MAX_BIASES - len(banned)):
        raise UsageError(f"logit-bias names {len(own)} tokens, and the model's suppressed tokens leave {free}", "name fewer")
    return replace(params, logit_bias=(*own, *banned.items()))


def require_text(text: str) -> None:
    """Raise UsageError if `text` cannot be encoded as UTF-8."""
    try:
        if not text.isascii():
            text.encode()  # Python represents undecodable input bytes as lone surrogates.
    except UnicodeEncodeError:
        raise UsageError("the text is not UTF-8", "save it as UTF-8, or set the terminal to it") from None


def _are_below(ids: list[int], vocab_size: int) -> bool:
    """Test whether all ids are integers from 0 to below `vocab_size`. A loop would take 10 ms for 100,000 of them."""
    try:
        return isinstance(ids[0], int) and int(np.max(array("I", ids))) < vocab_size
    except (TypeError, OverflowError):
        return False


def _warn_unsupported_settings(settings: Mapping[str, Any], model: str) -> None:
    ignored = [name for name, neutral in UNSUPPORTED_SETTINGS.items() if settings.get(name) not in (None, neutral)]
    if ignored:
        log.warning("%s asks for %s, which DSD does not support; the output may differ", model, ", ".join(ignored))


def _end_tokens(settings: Mapping[str, Any], tokenizer: Tokenizer) -> frozenset[TokenId]:
    """Return the end-of-sequence tokens of the generation settings, the tokenizer and the chat template together."""
    added = getattr(tokenizer, "added_tokens_encoder", {})  # Only transformers has it. llama.cpp knows these tokens itself.
    template = template_source(tokenizer)
    turn_ends = (*TURN_ENDS, PHI_END) if PHI_ASSISTANT in template else TURN_ENDS
    of_template = [added[text] for text in turn_ends if text in added and text in template]
    tokens = (*end_tokens(settings), tokenizer.eos_token_id, *of_template)
    return frozenset(TokenId(token) for token in tokens if token is not None)


def _suppressed(settings: Mapping[str, Any], source: Model) -> tuple[int, ...]:
    tokens = suppressed_tokens(settings, source.shape.vocab_size)
    if len(tokens) > MAX_BIASES:
        log.warning("%s suppresses %d tokens, and DSD only the first %d of them", source.name, len(tokens), MAX_BIASES)
    return tokens[:MAX_BIASES]
