"""Checks the bounds of each request's body, and validates a large one in a thread. FastAPI would block the event loop."""

import asyncio
from contextlib import suppress
from itertools import islice
from typing import Any, get_type_hints

from fastapi import Request
from fastapi.exceptions import RequestValidationError
from pydantic import BaseModel, ValidationError

from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.http.edge import MEDIA
from dsd_client.gateway.http.embedding_memory import EMBEDDING_PATHS
from dsd_client.gateway.protocol.bounds import MAX_INLINE_BYTES, require_bounded
from dsd_core.errors import PromptTooLong

MAX_ERRORS = 100
"""The most validation errors among which the one to report is chosen. Every member of an object may have several."""
LONG_FIELDS = {
    **dict.fromkeys(EMBEDDING_PATHS, ("input", "documents")),
    **dict.fromkeys(("/v1/completions", "/completion"), ("prompt",)),
    "/detokenize": ("tokens",),
    "/api/generate": ("context",),
}
"""The fields of each route that hold token ids or a batch of texts."""
HISTORY_FIELDS = {"/v1/chat/completions": "messages", "/v1/responses": "input", "/v1/messages": "messages"}
"""The routes that refuse a history beyond the context length, and its field. Those that count tokens take any."""
MIN_COUNTED_MESSAGES = 10_000
"""Fewer messages are validated in about 0.1 s, and the error then has a better count, by which agents compact."""


class LargeBodies:
    """A route dependency that validates large bodies one at a time, which leaves the other threads to small requests."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._turn = asyncio.Lock()

    async def __call__(self, request: Request) -> None:
        model = get_type_hints(request.scope["endpoint"]).get("body")
        if model is None or (body := await _json_object(request)) is None:
            return
        path = request.scope["path"]
        is_large = len(await request.body()) > MAX_INLINE_BYTES
        if is_large:
            await asyncio.to_thread(require_bounded, body, LONG_FIELDS.get(path, ()))
        else:
            require_bounded(body, LONG_FIELDS.get(path, ()))
        if MEDIA in request.scope:  # The middleware has taken the media out of the text.
            await asyncio.to_thread(request.scope[MEDIA].restore, body)
        if not is_large:
            return
        if isinstance(history := body.get(HISTORY_FIELDS.get(path)), list) and body.get("truncation") != "auto":
            await self._refuse_too_many_messages(history, body.get("model"))
        async with self._turn:
            await asyncio.to_thread(_validate_in_place, model, body)

    async def _refuse_too_many_messages(self, history: list[Any], name: Any) -> None:
        """Raise PromptTooLong if more messages have text than the context has tokens. Validating them would take a second."""
        if len(history) < MIN_COUNTED_MESSAGES or not isinstance(name, str | None):
            return
        async with self._gateway.reading(name) as model:
            context = await model.client.context_length()
        with_text = sum(1 for _ in islice(filter(_has_text, history), context + 1))
        if with_text > context:
            raise PromptTooLong.of(with_text, context, is_lower_bound=True)


async def _json_object(request: Request) -> dict[Any, Any] | None:
    """Return the dictionary that FastAPI has parsed and validates next, or None for a body that it refuses."""
    with suppress(ValueError, RecursionError):
        if isinstance(body := await request.json(), dict):
            return body
    return None


def _validate_in_place(model: type[BaseModel], body: dict[str, Any]) -> None:
    """Validate a body, and replace the objects in its lists by their models, which FastAPI then takes as they are."""
    try:
        validated = model.model_validate(body)
    except ValidationError as error:
        errors = error.errors(include_url=False, include_input=False)[:MAX_ERRORS]
        raise RequestValidationError([{**each, "loc": ("body", *each["loc"])} for each in errors]) from None
    fields = dict(validated)
    for name in body:
        items = fields.get(name.lower())  # Ollama's routes ignore the case.
        if isinstance(items, list) and items and isinstance(items[0], BaseModel):
            body[name] = items


def _has_text(message: Any) -> bool:
    """Return whether an unvalidated item of any API's history is a turn that takes at least one token."""
    if not isinstance(message, dict) or message.get("role") not in ("user", "assistant"):
        return False
    content = message.get("content")
    if isinstance(content, list) and content and isinstance(content[0], dict):
        content = content[0].get("text")
    return isinstance(content, str) and bool(content) and not content.isspace()
