"""One call of `Client.chat`: its options, its rounds of tool calls, and its record in the history."""

import inspect
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Literal, Unpack, cast, get_args

from dsd_client.chat.chat_arguments import message_dicts, read_tools
from dsd_client.chat.request import Truncation
from dsd_client.chat.schema_descriptions import outline
from dsd_client.processing.message_types import Message, Messages, Tool
from dsd_client.processing.reasoning_effort import reasoning_variables
from dsd_client.processing.results import Usage
from dsd_client.sdk.chat_answer import Call, ChatAnswer, ChatChunk
from dsd_client.sdk.history import drop_old_turns, set_system
from dsd_client.sdk.tool_runner import run_tool
from dsd_client.swarm.arguments import FUNCTION, MAPPING, TEXT, WHOLE, CompletionOptions, check_request, require, require_known
from dsd_client.swarm.conversation_options import definition_of
from dsd_client.swarm.deadline import Deadline
from dsd_core.errors import UsageError
from dsd_core.system.caller_errors import as_usage_error

ReasoningEffort = Literal["none", "minimal", "low", "medium", "high", "xhigh", "max"]

MAX_TOOL_ROUNDS = 10
"""The bound of `run_tools=True`. Small models repeat a call without end."""
LONG_PREFIX_CHARACTERS = 500
"""The length from which prefilling a batch's shared text only once is worth the wait for one answer."""
INTERRUPTED = "Error: the request ended before this call had a result."


class BatchOptions(CompletionOptions, total=False):
    """The keyword arguments of a chat, except `history`, and `schema`, which decides the type of the answer."""

    system: str | None
    reasoning_effort: ReasoningEffort | None
    template: Mapping[str, Any] | None
    tools: Sequence[Tool]
    tool_choice: str | Tool | Mapping[str, Any] | None
    truncation: Truncation | None
    run_tools: bool | int
    on_call: Callable[[Call], object] | None
    max_new_tokens: int | None
    stop: Sequence[str]


class ChatOptions(BatchOptions, total=False):
    history: list[Message] | list[dict[str, Any]] | None


Complete = Callable[[list[Message], dict[str, Any]], AsyncGenerator[ChatChunk, None]]
"""Streams one chat completion, given its messages and the options of the internal client."""


@dataclass(frozen=True, slots=True)
class ChatSettings:
    """The checked options of a chat."""

    system: str | None
    history: list[Message] | None
    tool_rounds: int
    on_call: Callable[[Call], object] | None
    timeout: float | None
    completion: dict[str, Any]
    """The options of each completion."""

    @classmethod
    def of(cls, schema: object, **options: Unpack[ChatOptions]) -> "ChatSettings":
        """Raises UsageError for a wrong option. This needs no swarm, so a mistake shows even during an outage."""
        require_known(options, ("schema", *ChatOptions.__annotations__), "option")
        given: dict[str, Any] = dict(options)
        system, history, on_call = given.pop("system", None), given.pop("history", None), given.pop("on_call", None)
        require(TEXT, system=system)
        require((list, "a History or a list"), history=history)
        require(FUNCTION, on_call=on_call)
        template = _template(given.pop("template", None), given.pop("reasoning_effort", None))
        tools, tool_choice = _listed(given.pop("tools", None)), given.pop("tool_choice", None)
        choice, functions = read_tools(tools, tool_choice)
        tool_rounds = _tool_rounds(given.pop("run_tools", None))
        if tool_rounds and (described := [tool for tool in choice.tools if tool.function.name not in functions]):
            name = described[0].function.name
            raise UsageError(f"run_tools cannot run {name}, which is a dict", "pass its function", "leave out run_tools")
        truncation = _truncation(given.pop("truncation", None))
        max_new_tokens, stop = given.pop("max_new_tokens", None), given.pop("stop", ())
        request = check_request(max_new_tokens, stop, cast(Any, {**given, "schema": schema}))
        timeout = given.pop("timeout", None)
        given |= {"max_new_tokens": max_new_tokens, "stop": request.stop, "schema": request.options.get("schema")}
        given |= {"template": template, "tools": tools, "tool_choice": tool_choice, "truncation": truncation}
        return cls(system, history, tool_rounds, on_call, timeout, given)

    @property
    def has_long_prefix(self) -> bool:
        """Whether the system prompt, the tools and the schema's descriptions, which begin every prompt, are long."""
        schema, (choice, _) = self.completion["schema"], read_tools(self.completion["tools"], None)
        with as_usage_error("the tools or schema cannot be put into a prompt", "use only what JSON can hold"):
            tools = "".join(tool.model_dump_json() for tool in choice.told)
            descriptions = "" if schema is None else outline(definition_of(schema))
        return len(self.system or "") + len(tools) + len(descriptions) >= LONG_PREFIX_CHARACTERS


