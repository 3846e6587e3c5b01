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
from dsd_client.chat.old_reasoning import TokenLimits
from dsd_client.chat.request import prepare_chat
from dsd_client.chat.tools.functions import PythonTool
from dsd_client.chat.truncation import truncated_length
from dsd_client.processing.output.answer_reserve import answer_warnings
from dsd_client.processing.output.output_parser import OutputPart
from dsd_client.processing.results import Result
from dsd_client.sdk.chat_answer import CallDelta, ChatAnswer, ChatChunk
from dsd_client.swarm.arguments import Request, RequestOptions
from dsd_client.swarm.capacity import reduced_capacity
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.conversation_options import MAX_NEW_TOKENS, ConversationOptions, Schema, definition_of
from dsd_client.swarm.deadline import Deadline
from dsd_core.errors import OutOfCapacity, TimedOut, UsageError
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
    truncates: bool = False,
    deadline: Deadline | None = None,
    **options: Unpack[RequestOptions],
) -> AsyncGenerator[ChatChunk, None]:
    """Stream one chat completion, whose calls are not run. A running `deadline` replaces the option `timeout`."""
    request = Request.of(max_new_tokens, stop, options, client.target.sampling)
    deadline = deadline or Deadline(request.timeout)
    text = ""
    chunks = _chat(
        client, documents, messages, tools, tool_choice, template or {}, request.max_new_tokens, request.stop, request.options,
        truncates=truncates,
    )  # fmt: skip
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


async def _chat(
    client: SwarmClient,
    documents: Extractor,
    messages: Sequence[ChatMessage],
    tools: Sequence[Tool],
    tool_choice: str | Tool | None,
    template: Mapping[str, Any],
    max_new_tokens: int | None,
    stop: Sequence[str],
    options: ConversationOptions,
    *,
    truncates: bool = False,
) -> AsyncGenerator[ChatChunk, None]:
    """Stream a chat completion for `Client.stream_chat`. The last chunk holds the whole completion and its result."""
    schema = options.get("schema")
    definition = None if schema is None else definition_of(schema)
    choice, functions = read_tools(tools, tool_choice)
    turns, context = await asyncio.to_thread(read_messages, messages), client.target.shape.max_positions
    warnings = tuple[str, ...]()
    if has_documents(turns):
        turns, warnings = await with_document_texts(turns, documents, options.get("caller", ""))
    token_cache = client.token_cache(options.get("caller", ""))
    limits = None
    if truncates:
        context = await client.context_length()
        limits = TokenLimits(context, truncated_length(context, max_new_tokens), max_new_tokens)
    with as_usage_error("the tools, schema or template cannot be put into a prompt", "use only what JSON can hold"):
        request = await prepare_chat(
            client, turns, choice, definition, template, limits=limits, context=context, token_cache=token_cache
        )
    is_bounded = request.form.budget is not None and request.form.budget.tokens > 0
    if (choice.told or schema is not None or is_bounded) and options.get("grammar"):
        raise UsageError("grammar cannot be combined with a schema or tools, or with a reasoning budget", "leave out grammar")
    reader = request.reader()
    answer = ChatAnswer(warnings=warnings, dropped_messages=request.dropped_messages, _has_schema=schema is not None)
    free_context = max(1, await client.context_length() - len(request.prompt))
    floor = min(MAX_NEW_TOKENS, free_context) if max_new_tokens is None else max_new_tokens
    budget = max(floor, await client.default_max_tokens(len(request.prompt))) if max_new_tokens is None else floor
    own: ConversationOptions = {**options, "schema": None, "grammar": options.get("grammar") or request.grammar}
    own["is_tool_step"] = request.is_tool_step
    own["boundaries"] = options.get("boundaries") or request.boundaries
    result: Result | None = None
    while result is None:
        generation = client.open_request(
            request.prompt,
            max_new_tokens=budget,
            stop=(*stop, *request.stop),
            marks=request.marks,
            structure=request.structure,
            settings=request.settings,
            **own,
        )
        try:
            async with generation as running:
                async for chunk in running:
                    if parts := reader.read(chunk.tokens, chunk.rest):
                        yield (update := _chunk(answer, parts, functions))
                        answer = update.answer
                result = running.result
        except OutOfCapacity as full:
            budget = reduced_capacity(full, budget, floor)
    last = _chunk(answer, reader.flush(), functions)
    value = None if schema is None else _value(schema, last.answer, result)
    warnings += await asyncio.to_thread(answer_warnings, request.structure, result)
    yield replace(last, answer=replace(last.answer, value=value, result=result, warnings=warnings))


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
