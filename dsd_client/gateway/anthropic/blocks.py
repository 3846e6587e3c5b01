"""The messages and content blocks of /v1/messages, and their conversion to chat messages."""

import json
import re
from collections.abc import Iterator
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field, StrictBool, Tag, model_validator

from dsd_client.chat.messages import Body, InvalidRequest, Message, Text, TextOnly, by_type, media_as_notes

SKIPPED_BLOCK = r"^(redacted_thinking|[a-z_]+_tool_use|[a-z_]+_tool_result)$"
"""Matches the types of the blocks that only Anthropic's servers can read or run."""


class TextBlock(Body):
    type: Annotated[Literal["text"], TextOnly]
    text: Text

    @model_validator(mode="before")
    @classmethod
    def _read_other_text(cls, block: Any) -> Any:
        return _as_text_block(block)


def _as_text_block(block: Any) -> Any:
    """Convert a plain-text document, a search result or a tool reference to a text block. Other blocks stay as they are."""
    match block:
        case {"type": "document", "source": {"type": "text", "data": str(text)}}:
            texts = [block.get("title"), block.get("context"), text]
        case {"type": "search_result", "content": list(parts)}:
            texts = [block.get("title"), block.get("source"), *(part.get("text") for part in parts if isinstance(part, dict))]
        case {"type": "tool_reference", "tool_name": str(name)}:
            texts = [name]
        case _:
            return block
    return {"type": "text", "text": "\n".join(text for text in texts if isinstance(text, str))}


def _readable_result(blocks: Any) -> Any:
    return media_as_notes([_as_text_block(block) for block in blocks]) if isinstance(blocks, list) else blocks


class ThinkingBlock(Body):
    type: Literal["thinking"]
    thinking: Text


class ToolUseBlock(Body):
    type: Literal["tool_use"]
    id: Text
    name: Text
    input: dict[str, Any]


class ToolResultBlock(Body):
    type: Literal["tool_result"]
    tool_use_id: Text
    content: Text | Annotated[list[TextBlock], BeforeValidator(_readable_result)] | None = None
    is_error: StrictBool | None = None

    @property
    def text(self) -> str:
        """The result's text. Chat templates have no flag for a failure, so the text has to say it."""
        text = text_of(self.content)
        return f"Error: {text}" if self.is_error and not text.lower().startswith("error") else text


class SkippedBlock(Body):
    """Encrypted reasoning, or a server tool's call or result. The model does not see it."""

    type: str = Field(pattern=SKIPPED_BLOCK)


_BLOCKS: dict[str, type[Body]] = {"thinking": ThinkingBlock, "tool_use": ToolUseBlock, "tool_result": ToolResultBlock}
Block = Annotated[
    Annotated[TextBlock, Tag("TextBlock")]
    | Annotated[ThinkingBlock, Tag("ThinkingBlock")]
    | Annotated[ToolUseBlock, Tag("ToolUseBlock")]
    | Annotated[ToolResultBlock, Tag("ToolResultBlock")]
    | Annotated[SkippedBlock, Tag("SkippedBlock")],
    by_type(lambda kind: _BLOCKS.get(kind, SkippedBlock if re.match(SKIPPED_BLOCK, kind) else TextBlock)),
]


class InputMessage(Body):
    role: Literal["user", "assistant", "system"]
    content: Text | list[Block]

    def as_chat(self, path: str) -> Iterator[tuple[Message, str]]:
        """Yield the equivalent chat messages, each with the path of its source below this message's `path`.

        Tool results come first, because templates want them directly after their calls. Raises InvalidRequest for a block
        that the role cannot have.
        """
        blocks = [TextBlock(type="text", text=self.content)] if isinstance(self.content, str) else self.content
        for place, block in enumerate(blocks):
            owner = {ThinkingBlock: "assistant", ToolUseBlock: "assistant", ToolResultBlock: "user"}.get(type(block), self.role)
            if owner != self.role:
                message = f"a {block.type} block belongs in a message of the {owner}; move it"
                raise InvalidRequest(message, f"{path}.content.{place}.type")
            if isinstance(block, ToolResultBlock):
                result = {"role": "tool", "tool_call_id": block.tool_use_id, "content": block.text}
                yield Message.model_validate(result), f"{path}.content.{place}"
        texts = [block for block in blocks if isinstance(block, TextBlock)]
        if texts or not any(isinstance(block, ToolResultBlock) for block in blocks):
            reasoning = "\n".join(block.thinking for block in blocks if isinstance(block, ThinkingBlock))
            calls = [
                {"id": block.id, "function": {"name": block.name, "arguments": json.dumps(block.input)}}
                for block in blocks
                if isinstance(block, ToolUseBlock)
            ]
            fields = {"role": self.role, "content": text_of(texts), "reasoning_content": reasoning, "tool_calls": calls}
            yield Message.model_validate(fields), path


def text_of(content: str | list[TextBlock] | None) -> str:
    return content if isinstance(content, str) else "\n".join(block.text for block in content or ())
