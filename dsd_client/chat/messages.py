"""Chat messages and tool definitions, with the field names of OpenAI's API.

A client resends its history with every request, so a refused message would end the conversation. Whatever a history may hold is
therefore accepted, and what the model cannot read becomes a note or is skipped.
"""

import json
from collections.abc import Callable, Iterable, Sequence
from itertools import groupby
from typing import Annotated, Any, Literal

from pydantic import (
    BaseModel,
    ConfigDict,
    Discriminator,
    Field,
    GetCoreSchemaHandler,
    InstanceOf,
    StrictBool,
    Tag,
    ValidationInfo,
    field_validator,
    model_validator,
)
from pydantic.json_schema import SkipJsonSchema
from pydantic_core import CoreSchema, PydanticCustomError, from_json

from dsd_client.chat.documents.files import InlineFile
from dsd_client.chat.documents.parts import document_in
from dsd_client.processing.images.parts import image_in, with_image_parts
from dsd_client.processing.surrogates import replace_surrogates
from dsd_core.errors import UsageError


class InvalidRequest(UsageError):
    """A request was rejected because of the field named by `param`."""

    def __init__(self, message: str, param: str | None, *remedies: str) -> None:
        super().__init__(message, *remedies)
        self.param = param


Text = Annotated[str, Field(strict=True)]
Role = Literal["system", "developer", "user", "assistant", "tool", "function"]
ToolName = Annotated[str, Field(strict=True, pattern=r"^[a-zA-Z0-9_.-]{1,128}$")]

MEDIA = {
    "image": "an image",
    "screenshot": "an image",
    "audio": "audio",
    "video": "a video",
    "file": "a file",
    "document": "a file",
    "upload": "a file",
}
"""The kind of a content part, by a word in its type, such as `input_image` or `container_upload`."""
MISPLACED = "only user messages and tool results can hold one"
"""The reason in the note for an image or a file anywhere else."""
NOT_INLINE = "it was not sent in base64, and no URL or file id is opened"
CUSTOM_INPUT = "input"
"""The only argument of the function that stands for a custom tool."""
_MISSING: Any = object()
PAGES_AS_IMAGES = "this model reads only text, so run `pdftotext -layout FILE -` to read a PDF"
"""The reason in an image's note after a call that names a PDF. Claude Code sends the pages of a long one as images."""
RESULT_WITHOUT_CALL = "[The result of an earlier tool call:]\n{}"
"""The user text that stands for a tool result whose call the client has dropped. Many templates refuse such a result."""


def _fail_fast(schema: Any) -> None:
    """Set `fail_fast` on all lists within a core schema."""
    if isinstance(schema, dict) and "items_schema" in schema:
        schema["fail_fast"] = True
    for part in schema.values() if isinstance(schema, dict) else schema if isinstance(schema, list | tuple) else ():
        _fail_fast(part)


class Body(BaseModel):
    """The base of request bodies. Validation is strict: a string is never coerced to a number."""

    model_config = ConfigDict(strict=True, frozen=True, allow_inf_nan=False, extra="ignore")

    @field_validator("*")
    @classmethod
    def _replace_surrogates(cls, value: Any) -> Any:
        try:
            return replace_surrogates(value)
        except RecursionError:
            raise ValueError("it is nested too deeply; make it flatter") from None

    @classmethod
    def __get_pydantic_core_schema__(cls, source: type[BaseModel], handler: GetCoreSchemaHandler, /) -> CoreSchema:
        """Make every list stop at its first wrong item. An error for each would cost far more than the request."""
        schema = handler(source)
        _fail_fast(handler.resolve_ref_schema(schema))
        return schema


def by_type(choose: Callable[[str], type[Body]]) -> Discriminator:
    """Select a union's member by an object's `type`, so that validation errors refer to that member alone.

    `choose` gets "" for an object without one. Each member must be tagged with its class name.
    """

    def member(value: Any) -> str:
        kind = value.get("type") if isinstance(value, dict) else getattr(value, "type", None)
        return choose(kind if isinstance(kind, str) else "").__name__

    return Discriminator(member)


# -- messages ------------------------------------------------------------------------------------------------------------


def other_than(*kinds: str) -> Any:
    """Return the `type` field of the union member that takes all types but `kinds`."""
    return Field(json_schema_extra={"not": {"enum": list(kinds)}})


class ForeignPart(Body):
    """A content part of a type that is not modelled: media, or anything that an API adds."""

    type: Text
    text: Any = None
    image_url: Any = Field(default=None, exclude=True, description="A `data:` URL. Other URLs are never fetched.")
    document: SkipJsonSchema[InstanceOf[InlineFile] | None] = Field(default=None, exclude=True)
    """The part's file, unless that is an image. `with_document_texts` replaces the part by the file's text."""

    @model_validator(mode="before")
    @classmethod
    def _find_media(cls, part: Any) -> Any:
        if not isinstance(part, dict):
            return part
        image = image_in(part)
        return {**part, "image_url": image, "document": document_in(part) if image is None else None}

    @property
    def image(self) -> str | None:
        """The image's URL, "" if it is given in another way, such as by a file id, or None if the part is no image."""
        return self.image_url if isinstance(self.image_url, str) else None

    def shown(self, *, is_result: bool = False) -> str | None:
        """Return the part's text, a note in place of media, or None for a part that is skipped."""
        if isinstance(self.text, str):
            return self.text
        medium = next((MEDIA[word] for word in self.type.split("_") if word in MEDIA), None)
        if medium == MEDIA["file"]:
            return media_note(medium, is_result=is_result, reason=MISPLACED if self.document else NOT_INLINE)
        return medium and media_note(medium, is_result=is_result)


