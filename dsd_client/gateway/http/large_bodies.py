"""Validates the history of a large request in a thread. FastAPI would block the event loop for up to a second."""

import asyncio
from contextlib import suppress
from itertools import islice
from typing import Any, get_type_hints

from fastapi import Request
from fastapi.exceptions import RequestValidationError
from pydantic import ValidationError

from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.http.edge import MEDIA
from dsd_core.errors import PromptTooLong

MAX_INLINE_BYTES = 128 << 10
"""The largest body that is validated on the event loop, which takes 20 ms if it is all tiny messages."""
MAX_ERRORS = 100
"""The most validation errors among which the one to report is chosen. Every item of a history may have several."""
HISTORY_FIELDS = ("messages", "input")
GENERATING_PATHS = ("/v1/chat/completions", "/v1/responses", "/v1/messages")
"""The routes that refuse a history beyond the context length. Those that count tokens take any."""
MIN_COUNTED_MESSAGES = 10_000
"""Fewer messages are validated in about 0.1 s, and the error then has a better count, by which agents compact."""


class LargeBodies:
    """A route dependency that validates large bodies one at a time, which leaves the other threads to small requests."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._turn = asyncio.Lock()

    async def __call__(self, request: Request) -> None:
        if request.method == "POST" and MEDIA in request.scope:
            await _restore_media(request)
        if request.method != "POST" or len(await request.body()) <= MAX_INLINE_BYTES:
            return
        if request.headers.get("content-type", "").partition(";")[0] != "application/json":  # FastAPI has not parsed it.
            return
        body, model = await request.json(), get_type_hints(request.scope["endpoint"]).get("body")
        if model is None or not isinstance(body, dict):
            return
        histories = [name for name in HISTORY_FIELDS if name in model.model_fields and isinstance(body.get(name), list)]
        if not histories:
            return
        if request.scope["path"] in GENERATING_PATHS and body.get("truncation") != "auto":
            await self._refuse_too_many_messages(body[histories[0]], body.get("model"))
        try:
            async with self._turn:
                validated = await asyncio.to_thread(model.model_validate, body)
        except ValidationError as error:
            errors = await asyncio.to_thread(error.errors, include_url=False, include_input=False)
            raise RequestValidationError([{**each, "loc": ("body", *each["loc"])} for each in errors[:MAX_ERRORS]]) from None
        # FastAPI validates this same dictionary next, and takes the items that are already models as they are.
        body.update({name: getattr(validated, name) for name in histories})

    async def _refuse_too_many_messages(self, history: list[Any], name: Any) -> None:
        """Raise PromptTooLong if more messages have text than the context has tokens. Validating them would take a second."""
        if len(history) < MIN_COUNTED_MESSAGES or not isinstance(name, str | None):
            return
        async with self._gateway.reading(name) as model:
            context = await model.client.context_length()
        with_text = sum(1 for _ in islice(filter(_has_text, history), context + 1))
        if with_text > context:
            raise PromptTooLong.of(with_text, context, is_lower_bound=True)


async def _restore_media(request: Request) -> None:
    """Put the media that the middleware has taken out into the parsed body, which FastAPI validates next."""
    with suppress(ValueError, RecursionError):  # It has another content type, which FastAPI refuses.
        if isinstance(body := await request.json(), dict):
            await asyncio.to_thread(request.scope[MEDIA].restore, body)


def _has_text(message: Any) -> bool:
    """Return whether an unvalidated item of any API's history is a turn that takes at least one token."""
    if not isinstance(message, dict) or message.get("role") not in ("user", "assistant"):
        return False
    content = message.get("content")
    if isinstance(content, list) and content and isinstance(content[0], dict):
        content = content[0].get("text")
    return isinstance(content, str) and bool(content) and not content.isspace()
