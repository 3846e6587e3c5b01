"""The answers and chunks of the Python API's chats: reasoning, content, tool calls and structured output."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Generic, cast

from typing_extensions import TypeVar

from dsd_client.chat.partial_json import partial_value
from dsd_client.chat.tools.functions import PythonTool
from dsd_client.chat.tools.results import result_text
from dsd_client.processing.message_types import Message
from dsd_client.processing.output.output_parser import OutputPart, ReasoningDelta
from dsd_client.processing.output.tool_calls.parser import ToolCallFragment
from dsd_client.processing.results import Result, Stats, Usage
from dsd_core.errors import UsageError
from dsd_core.speculation.events import FinishReason
from dsd_core.system.caller_errors import as_usage_error

Value_co = TypeVar("Value_co", covariant=True, default=Any)
"""The type of an answer's `value`: `Model | None` with `schema=Model`."""
Result_co = TypeVar("Result_co", covariant=True, bound=Result | None, default=Result | None)
"""The type of an answer's `result`: `Result` once it is complete."""


@dataclass(frozen=True, slots=True)
class Call:
    """A tool call requested by the model. `arguments` is a JSON string, which is incomplete if the call was truncated."""

    id: str
    name: str
    arguments: str
    _tool: PythonTool | None = field(default=None, repr=False, compare=False)

    def run(self) -> Any:
        """Call the tool's Python function with the arguments, and return its result. That of an async one is awaitable.

        Raises UsageError if the tool was given as a dict, or the arguments do not fit, as after a truncated call.
        """
        if self._tool is None:
            raise UsageError(
                f"the tool {self.name} is not a Python function", "pass the function in tools, or read call.values"
            )
        return self._tool.run(self.arguments)

    def reply(self, result: Any) -> Message:
        """Return the message that gives the model this call's result. Anything but a string becomes JSON.

        An iterator is read to its end. Raises UsageError if JSON cannot hold the whole result.
        """
        return {"role": "tool", "tool_call_id": self.id, "content": result_text(result, self.name)}

    @property
    def values(self) -> dict[str, Any]:
        """The parsed arguments of the call. Raises a UsageError that is a ValueError too if the call was truncated."""
        with as_usage_error(f"the call of {self.name} is incomplete", "ask again with a larger max_tokens"):
            read: dict[str, Any] = json.loads(self.arguments)
        return read


@dataclass(frozen=True, slots=True)
class ChatAnswer(Generic[Value_co, Result_co]):
    """A chat completion as generated so far. It is complete once `result` is set."""

    text: str = ""
    thoughts: str = ""
    calls: tuple[Call, ...] = ()
    value: Value_co = cast(Any, None)  # noqa: RUF009
    """The parsed structured output, as an instance of the type if one was given.

    It is None without a schema, or if the completion was truncated or calls a tool.
    """
    result: Result_co = cast(Any, None)  # noqa: RUF009
    """The tokens, finish reason and statistics of the finished completion."""
    warnings: tuple[str, ...] = ()
    """The warnings about unread parts of the messages' files, reasoning that was closed early, and an empty answer."""
    steps: tuple[Message, ...] = ()
    """The model's calls and their results that came before this answer, if `run_tools` was set."""
    dropped_messages: int = field(default=0, kw_only=True)
    """The number of old messages that `truncation="auto"` has left out of the prompt."""
    _earlier_usage: Usage = field(default=Usage(), kw_only=True, repr=False)
    _has_schema: bool = field(default=False, kw_only=True, repr=False, compare=False)

    @property
    def partial(self) -> Any:
        """The structured output so far as plain JSON values, not validated. It is None without a schema, and at first.

        An object has the fields that have begun, and its last string may be unfinished. A number appears once it has ended.
        """
        if not self._has_schema:
            return None
        is_complete = self.result is not None and self.result.finish_reason is FinishReason.STOP
        return partial_value(f"{self.text} " if is_complete else self.text)  # The space ends a bare number.

    @property
    def usage(self) -> Usage:
        """The total of this turn's finished completions, including every round of `run_tools`."""
        return self._earlier_usage if self.result is None else self._earlier_usage.plus(self.result.stats)

    @property
    def stats(self) -> Stats:
        """The statistics of the finished completion. Reading them earlier raises UsageError."""
        if self.result is None:
            raise UsageError("there are no statistics yet", "iterate over the chunks first")
        return self.result.stats

    @property
    def message(self) -> Message:
        """The completion as an assistant message, to append to the conversation before any tool results."""
        message: Message = {"role": "assistant", "content": self.text}
        if self.thoughts:
            message["reasoning_content"] = self.thoughts
        if self.calls:
            message["tool_calls"] = [
                {"id": call.id, "type": "function", "function": {"name": call.name, "arguments": call.arguments}}
                for call in self.calls
            ]
        return message

    def with_parts(self, parts: Sequence[OutputPart], functions: Mapping[str, PythonTool] | None = None) -> "ChatAnswer":
        text, thoughts, calls = self.text, self.thoughts, list(self.calls)
        for part in parts:
            match part:
                case str():
                    text += part
                case ReasoningDelta():
                    thoughts += part.text
                case ToolCallFragment() if part.name:
                    calls.append(Call(part.id, part.name, part.arguments, (functions or {}).get(part.name)))
                case ToolCallFragment():
                    calls[-1] = replace(calls[-1], arguments=calls[-1].arguments + part.arguments)
        return replace(self, text=text, thoughts=thoughts, calls=tuple(calls))


@dataclass(frozen=True, slots=True)
class CallDelta:
    """The next piece of the JSON `arguments` of the call `answer.calls[index]`. A call's first piece may be empty."""

    index: int
    id: str
    name: str
    arguments: str


@dataclass(frozen=True, slots=True)
class ChatChunk(Generic[Value_co]):
    """One streamed update: the new content, reasoning and tool call arguments, and the completion accumulated so far."""

    text: str
    thoughts: str
    answer: ChatAnswer[Value_co] = field(repr=False)
    calls: tuple[CallDelta, ...] = ()