def media_note(medium: str, *, is_result: bool, reason: str = "") -> str:
    """Return the text that stands for a medium, such as "an image", that the model does not get."""
    source = "The tool returned" if is_result else "This message had"
    return f"[{source} {medium}, which cannot be shown: {reason or 'this model reads only text'}.]"


def text_of(content: str | Iterable[Any] | None, *, is_result: bool = False, image_reason: str = "") -> str:
    """Return a content's text. Parts, each a ForeignPart or an object with `text`, are joined by a newline."""
    if content is None or isinstance(content, str):
        return content or ""

    def shown(part: Any) -> Any:
        if has_image(part):
            return media_note("an image", is_result=is_result, reason=image_reason)
        return part.shown(is_result=is_result) if isinstance(part, ForeignPart) else part.text

    return "\n".join(text for text in map(shown, content) if text is not None)


def has_image(part: Any) -> bool:
    return isinstance(part, ForeignPart) and part.image is not None


def document_of(part: Any) -> InlineFile | None:
    return part.document if isinstance(part, ForeignPart) else None


class TextPart(Body):
    type: Literal["text"] = "text"
    text: Text


class RefusalPart(Body):
    """A content part that holds an assistant's refusal."""

    type: Literal["refusal"]
    refusal: Text

    @property
    def text(self) -> str:
        return self.refusal


class ImagePart(ForeignPart):
    """A content part that holds an image. A model that reads only text gets a note in its place."""

    type: Literal["image_url"]
    image_url: Any = Field(None, description='{"url": "data:image/png;base64,..."}. Other URLs are never fetched.')

    @classmethod
    def of(cls, url: str) -> "ImagePart":
        return cls(type="image_url", image_url={"url": url})

    @property
    def url(self) -> str:
        """The image's URL, or "" if there is none."""
        return self.image or ""


class OtherPart(ForeignPart):
    type: Text = other_than("text", "refusal", "image_url")

    @classmethod
    def of(cls, file: InlineFile) -> "OtherPart":
        return cls(type="file").model_copy(update={"document": file})


_PARTS: dict[str, type[Body]] = {"": TextPart, "text": TextPart, "refusal": RefusalPart, "image_url": ImagePart}
Part = Annotated[
    Annotated[TextPart, Tag("TextPart")]
    | Annotated[RefusalPart, Tag("RefusalPart")]
    | Annotated[ImagePart, Tag("ImagePart")]
    | Annotated[OtherPart, Tag("OtherPart")],
    by_type(lambda kind: _PARTS.get(kind, OtherPart)),
]


class CalledFunction(Body):
    name: Text
    arguments: Any = Field(None, description="JSON, in a string or as it is.")


class ToolCall(Body):
    id: Text | None = None
    type: Literal["function"] | None = "function"
    function: CalledFunction


class CalledCustomTool(Body):
    name: Text
    input: Text = ""


class CustomToolCall(Body):
    id: Text | None = None
    type: Literal["custom"]
    custom: CalledCustomTool

    @property
    def function(self) -> CalledFunction:
        return CalledFunction(name=self.custom.name, arguments={CUSTOM_INPUT: self.custom.input})


AnyToolCall = Annotated[
    Annotated[ToolCall, Tag("ToolCall")] | Annotated[CustomToolCall, Tag("CustomToolCall")],
    by_type(lambda kind: CustomToolCall if kind == "custom" else ToolCall),
]


class MessageBody(Body):
    """The base of all APIs' messages."""

    @model_validator(mode="before")
    @classmethod
    def _move_images_into_content(cls, message: Any) -> Any:
        return with_image_parts(message)


class Message(MessageBody):
    role: Role
    tool_calls: list[AnyToolCall] | None = None
    function_call: CalledFunction | None = Field(None, description="The earlier form of tool_calls.")
    tool_call_id: Text | None = None
    reasoning_content: Text | None = Field(None, description="DSD extension. The assistant's reasoning.")
    reasoning: Text | None = Field(None, description="DSD extension. An alias of reasoning_content.")
    name: Text | None = Field(None, description="The speaker, for templates that show it.")
    refusal: Text | None = Field(None, description="The assistant's refusal message.")
    content: Text | list[Part] | None = Field(
        default_factory=lambda: _MISSING, validate_default=True, description="Required, except in assistant and tool messages."
    )

    @field_validator("content", mode="before")
    @classmethod
    def _require_content(cls, content: Any, others: ValidationInfo) -> Any:
        """Accept null, which clients write for an empty message. A missing field is more likely misspelt."""
        if content is not _MISSING:
            return content
        if others.data.get("role") in ("system", "developer", "user"):
            raise PydanticCustomError("missing", "Field required")
        return None

    @property
    def is_result(self) -> bool:
        return self.role in ("tool", "function")

    @property
    def text(self) -> str:
        reason = "" if self.role == "user" or self.is_result else MISPLACED
        return text_of(self.content or self.refusal, is_result=self.is_result, image_reason=reason)

    @property
    def has_images(self) -> bool:
        """Whether the message is a user's or a tool's, and has images. Those of other messages become notes."""
        may_have = self.role == "user" or self.is_result
        return may_have and isinstance(self.content, list) and any(map(has_image, self.content))

    @property
    def documents(self) -> list[InlineFile]:
        """The files of a user's or a tool's message. Those of other messages become notes."""
        if not isinstance(self.content, list) or not (self.role == "user" or self.is_result):
            return []
        return list(filter(None, map(document_of, self.content)))


