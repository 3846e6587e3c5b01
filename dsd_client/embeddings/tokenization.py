"""Tokenizes the texts of an embedding or reranking request, and truncates or refuses those that are too long."""

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

from dsd_client.embeddings.batching import Batcher
from dsd_client.processing.surrogates import replace_surrogates
from dsd_core.errors import PromptTooLong
from dsd_engine.llama_cpp.embeddings.client import Input

log = logging.getLogger(__name__)

TEXTS_PER_TURN = 128
"""The texts that are tokenized at a time, between the passes of other requests."""
MAX_CHARACTERS_PER_TOKEN = 32
"""A text with more characters than this for each token of the context is too long, and the rest of it is not tokenized."""


@dataclass(slots=True)
class Tokenized:
    inputs: list[Input] = field(default_factory=list)
    tokens: int = 0
    truncated: list[int] = field(default_factory=list)
    """The indices of the inputs that have lost their end."""


async def tokenize(
    model: Batcher, texts: Sequence[str], query: str | None, truncate: bool | None, max_text_tokens: int | None = None
) -> Tokenized:
    """Return the input for each text, paired with `query` for a reranker. A text keeps at most `max_text_tokens`.

    With `truncate`, an input is cut at the model's `max_seq_length`, as sentence-transformers does. Otherwise it is read
    whole, and one beyond the context length raises PromptTooLong.
    """
    shape, result = await model.shape(), Tokenized()
    context = shape.context_length
    limit = shape.max_seq_length if truncate else context
    max_characters = MAX_CHARACTERS_PER_TOKEN * context

    def add(start: int) -> None:
        some = texts[start : start + TEXTS_PER_TURN]
        beginnings = [replace_surrogates(text[:max_characters]) for text in some]
        asked = query and replace_surrogates(query[:max_characters])
        inputs = model.encoder.tokenize(beginnings, asked, limit, max_text_tokens)
        for index, (text, each) in enumerate(zip(some, inputs, strict=True), start):
            characters = max(len(text), len(query or ""))
            if not truncate and (each.full_length > context or characters > max_characters):
                what = f"input.{index}" if query is None else f"documents.{index} with the query"
                length = f"{characters:,} characters" if characters > max_characters else f"{each.full_length}"
                message = f"this model's maximum context length is {context} tokens, but {what} has {length}"
                remedies = "split it", "set truncate to drop its end"
                raise PromptTooLong(message, *remedies, prompt_tokens=each.full_length, limit=context)
            if each.full_length > len(each.tokens) or characters > max_characters:
                result.truncated.append(index)
            result.inputs.append(each)
            result.tokens += len(each.tokens)

    for start in range(0, len(texts), TEXTS_PER_TURN):
        await model.run(partial(add, start))
    if result.truncated:
        kept, name = min(limit, max_text_tokens or limit), model.encoder.source.name
        log.warning("truncated %d of %d inputs to %d tokens for %s", len(result.truncated), len(texts), kept, name)
    return result
