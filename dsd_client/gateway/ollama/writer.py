"""Serialises /api/chat and /api/generate: one JSON object, or a stream with one on each line."""

import json
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime

from dsd_client.gateway.engine.generation import GenerationRequest
from dsd_client.gateway.engine.prompt_cuts import without_bos
from dsd_client.gateway.models.served_model import ServedModel
from dsd_client.gateway.ollama.requests import GenerateRequest, GenerationFields, OllamaChatRequest
from dsd_client.gateway.openai.log_probabilities import LogProbabilities
from dsd_client.gateway.protocol.errors import Failure
from dsd_client.gateway.protocol.events import ChunkEvent, CompletionEvent, Finished, IdleEvent, Prefilling, Stalled
from dsd_client.gateway.protocol.ollama_errors import ollama_error
from dsd_client.gateway.protocol.telemetry import Json, telemetry
from dsd_client.processing.images.prompt import without_images
from dsd_client.processing.output.output_parser import OutputPart, reasoning_in, text_in
from dsd_client.processing.output.tool_calls.parser import ToolCallFragment
from dsd_client.processing.results import Result, Token
from dsd_core.speculation.events import FinishReason

NDJSON = "application/x-ndjson"


class OllamaWriter:
    """Serialises the one completion of a request. Ollama sends each tool call whole, so its fragments are collected."""

    def __init__(self, request: GenerationFields, generation: GenerationRequest, asked_at: float) -> None:
        """`asked_at` is the `time.monotonic` at which the request arrived. Call it in a thread, since it copies the prompt."""
        self._request = request
        self._model = shown_name(request, generation.model)
        self._target = generation.model.client.target
        returns_context = isinstance(request, GenerateRequest) and not request.raw
        self._prompt = without_bos(without_images(generation.prompts[0]), self._target) if returns_context else None
        self._log_probabilities = LogProbabilities(generation.model.client.target.tokenizer, request.top_logprobs or 0)
        self._asked_at, self._prepared_at = asked_at, time.monotonic()
        self._fragments: list[ToolCallFragment] = []
        """The fragments of the call that is being generated."""

    def whole(self, answers: Sequence[Finished]) -> Json:
        [finished] = answers
        tokens = finished.result.tokens
        return self._body(finished.output.parts, tokens, is_last=True) | self._ending(finished)

    def write(self, event: CompletionEvent) -> bytes:
        match event:
            case ChunkEvent(delta=delta):
                body = self._body(delta.parts, delta.chunk.tokens)
                return encode_line(body) if _has_output(body) else b""
            case Finished():  # Some clients read no output from the line that is done.
                rest = self._body(event.output.last_parts, (), is_last=True)
                ending = encode_line(self._empty() | self._ending(event))
                return encode_line(rest) + ending if _has_output(rest) else ending
            case Prefilling():
                return encode_line(self._empty() | {"dsd": {"prefilled_tokens": event.done, "prompt_tokens": event.total}})
            case Stalled():
                return encode_line(self._empty() | {"dsd": event.as_json()})
            case IdleEvent():
                return encode_line(self._empty())
            case _:
                return b""

    def end(self) -> bytes:
        return b""

    @staticmethod
    def fail(failure: Failure) -> bytes:
        return encode_line({**ollama_error(failure)})

    def _empty(self) -> Json:
        return empty_response(self._request, self._model)

    def _body(self, parts: Sequence[OutputPart], tokens: Sequence[Token], *, is_last: bool = False) -> Json:
        body = self._empty()
        output = body.get("message", body)
        output["content" if "message" in body else "response"] = text_in(parts)
        if self._request.think is not False and (thinking := reasoning_in(parts)):
            output["thinking"] = thinking
        if calls := self._finished_calls(parts, is_last=is_last):
            output["tool_calls"] = calls
        if self._request.logprobs and tokens:
            body["logprobs"] = self._log_probabilities.of(tokens)
        return body

    def _finished_calls(self, parts: Sequence[OutputPart], *, is_last: bool) -> list[Json]:
        calls = []
        for fragment in (part for part in parts if isinstance(part, ToolCallFragment)):
            if fragment.name:
                calls += self._close_call()
            self._fragments.append(fragment)
        return calls + self._close_call() if is_last else calls

    def _close_call(self) -> list[Json]:
        """Return the open call, if any. One that the token limit has cut is dropped, since an app would run it."""
        fragments, self._fragments = self._fragments, []
        with suppress(ValueError, RecursionError):
            arguments = json.loads("".join(fragment.arguments for fragment in fragments))
            first = fragments[0]
            return [{"id": first.id, "function": {"index": first.index, "name": first.name, "arguments": arguments}}]
        return []

    def _ending(self, finished: Finished) -> Json:
        result, stats = finished.result, finished.result.stats
        return {
            "done": True,
            "done_reason": "stop" if result.finish_reason is FinishReason.STOP else "length",
            "total_duration": nanoseconds(time.monotonic() - self._asked_at),
            "load_duration": nanoseconds(self._prepared_at - self._asked_at),
            "prompt_eval_count": stats.prompt_tokens,
            "prompt_eval_duration": nanoseconds(stats.seconds_to_first_token),
            "eval_count": stats.new_tokens,
            "eval_duration": nanoseconds(stats.seconds - stats.seconds_to_first_token),
            "dsd": telemetry([finished]),
            **({} if self._prompt is None else {"context": [*self._prompt, *self._without_ending(result)]}),
        }

    def _without_ending(self, result: Result) -> list[int]:
        """Return a completion's token ids without its end token or stop string."""
        tokens = list(result.tokens)
        while tokens and result.finish_reason is FinishReason.STOP and not tokens[-1].text:
            tokens.pop()
        return [token.id for token in tokens]


def shown_name(request: GenerationFields, model: ServedModel) -> str:
    """Return the model's name as the request spells it, unless another model answers."""
    return request.model if request.model and model.is_called(request.model) else model.name


def empty_response(request: GenerationFields, model: str) -> Json:
    """Return a response to `request` without output, which is not done."""
    is_chat = isinstance(request, OllamaChatRequest)
    output: Json = {"message": {"role": "assistant", "content": ""}} if is_chat else {"response": ""}
    return {"model": model, "created_at": timestamp(time.time()), **output, "done": False}


def encode_line(content: Json) -> bytes:
    """Encode one line of a stream. The JSON is ASCII, because some clients treat U+2028 as a line break."""
    return json.dumps(content, separators=(",", ":")).encode() + b"\n"


def timestamp(unix_seconds: float) -> str:
    return datetime.fromtimestamp(unix_seconds, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def nanoseconds(seconds: float) -> int:
    """Convert a duration. It is at least 1, because apps divide by it."""
    return max(1, round(seconds * 1e9))


def _has_output(body: Json) -> bool:
    output = body.get("message", body)
    return "logprobs" in body or any(output.get(field) for field in ("content", "response", "thinking", "tool_calls"))
