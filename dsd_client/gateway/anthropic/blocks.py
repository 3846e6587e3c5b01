"""The messages and content blocks of /v1/messages, and their conversion to chat messages."""

from collections.abc import Iterator
from typing import Annotated, Any, Literal

from pydantic import Field, StrictBool, Tag, model_validator

from dsd_client.chat.messages import (
    MISPLACED,
    Body,
    ForeignPart,
    Message,
    MessageBody,
    Text,
    TextPart,
    by_type,
    media_note,
    other_than,
    text_of,
)
from dsd_client.gateway.anthropic.tools import ToolChange
from dsd_client.gateway.protocol.content import Content, content_of
from dsd_client.processing.images.parts import image_in

Effort = Literal["low", "medium", "high", "xhigh", "max"]


class TextBlock(TextPart):
    """A block of text, which has the fields of OpenAI's part."""


class ForeignBlock(ForeignPart):
    """A document, media, or a block that only Anthropic's servers can read or run, such as a server tool's call."""

    type: Text = other_than("text")
    title: Any = None
    context: Any = None
    source: Any = None
    content: Any = None
    tool_name: Any = None

    def shown(self, *, is_result: bool = False) -> str | None:
        match self.type, self.source:
            case "document", {"type": "text", "data": content} | {"type": "content", "content": content}:
                fields = [self.title, self.context, content]
            case "search_result", _:
                fields = [self.title, self.source, self.content]
            case "compaction", _:
                fields = [self.content]
            case "tool_reference", _:
                fields = [self.tool_name]
            case _:
                return super().shown(is_result=is_result)
        parts = [part for field in fields for part in (field if isinstance(field, list) else [field])]
        note = media_note("an image", is_result=is_result, reason="it is inside a document")
        texts = [(part.get("text") if image_in(part) is None else note) if isinstance(part, dict) else part for part in parts]
        return "\n".join(text for text in texts if isinstance(text, str))


ReadableBlock = Annotated[
    Annotated[TextBlock, Tag("TextBlock")] | Annotated[ForeignBlock, Tag("ForeignBlock")],
    by_type(lambda kind: TextBlock if kind in ("", "text") else ForeignBlock),
]
"""A block of the system prompt or of a tool result."""


class ThinkingBlock(Body):
    type: Literal["thinking"]
    thinking: Text | None = None


class ToolUseBlock(Body):
    type: Literal["tool_use"]
    id: Text
    name: Text
    input: Any = None


class ToolResultBlock(Body):
    type: Literal["tool_result"]
    tool_use_id: Text
    content: Text | list[ReadableBlock] | None = None
    is_error: StrictBool | None = None
    status: Text | None = Field(None, description="`failed` is the same as is_error.")

    @property
    def chat_content(self) -> Content:
        """The result's text, images and files. Chat templates have no flag for a failure, so the text has to say it."""
        content = content_of(self.content, is_result=True)
        has_failed = self.is_error or self.status == "failed"
        if not has_failed or text_of(content).lower().startswith("error"):
            return content
        match content:
            case str():
                return f"Error: {content}"
            case [TextPart(text=text), *rest]:
                return [TextPart(text=f"Error: {text}"), *rest]
            case _:
                return [TextPart(text="Error:"), *content]


_BLOCKS: dict[str, type[Body]] = {
    "text": TextBlock,
    "thinking": ThinkingBlock,
    "tool_use": ToolUseBlock,
    "tool_result": ToolResultBlock,
    "tool_addition": ToolChange,
    "tool_removal": ToolChange,
}


class OtherBlock(ForeignBlock):
    type: Text = other_than(*_BLOCKS)
    tool_changes: list[ToolChange] | None = Field(None, description="Those of the messages that a compaction stands for.")


Block = Annotated[
    Annotated[TextBlock, Tag("TextBlock")]
    | Annotated[ThinkingBlock, Tag("ThinkingBlock")]
    | Annotated[ToolUseBlock, Tag("ToolUseBlock")]
    | Annotated[ToolResultBlock, Tag("ToolResultBlock")]
    | Annotated[ToolChange, Tag("ToolChange")]
    | Annotated[OtherBlock, Tag("OtherBlock")],
    by_type(lambda kind: _BLOCKS.get(kind or "text", OtherBlock)),
]


class TurnConfig(Body):
    effort: Effort | None = None


class InputMessage(MessageBody):
    role: Literal["user", "assistant", "system"]
    content: Text | list[Block] | None
    clear_at: Literal["never", "next_user_message"] | None = Field(None, description="When a system message's text expires.")
    output_config: TurnConfig | None = Field(None, description="A system message's. It holds until a later one replaces it.")

    @model_validator(mode="before")
    @classmethod
    def _allow_only_a_config(cls, message: Any) -> Any:
        return {"content": None, **message} if isinstance(message, dict) and "output_config" in message else message

    @property
    def tool_changes(self) -> Iterator[ToolChange]:
        for block in self.content if isinstance(self.content, list) else ():
            if isinstance(block, ToolChange):
                yield block
            elif isinstance(block, OtherBlock):
                yield from block.tool_changes or ()

    def as_chat(self) -> Iterator[Message]:
        """Yield the equivalent chat messages: the assistant's turn, the tool results, and then the text of any other role.

        Templates want results directly after their calls. Reasoning and calls are the assistant's, whichever message has them.
        """
        blocks = [TextBlock(text=self.content)] if isinstance(self.content, str) else self.content or []
        said = content_of(block for block in blocks if isinstance(block, TextBlock | OtherBlock))
        reasoning = "\n".join(block.thinking or "" for block in blocks if isinstance(block, ThinkingBlock))
        calls = [
            {"id": block.id, "function": {"name": block.name, "arguments": block.input}}
            for block in blocks
            if isinstance(block, ToolUseBlock)
        ]
        results = [block for block in blocks if isinstance(block, ToolResultBlock)]
        if self.role == "assistant" or calls:
            content = text_of(said, image_reason=MISPLACED) if self.role == "assistant" else ""
            turn = {"role": "assistant", "content": content, "reasoning_content": reasoning, "tool_calls": calls}
            yield Message.model_validate(turn)
        for result in results:
            yield Message.model_validate({"role": "tool", "tool_call_id": result.tool_use_id, "content": result.chat_content})
        is_empty_turn = self.role == "user" and not results
        if self.role != "assistant" and (said or is_empty_turn):
            yield Message.model_validate({"role": self.role, "content": said})
