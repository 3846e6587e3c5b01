"""The bodies of the page's requests for chats, and the reading of those that hold attachments."""

import asyncio
import base64
import json
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, nullcontext
from typing import Annotated, Any, Literal, Self, TypeVar

from fastapi import Request
from fastapi.exceptions import RequestValidationError
from pydantic import BeforeValidator, Field, StrictBool, ValidationError, model_validator

from dsd_client.chat.messages import Body, InvalidRequest, Text
from dsd_client.chat_store.records import Attachment, new_id
from dsd_client.gateway.chats.person_chats import UserMessage
from dsd_client.gateway.http.edge import MAX_BODY_BYTES, MAX_UPLOAD_BYTES, RETRY_SECONDS
from dsd_client.gateway.openai.fields import Effort, ReasoningBudget, TokenLimit
from dsd_client.gateway.protocol.bounds import LONG, MAX_INLINE_BYTES, USUAL, ValueCounter, require_bounded
from dsd_client.processing.surrogates import replace_surrogates
from dsd_core.errors import OutOfCapacity

MAX_HELD_BYTES = 2 * MAX_UPLOAD_BYTES
"""The most bytes of all uploads that are being read or stored."""
MAX_TITLE_CHARACTERS = 200
MAX_QUERY_CHARACTERS = 1000
MAX_ATTACHMENTS = 1024

Parsed = TypeVar("Parsed", bound=Body)


def _decode(value: Any) -> Any:
    return base64.b64decode(value, validate=True) if isinstance(value, str) else value


WHOLE_CHARACTERS = BeforeValidator(replace_surrogates)
"""A validator that replaces lone surrogates. It must precede a length check, which would refuse half an emoji."""
LongText = Annotated[Text, Field(max_length=MAX_BODY_BYTES), WHOLE_CHARACTERS]
Content = Annotated[bytes, BeforeValidator(_decode)]
"""A file's bytes, which JSON has in base64."""
MessageId = Annotated[Text, Field(pattern=r"^[0-9a-f]{16}$")]
"""The page names each message, so that it can send one again whose response was lost."""
MediaType = Annotated[Text, Field(pattern=r"^[a-z]+/[a-z0-9.+-]{1,64}$")]


class Options(Body):
    """The fields of a chat completion that the page can set, and whether its user has agreed to a switch to `model`."""

    may_switch: StrictBool = Field(False, exclude=True)
    model: Text | None = None
    temperature: float | None = Field(None, ge=0, le=2)
    max_tokens: TokenLimit | None = None
    seed: int | None = Field(None, ge=0, le=2**64 - 1)
    reasoning_effort: Effort | None = None
    enable_thinking: StrictBool | None = None
    reasoning_budget_tokens: ReasoningBudget | None = None


class NewAttachment(Body):
    """An image, or the text of a document as /v1/dsd/documents has returned it."""

    kind: Literal["image", "document"]
    content: Content
    media_type: MediaType = "text/plain"
    name: Text = ""
    pages: int | None = None
    warnings: list[Text] = Field(default_factory=list)


class NewMessage(Body):
    """A message for the chat `chat`, or without one for a new chat with the prompt `system`."""

    id: MessageId = Field(default_factory=new_id)
    chat: Text | None = None
    system: LongText = ""
    prompt: LongText
    attachments: list[NewAttachment] = Field(default_factory=list, max_length=MAX_ATTACHMENTS)
    options: Options

    @model_validator(mode="after")
    def _require_content(self) -> Self:
        if not (self.prompt or self.attachments):
            raise ValueError("the message is empty")
        return self

    def as_message(self) -> UserMessage:
        given = {new_id(): each for each in self.attachments}
        attachments = [
            Attachment(key, each.kind, each.name, each.media_type, each.pages, tuple(each.warnings))
            for key, each in given.items()
        ]
        return UserMessage(self.id, self.prompt, attachments, {key: each.content for key, each in given.items()})


class OfTurn(Body):
    turn: Text


class Remove(OfTurn):
    seen: Text
    """The `fingerprint` of the chat that the tab shows."""


class Delete(Body):
    updated: int | None = None
    """The chat's time of change, as the tab's list has it."""


class Resume(OfTurn):
    options: Options


class Regenerate(Resume):
    first_turn: int | None = Field(None, ge=0)


class Edit(Resume):
    id: MessageId = Field(default_factory=new_id)
    prompt: LongText


class Count(Body):
    first_turn: int = Field(ge=0)
    options: Options


class Update(Body):
    title: Annotated[Text, Field(min_length=1, max_length=MAX_TITLE_CHARACTERS), WHOLE_CHARACTERS] | None = None
    system: LongText | None = None


class Search(Body):
    query: Annotated[Text, Field(min_length=1, max_length=MAX_QUERY_CHARACTERS), WHOLE_CHARACTERS]


class Uploads:
    """Reads large bodies. FastAPI would do so before it checks the API key, and would parse them on the event loop."""

    def __init__(self) -> None:
        self._held_bytes = 0
        self._turn = asyncio.Lock()
        """Large bodies are parsed one at a time, which leaves the other threads to small requests."""

    @asynccontextmanager
    async def read(self, request: Request, model: type[Parsed], long_fields: Collection[str] = ()) -> AsyncIterator[Parsed]:
        """Yield the validated body, which counts towards MAX_HELD_BYTES during the block. Raises OutOfCapacity.

        It has the bounds of the APIs' bodies, with `long_fields` as in `require_bounded`.
        """
        content, values = bytearray(), ValueCounter(LONG if long_fields else USUAL)
        try:
            async for chunk in request.stream():
                content += chunk
                self._held_bytes += len(chunk)
                if self._held_bytes > MAX_HELD_BYTES:
                    raise OutOfCapacity("the gateway holds too many uploads", "try again later", retry_after=RETRY_SECONDS)
                values.feed(chunk)
            async with self._turn if len(content) > MAX_INLINE_BYTES else nullcontext():
                body = await asyncio.to_thread(_parse, content, model, long_fields)
            yield body
        finally:
            self._held_bytes -= len(content)


def _integer(digits: str) -> int:
    """Let the event loop take the GIL, which `json.loads` holds except in Python code. A long import is mostly numbers."""
    return int(digits)


def _parse(content: bytearray, model: type[Parsed], long_fields: Collection[str]) -> Parsed:
    try:
        text = content.decode(errors="surrogatepass")  # `json` would also take UTF-16, whose values were not counted.
        body = json.loads(text, parse_int=_integer)
        if isinstance(body, dict):
            require_bounded(body, long_fields)
        return model.model_validate(body)
    except ValidationError as error:
        errors = error.errors(include_url=False, include_input=False)
        raise RequestValidationError([{**each, "loc": ("body", *each["loc"])} for each in errors]) from None
    except (ValueError, RecursionError):
        raise InvalidRequest("the body is not JSON in UTF-8", None, "reload the page") from None
