"""Serialises /v1/messages: a list of content blocks, and a stream event for each change to one."""

import uuid
from collections.abc import Sequence
from typing import Any

from dsd_client.gateway.anthropic.requests import MessagesRequest
from dsd_client.gateway.anthropic.schemas import MessageUsage, StopReason
from dsd_client.gateway.engine.generation import GenerationRequest
from dsd_client.gateway.http.sse import encode_typed_event
from dsd_client.gateway.protocol.anthropic_errors import error_body
from dsd_client.gateway.protocol.errors import Failure
from dsd_client.gateway.protocol.events import ChunkEvent, CompletionEvent, Finished, IdleEvent, Prefilling, Stalled
from dsd_client.gateway.protocol.telemetry import Json, telemetry
from dsd_client.processing.output.output_parser import OutputPart, ReasoningDelta
from dsd_client.processing.output.tool_calls.parser import ToolCallFragment, partial_arguments
from dsd_client.processing.results import Result
from dsd_core.speculation.events import FinishReason

SIGNATURE = "unsigned"
"""The signature of every thinking block. It is never checked, but clients drop a block that has none from their history."""


class MessageWriter:
    """Serialises the one completion of a /v1/messages request."""

    def __init__(self, request: MessagesRequest, generation: GenerationRequest, model: str, context_length: int) -> None:
        self._request = request
        self._shows_thinking = request.shows_thinking or generation.output_format.continues_reasoning
        self._prompt_tokens = len(generation.prompts[0])
        self._context_length = context_length
        self._blocks: list[Json] = []
        self._open: str | None = None
        """The type of the last block while it is being generated."""
        self._arguments = ""
        """The JSON of the open tool_use block so far."""
        self._message: Json = {
            "id": f"msg_{uuid.uuid4().hex}",
            "type": "message",
            "role": "assistant",
            "model": model,
            "content": [],
            "stop_reason": None,
            "stop_sequence": None,
            "usage": self._usage(cached=0, generated=0),  # message_delta corrects it.
        }
        self._events: list[Json] = [{"type": "message_start", "message": self._message}]

    def whole(self, answers: Sequence[Finished]) -> Json:
        [finished] = answers
        self._add_parts(finished.output.parts)
        stop, usage = self._finish(finished)
        return {**self._message, "content": self._blocks, **stop, "usage": usage, "dsd": telemetry(answers)}

    def write(self, event: CompletionEvent) -> bytes:
        match event:
            case IdleEvent():
                self._emit("ping")
            case Prefilling():
                self._emit("ping", dsd={"prefilled_tokens": event.done, "prompt_tokens": event.total})
            case Stalled():
                self._emit("ping", dsd=event.as_json())
            case ChunkEvent():
                self._add_parts(event.delta.parts)
            case Finished():
                self._add_parts(event.output.last_parts)
                stop, usage = self._finish(event)
                self._emit("message_delta", delta=stop, usage=usage, dsd=telemetry([event]))
                self._emit("message_stop")
        events, self._events = self._events, []
        return b"".join(map(encode_typed_event, events))

    def end(self) -> bytes:
        return b""

    @staticmethod
    def fail(failure: Failure) -> bytes:
        return encode_typed_event(error_body(failure))

    def resume(self, earlier: "MessageWriter") -> None:
        """Go on with a stream that has its `message_start`, and no content yet."""
        self._events.clear()

    def _add_parts(self, parts: Sequence[OutputPart]) -> None:
        for part in parts:
            match part:
                case str():
                    self._add_text("text", part)
                case ReasoningDelta() if self._shows_thinking:
                    self._add_text("thinking", part.text)
                case ReasoningDelta():  # Some models cannot switch reasoning off. The stream must not fall silent meanwhile.
                    self._emit("ping")
                case ToolCallFragment():
                    self._add_call(part)

    def _add_text(self, kind: str, text: str) -> None:
        if self._open != kind:
            self._begin({"type": kind, kind: "", **({"signature": ""} if kind == "thinking" else {})})
        self._blocks[-1][kind] += text
        self._emit_delta({"type": f"{kind}_delta", kind: text})

    def _add_call(self, part: ToolCallFragment) -> None:
        if part.name:
            self._begin({"type": "tool_use", "id": f"toolu_{part.id.removeprefix('call_')}", "name": part.name, "input": {}})
        if part.arguments:
            self._arguments += part.arguments
            self._emit_delta({"type": "input_json_delta", "partial_json": part.arguments})

    def _begin(self, block: Json) -> None:
        self._close()
        self._open, self._arguments = block["type"], ""
        self._blocks.append(block)
        self._emit("content_block_start", index=len(self._blocks) - 1, content_block=dict(block))

    def _close(self) -> None:
        if self._open == "thinking":
            self._blocks[-1]["signature"] = SIGNATURE
            self._emit_delta({"type": "signature_delta", "signature": SIGNATURE})
        elif self._open == "tool_use":
            self._blocks[-1]["input"] = partial_arguments(self._arguments)
        if self._open is not None:
            self._emit("content_block_stop", index=len(self._blocks) - 1)
        self._open = None

    def _finish(self, finished: Finished) -> tuple[Json, MessageUsage]:
        """Close the last block, and return the fields that say why the message ended, and its usage."""
        self._close()
        result, output = finished.result, finished.output
        reason = self._stop_reason(result, has_calls=output.has_calls)
        stop = {"stop_reason": reason, "stop_sequence": result.stop_string if reason == "stop_sequence" else None}
        return stop, self._usage(result.stats.cached_tokens, result.stats.new_tokens, output.thinking_tokens)

    def _stop_reason(self, result: Result, *, has_calls: bool) -> StopReason:
        generated = result.stats.new_tokens
        if result.finish_reason is not FinishReason.STOP:
            is_full = generated < self._request.max_tokens and self._prompt_tokens + generated >= self._context_length
            return "model_context_window_exceeded" if is_full else "max_tokens"
        if has_calls:
            return "tool_use"
        return "stop_sequence" if result.stop_string in (self._request.stop_sequences or ()) else "end_turn"

    def _usage(self, cached: int, generated: int, thinking_tokens: int = 0) -> MessageUsage:
        return {
            "input_tokens": self._prompt_tokens - cached,
            "cache_read_input_tokens": cached,
            "cache_creation_input_tokens": 0,  # Every prompt is cached, whatever its cache_control says.
            "output_tokens": generated,
            "output_tokens_details": {"thinking_tokens": thinking_tokens},
        }

    def _emit(self, kind: str, **more: Any) -> None:
        self._events.append({"type": kind, **more})

    def _emit_delta(self, delta: Json) -> None:
        self._emit("content_block_delta", index=len(self._blocks) - 1, delta=delta)
