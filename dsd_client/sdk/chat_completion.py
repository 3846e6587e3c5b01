"""Runs one chat completion for the Python API."""

import asyncio
import json
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import replace
from itertools import zip_longest
from typing import Any, Unpack

from dsd_client.chat.chat_arguments import ChatMessage, Tool, read_messages, read_tools
from dsd_client.chat.document_parts import has_documents, with_document_texts
from dsd_client.chat.documents.extractor import Extractor
from dsd_client.chat.request import ChatRequest, PreparedPrompt, ToolChoice, Truncation
from dsd_client.chat.tools.functions import PythonTool
from dsd_client.chat.turn import TurnDelta, TurnFinished, run_turn
from dsd_client.processing.output.answer_reserve import answer_warnings
from dsd_client.processing.output.output_parser import OutputPart
from dsd_client.processing.results import Result
from dsd_client.sdk.chat_answer import CallDelta, ChatAnswer, ChatChunk
from dsd_client.swarm.arguments import Request, RequestOptions
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.conversation_options import ConversationOptions, Schema, definition_of
from dsd_client.swarm.deadline import Deadline
from dsd_core.errors import TimedOut, UsageError
from dsd_core.speculation.events import FinishReason
from dsd_core.system.caller_errors import as_usage_error


async def stream_chat(
    client: SwarmClient,
    messages: Sequence[ChatMessage],
    *,
    documents: Extractor,
    tools: Sequence[Tool] = (),
    tool_choice: str | Tool | None = None,
    template: Mapping[str, Any] | None = None,
    max_new_tokens: int | None = None,
    stop: Sequence[str] = (),
    truncation: Truncation = "disabled",
    deadline: Deadline | None = None,
    **options: Unpack[RequestOptions],
) -> AsyncGenerator[ChatChunk, None]:
    """Stream one chat completion, whose calls are not run. A running `deadline` replaces the option `timeout`."""
    request = Request.of(max_new_tokens, stop, options, client.target.sampling)
    deadline = deadline or Deadline(request.timeout)
    text = ""
    chunks = _chunks(client, documents, messages, read_tools(tools, tool_choice), template or {}, truncation, request)
    async with aclosing(chunks):
        try:
            while chunk := await deadline.wait(lambda: anext(chunks, None)):
                yield chunk
                if chunk.answer.result is not None:
                    return
                text = chunk.answer.text
        except TimedOut as error:
            error.text = error.text or text
            raise


async def _chunks(
    client: SwarmClient,
    documents: Extractor,
    messages: Sequence[ChatMessage],
    tools: tuple[ToolChoice, Mapping[str, PythonTool]],
    template: Mapping[str, Any],
    truncation: Truncation,
    request: Request,
) -> AsyncGenerator[ChatChunk, None]:
    """Turn the events of `run_turn` into chunks. The last one holds the whole completion and its result."""
    choice, functions = tools
    schema = request.options.get("schema")
    read = await asyncio.to_thread(read_messages, messages)
    warnings = tuple[str, ...]()
    if has_documents(read):
        read, warnings = await with_document_texts(read, documents, request.options.get("caller", ""))
    chat = ChatRequest(read, choice, None if schema is None else definition_of(schema), template, truncation=truncation)
    options: ConversationOptions = {**request.options, "schema": None}  # The chat's grammar enforces it.

    async with aclosing(run_turn(client, chat, options, max_new_tokens=request.max_new_tokens, stop=request.stop)) as events:
        with as_usage_error("the tools, schema or template cannot be put into a prompt", "use only what JSON can hold"):
            prepared = await anext(events)
        assert isinstance(prepared, PreparedPrompt)
        if options.get("grammar"):
            _require_unconstrained(chat, prepared)
        answer = ChatAnswer(warnings=warnings, dropped_messages=prepared.dropped["messages"], _has_schema=schema is not None)
        async for event in events:
            match event:
                case TurnDelta() if parts := event.parts:
                    chunk = _chunk(answer, parts, functions)
                    answer = chunk.answer
                    yield chunk
                case TurnFinished(result, output):
                    last = _chunk(answer, output.last_parts, functions)
                    value = None if schema is None else _value(schema, last.answer, result)
                    warnings += await asyncio.to_thread(answer_warnings, prepared.structure, result)
                    yield replace(last, answer=replace(last.answer, value=value, result=result, warnings=warnings))


def _require_unconstrained(chat: ChatRequest, prepared: PreparedPrompt) -> None:
    budget = prepared.structure.form.budget
    if chat.tools.told or chat.schema is not None or (budget is not None and budget.tokens > 0):
        raise UsageError("grammar cannot be combined with a schema or tools, or with a reasoning budget", "leave out grammar")


def _chunk(before: ChatAnswer, parts: Sequence[OutputPart], functions: Mapping[str, PythonTool]) -> ChatChunk:
    answer = before.with_parts(parts, functions)
    deltas = [
        CallDelta(index, call.id, call.name, call.arguments[len(earlier.arguments) if earlier else 0 :])
        for index, (call, earlier) in enumerate(zip_longest(answer.calls, before.calls))
        if call != earlier
    ]
    return ChatChunk(answer.text[len(before.text) :], answer.thoughts[len(before.thoughts) :], answer, tuple(deltas))


def _value(schema: Schema, answer: ChatAnswer, result: Result) -> Any:
    if answer.calls or result.finish_reason is not FinishReason.STOP:
        return None
    try:
        with as_usage_error("the answer does not validate", "ask again, or describe the rule in the prompt"):
            return json.loads(answer.text) if isinstance(schema, Mapping) else schema.model_validate_json(answer.text)
    except UsageError as error:
        error.text, error.token_ids = answer.text, tuple(result.token_ids)
        raise
