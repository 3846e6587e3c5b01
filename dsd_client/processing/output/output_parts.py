"""The parts into which a completion is split. Content is a plain string."""

from dataclasses import dataclass

from dsd_client.processing.output.tool_calls.parser import ToolCallFragment


@dataclass(frozen=True, slots=True)
class ReasoningDelta:
    """A fragment of the reasoning that a model writes before its content."""

    text: str


OutputPart = str | ToolCallFragment | ReasoningDelta