def to_template_messages(messages: Sequence[Message], *, with_images: bool = False) -> list[dict[str, Any]]:
    """Convert messages to the dicts that chat templates take, in which every call has an id and every result a call.

    `with_images` lists images beside the text (see `image_marks.py`). Otherwise they become notes.
    """
    called = set[str]()
    unanswered: dict[str, None] = {}  # The ids of the latest turn's calls, in order.
    converted = []
    asked_for_pdf = False  # Whether the latest answer's calls name one.
    for place, message in enumerate(messages):
        if not message.is_result:
            turn = _message(message, place)
            if message.role == "assistant":
                asked_for_pdf = ".pdf" in str(turn.get("tool_calls")).lower()
            if "tool_calls" in turn:
                unanswered = dict.fromkeys(call["id"] for call in turn["tool_calls"])
                called.update(unanswered)
        elif (call_id := message.tool_call_id or next(iter(unanswered), "")) in called:
            turn = {**_message(message, place), "role": "tool", "tool_call_id": call_id}
            unanswered.pop(call_id, None)
        else:
            turn = {"role": "user", "content": RESULT_WITHOUT_CALL.format(message.text)}
        if with_images and message.has_images:
            lacks_call = message.is_result and turn["role"] == "user"
            turn |= _text_and_images(message, RESULT_WITHOUT_CALL.format("") if lacks_call else "")
        elif asked_for_pdf and message.has_images and turn["content"] == message.text:
            turn["content"] = text_of(message.content, is_result=message.is_result, image_reason=PAGES_AS_IMAGES)
        converted.append(turn)
    return converted


def _message(message: Message, place: int) -> dict[str, Any]:
    """Convert the message at index `place` for a chat template, mapping OpenAI's `developer` role to `system`."""
    converted: dict[str, Any] = {"role": "system" if message.role == "developer" else message.role, "content": message.text}
    calls = message.tool_calls or ([ToolCall(function=message.function_call)] if message.function_call else [])
    if calls and message.role == "assistant":
        converted["tool_calls"] = [_call(call, f"call_{place}_{index}") for index, call in enumerate(calls)]
    if message.name:
        converted["name"] = message.name
    if reasoning := message.reasoning_content or message.reasoning:
        converted["reasoning_content"] = reasoning
    return converted


def _text_and_images(message: Message, text: str) -> dict[str, Any]:
    """Return a message's `content`, after `text`, and its `images`. As in llama.cpp, no newline is added beside an image."""
    images = []
    parts: Iterable[Any] = message.content or ()
    for is_image, run in groupby(parts, has_image):
        if is_image:
            images += [{"at": len(text), "url": part.image, "is_result": message.is_result} for part in run]
        else:
            text += text_of(run, is_result=message.is_result)
    return {"content": text, "images": images}


def _call(call: ToolCall | CustomToolCall, default_id: str) -> dict[str, Any]:
    function = {"name": call.function.name, "arguments": _read(call.function.arguments)}
    return {"id": call.id or default_id, "type": "function", "function": function}


def _read(arguments: Any) -> Any:
    """Parse a call's JSON arguments, since templates serialise them again. Broken or deeply nested JSON stays a string."""
    if arguments is None or arguments == "":
        return {}
    text = arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False)
    try:
        parsed = replace_surrogates(json.loads(text))
        from_json(json.dumps(parsed))  # It refuses 200 levels, well before a template's recursion would overflow the stack.
    except (ValueError, RecursionError):
        return text
    return parsed


# -- tools ---------------------------------------------------------------------------------------------------------------


class Function(Body):
    name: ToolName
    description: Text | None = None
    parameters: dict[str, Any] | None = Field(None, description="A JSON schema.")
    strict: StrictBool | None = Field(None, description="Reject a schema that cannot be fully enforced.")


class FunctionTool(Body):
    type: Literal["function"]
    function: Function

    @property
    def as_templates_read_it(self) -> dict[str, Any]:
        converted = self.function.model_dump(exclude_none=True, exclude={"strict"})
        # The default goes last, since templates keep the order of the keys, and models are trained on the name first.
        converted.setdefault("parameters", {"type": "object", "properties": {}})
        return {"type": "function", "function": converted}