class ToolLoop:
    """Answers new messages. With `run_tools`, it runs the model's calls and asks again, until the model answers in words."""

    def __init__(self, messages: Messages, settings: ChatSettings, complete: Complete, deadline: Deadline) -> None:
        self._settings = settings
        self._complete = complete
        self._deadline = deadline
        self._unrecorded = message_dicts(messages)
        """The messages of this turn that the history lacks."""
        self._messages = list(settings.history or ())
        if settings.system is not None:
            set_system(self._messages, settings.system)
        self._messages += self._unrecorded
        self._steps: list[Message] = []

    async def chunks(self) -> AsyncGenerator[ChatChunk, None]:
        """Yield the chunks of all rounds, and an empty one after each round of tools. Only the last has a `result`."""
        usage = Usage()
        for round_index in range(self._settings.tool_rounds + 1):
            steps = tuple(self._steps)
            async with aclosing(self._complete(list(self._messages), self._options_of(round_index))) as chunks:
                async for chunk in chunks:
                    last = replace(chunk, answer=replace(chunk.answer, steps=steps, _earlier_usage=usage))
                    if last.answer.result is None:
                        yield last
            answer = last.answer
            if not answer.calls or round_index == self._settings.tool_rounds:
                self._record([answer.message])
                if answer.dropped_messages and self._settings.history is not None:
                    drop_old_turns(self._settings.history, self._messages, answer.dropped_messages)
                yield last
                return
            usage = answer.usage
            yield replace(last, answer=replace(answer, result=None, _earlier_usage=usage))
            await self._run_tools(answer)
            yield ChatChunk("", "", ChatAnswer(steps=tuple(self._steps), warnings=answer.warnings, _earlier_usage=usage))

    def _options_of(self, round_index: int) -> dict[str, Any]:
        """A forced call holds only for the first round. After the last round of tools, the model has to answer in words."""
        options = self._settings.completion
        if round_index == 0:
            return options
        if round_index == self._settings.tool_rounds:
            return options | {"tool_choice": "none"}
        match options["tool_choice"]:
            case {"type": "allowed_tools", **rest}:
                allowed = cast(Any, rest.get("allowed_tools", rest))["tools"]
                return options | {"tool_choice": {"type": "allowed_tools", "mode": "auto", "tools": allowed}}
        return options | {"tool_choice": "auto"}

    async def _run_tools(self, answer: ChatAnswer) -> None:
        """Run the calls in their order. A tool may have side effects, so once one has started, even a failure is recorded."""
        replies: list[Message] = []
        try:
            for call in answer.calls:
                await self._deadline.wait(partial(self._announce, call))
                replies.append(call.reply(INTERRUPTED))
                replies[-1] = await self._deadline.wait(partial(run_tool, call))
        finally:
            if replies:
                step = [answer.message, *replies, *(call.reply(INTERRUPTED) for call in answer.calls[len(replies) :])]
                self._steps += step
                self._messages += step
                self._record(step)

    async def _announce(self, call: Call) -> None:
        if self._settings.on_call and inspect.isawaitable(returned := self._settings.on_call(call)):
            await returned

    def _record(self, messages: Sequence[Message]) -> None:
        history, system = self._settings.history, self._settings.system
        if history is not None:
            if system is not None:
                set_system(history, system)
            history += [*self._unrecorded, *messages]
        self._unrecorded = []


def _listed(tools: Any) -> Any:
    """Return the tools of an iterator as a list, since every round reads them."""
    return list(tools) if hasattr(tools, "__next__") else tools


def _template(template: Any, effort: Any) -> dict[str, Any]:
    require(MAPPING, template=template)
    require(TEXT, reasoning_effort=effort)
    efforts = get_args(ReasoningEffort)
    if effort is not None and effort not in efforts:
        raise UsageError(f"there is no reasoning_effort {effort!r}", f"use one of {', '.join(efforts)}")
    reasoning = {} if effort is None else reasoning_variables(effort != "none", effort)
    return {**reasoning, **(template or {})}


def _truncation(truncation: Any) -> Any:
    require(TEXT, truncation=truncation)
    if truncation not in (None, *get_args(Truncation)):
        raise UsageError(f"there is no truncation {truncation!r}", "use auto, reasoning or disabled")
    return truncation or "disabled"


def _tool_rounds(run_tools: Any) -> int:
    if run_tools is None or isinstance(run_tools, bool):
        return MAX_TOOL_ROUNDS if run_tools else 0
    require(WHOLE, run_tools=run_tools)
    if run_tools < 0:
        raise UsageError(f"run_tools is {run_tools}", "it must be True, or the most rounds of tool calls")
    return int(run_tools)
