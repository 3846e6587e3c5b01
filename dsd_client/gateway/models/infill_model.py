"""Chooses the model of a fill-in-the-middle request that names none, as editors' plugins for llama.cpp send it."""

import asyncio
from contextlib import suppress
from dataclasses import replace

from dsd_client.gateway.models.model_pool import MAX_LOADED_MODELS
from dsd_client.gateway.models.model_router import ModelRouter, absence_of
from dsd_client.gateway.models.served_model import ServedModel
from dsd_client.gateway.protocol.inference import InferenceRequest, Infill, RawPrompts
from dsd_client.processing.fim_tokens import FORMATS, detect_fim_tokens
from dsd_core.errors import DsdError


async def with_infill_model(router: ModelRouter, request: InferenceRequest) -> InferenceRequest:
    """Name the first model with FIM tokens: a second model, the default, or another that is served. Never a stored one.

    Raises NotReady while a second model that may have such tokens is down. Each keystroke would otherwise evict a part of the
    default model's cache.
    """
    if (request.model or "").strip() or not _has_gap(request.prompt):
        return request
    ready = {name: model for name, model in router.others.items() if router.listing.is_ready(model)}
    seconds = [name for name in ready if router.is_second(name)]
    for name in seconds:
        if await _infills(await router.load(ready[name], name)):
            return replace(request, model=name)
    for absent in (model for model in router.listing.kept if model.problem):
        tokenizer = router.second_tokenizers.get(absent.name)
        if tokenizer is None or await asyncio.to_thread(detect_fim_tokens, tokenizer) is not None:
            raise absence_of(absent)
    default = router.pool.default
    is_public = not router.listing.is_private  # There, a stranger's model would get the user's code.
    if default is None or is_public or await _infills(default):
        return request
    for name in [name for name in ready if name not in seconds][: MAX_LOADED_MODELS - 1]:
        with suppress(DsdError):
            if await _infills(await router.load(ready[name], name)):
                return replace(request, model=name)
    return request


def _has_gap(prompt: object) -> bool:
    """Return whether a prompt is an infill. Continue writes the FIM tokens into a raw prompt itself."""
    if isinstance(prompt, RawPrompts):
        texts = [text for text in prompt.prompts if isinstance(text, str)]
        return any(form.prefix in text and form.suffix in text for text in texts for form in FORMATS)
    return isinstance(prompt, Infill)


async def _infills(model: ServedModel) -> bool:
    return await asyncio.to_thread(detect_fim_tokens, model.client.target.tokenizer) is not None
