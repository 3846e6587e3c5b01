"""Formats output for /v1/responses: a list of output items, and a stream event for each change to one."""

import time
import uuid
from collections.abc import Callable, Sequence
from copy import deepcopy
from typing import Any

from dsd_client.chat.messages import CUSTOM_INPUT
from dsd_client.chat.turn import TurnDelta
from dsd_client.gateway.http.sse import encode_typed_event
from dsd_client.gateway.openai.choices import usage
from dsd_client.gateway.openai.log_probabilities import LogProbabilities
from dsd_client.gateway.openai.schemas import TokenLogprob
from dsd_client.gateway.openai_responses.requests import ResponseRequest
from dsd_client.gateway.openai_responses.tools import DeclaredTool
from dsd_client.gateway.protocol.errors import Failure
from dsd_client.gateway.protocol.events import ChunkEvent, CompletionEvent, Finished, IdleEvent, Prefilling, Stalled
from dsd_client.gateway.protocol.telemetry import Json, telemetry
from dsd_client.processing.output.output_parser import OutputPart, ReasoningDelta
from dsd_client.processing.output.tool_calls.parser import ToolCallFragment, partial_arguments
from dsd_client.processing.results import Token
from dsd_core.speculation.events import FinishReason

PREFIXES = {"message": "msg", "function_call": "fc", "custom_tool_call": "ctc", "reasoning": "rs"}
TEXTS = {"message": "output_text", "reasoning": "reasoning_text"}
"""The type of an item's text parts and of their events, by the item's type."""


class OutputItemsWriter:
    """Serialises one /v1/responses result.

    `on_end` is called with the final body. If `logprobs` is given, text parts include their tokens' log-probabilities.
    `tools` tell which calls belong to a namespace or to a custom tool.
    """

    def __init__(
        self,
        request: ResponseRequest,
        model: str,
        on_end: Callable[[Json], None],
        logprobs: LogProbabilities | None = None,
        tools: Sequence[DeclaredTool] = (),
    ) -> None:
        self._tools = {tool.function.name: tool for tool in tools}
        self._arguments = ""
        """The JSON so far of the open call of a custom tool, without the part of its input that `_parsed_input` lacks."""
        self._parsed_input = ""
        self._on_end = on_end
        self._logprobs = logprobs
        self._pending: list[Token] = []
        """Tokens passed to the parser whose text it has not emitted yet."""
        self._body = _body(request, model)
        self._items: list[Json] = self._body["output"]
        self._open: Json | None = None
        """The output item that is still being generated, if any."""
        self._events: list[Json] = []
        self._sent = 0

    def whole(self, answers: Sequence[Finished]) -> Json:
        [finished] = answers
        for delta in finished.output.deltas:
            self._read(delta)
        self._finish(finished)
        return self._body

    def write(self, event: CompletionEvent) -> bytes:
        if not self._sent:
            self._emit("response.created", response=self._snapshot())
            self._emit("response.in_progress", response=self._snapshot())
        match event:
            case IdleEvent():  # Some clients ignore comments, and time out without real events.
                self._emit("response.in_progress", response=self._snapshot())
            case Prefilling():
                progress = {"prefilled_tokens": event.done, "prompt_tokens": event.total}
                self._emit("response.in_progress", response=self._snapshot(), dsd=progress)
            case Stalled():
                self._emit("response.in_progress", response=self._snapshot(), dsd=event.as_json())
            case ChunkEvent():
                self._read(event.delta)
            case Finished():
                self._finish(event)
                self._emit(f"response.{self._body['status']}", response=self._body)
        return self._flush_events()

    def end(self) -> bytes:
        return b""

    def fail(self, failure: Failure) -> bytes:
        error = failure.body["error"]
        # OpenAI's SDK raises on the first event's `error`, and Codex reads only the second.
        self._emit("error", code=error["code"], message=error["message"], param=error["param"], error=error)
        failed = {"status": "failed", "error": {"code": error["code"] or error["type"], "message": error["message"]}}
        self._emit("response.failed", response={**self._body, **failed})
        return self._flush_events()

    def resume(self, earlier: "OutputItemsWriter") -> None:
        """Go on with a stream that has announced its response, and no item yet."""
        self._sent, self._body["id"] = earlier._sent, earlier._body["id"]

    # -- items ---------------------------------------------------------------------------------------------------------------

    def _read(self, delta: TurnDelta) -> None:
        """Add a chunk to the output items. With log-probabilities that goes token by token, since parts record no tokens."""
        if self._logprobs is None:
            self._add_parts(delta.parts)
            return
        for index, parts in enumerate(delta.parts_by_token):
            self._pending += delta.chunk.tokens[index : index + 1]
            self._add_parts(parts)

    def _logprobs_of(self, text: str) -> list[TokenLogprob]:
        """Return the log-probabilities of the latest tokens, which make up `text`. Earlier ones were reasoning or tags."""
        if self._logprobs is None:
            return []
        start, characters = len(self._pending), 0
        # A token that left a character incomplete has no text, and belongs to the next.
        while start and (characters < len(text) or not self._pending[start - 1].text):
            start -= 1
            characters += len(self._pending[start].text)
        emitted, self._pending = self._pending[start:], []
        return self._logprobs.of(emitted)

    def _add_parts(self, parts: Sequence[OutputPart]) -> None:
        for part in parts:
            match part:
                case str():
                    self._add_text("message", part)
                case ReasoningDelta():
                    self._add_text("reasoning", part.text)
                case ToolCallFragment():
                    self._add_call(part)

    def _add_text(self, kind: str, text: str) -> None:
        if self._open is None or self._open["type"] != kind:
            fields = {"role": "assistant", "content": []} if kind == "message" else {"summary": [], "content": []}
            self._begin(kind, fields)
            self._items[-1]["content"].append(_text(kind, ""))
            self._emit_part("response.content_part.added", part=_text(kind, ""))
        [whole] = self._items[-1]["content"]
        whole["text"] += text
        more: Json = {"logprobs": self._logprobs_of(text)} if kind == "message" else {}
        if kind == "message":
            whole["logprobs"] += more["logprobs"]
        self._emit_part(f"response.{TEXTS[kind]}.delta", delta=text, **more)

    def _add_call(self, part: ToolCallFragment) -> None:
        if part.name:
            tool = self._tools.get(part.name)
            call = {"call_id": part.id, "name": tool.name if tool else part.name}
            call |= {"namespace": tool.namespace} if tool and tool.namespace else {}
            kind, text = ("custom_tool_call", "input") if tool and tool.is_custom else ("function_call", "arguments")
            self._begin(kind, {**call, text: ""})
            self._arguments = self._parsed_input = ""
        item = self._items[-1]
        if item["type"] == "custom_tool_call":
            if delta := self._more_input(part.arguments):
                item["input"] += delta
                self._emit_item("response.custom_tool_call_input.delta", delta=delta)
        elif part.arguments:
            item["arguments"] += part.arguments
            self._emit_item("response.function_call_arguments.delta", delta=part.arguments)

    def _more_input(self, fragment: str) -> str:
        """Return what a fragment of a custom tool's arguments adds to its input. Earlier text is not parsed again."""
        self._arguments += fragment
        parsed = str(partial_arguments(self._arguments).get(CUSTOM_INPUT, ""))
        delta = parsed[len(self._parsed_input) :]
        self._parsed_input += delta
        is_between_characters = partial_arguments(f"{self._arguments}~").get(CUSTOM_INPUT) == f"{parsed}~"
        if is_between_characters:
            self._arguments, self._parsed_input = f'{{"{CUSTOM_INPUT}": "', ""
        return delta

    def _begin(self, kind: str, more: Json) -> None:
        self._close("completed")
        self._open = {"id": f"{PREFIXES[kind]}_{uuid.uuid4().hex}", "type": kind, "status": "in_progress", **more}
        self._items.append(self._open)
        self._emit("response.output_item.added", output_index=len(self._items) - 1, item=deepcopy(self._open))

    def _close(self, status: str) -> None:
        item = self._open
        if item is None:
            return
        item["status"], kind = status, item["type"]
        if kind == "function_call":
            self._emit_item("response.function_call_arguments.done", name=item["name"], arguments=item["arguments"])
        elif kind == "custom_tool_call":
            self._emit_item("response.custom_tool_call_input.done", input=item["input"])
        else:
            [part] = item["content"]
            more: Json = {"logprobs": part["logprobs"]} if kind == "message" else {}
            self._emit_part(f"response.{TEXTS[kind]}.done", text=part["text"], **more)
            self._emit_part("response.content_part.done", part=deepcopy(part))
        self._emit("response.output_item.done", output_index=len(self._items) - 1, item=deepcopy(item))
        self._open = None

    def _finish(self, finished: Finished) -> None:
        self._add_parts(finished.output.last_parts)
        if not any(item["type"] != "reasoning" for item in self._items):
            self._add_text("message", "")
        is_whole = finished.result.finish_reason is FinishReason.STOP
        status = "completed" if is_whole else "incomplete"
        self._close(status)
        self._body |= {
            "status": status,
            "incomplete_details": None if is_whole else {"reason": "max_output_tokens"},
            "usage": _usage(finished, finished.output.thinking_tokens),
            "dsd": telemetry([finished]),
        }
        self._on_end(self._body)

    # -- events --------------------------------------------------------------------------------------------------------------

    def _emit(self, kind: str, **more: Any) -> None:
        self._events.append({"type": kind, **more})

    def _emit_item(self, kind: str, **more: Any) -> None:
        self._emit(kind, item_id=self._items[-1]["id"], output_index=len(self._items) - 1, **more)

    def _emit_part(self, event: str, **more: Any) -> None:
        self._emit_item(event, content_index=0, **more)

    def _snapshot(self) -> Json:
        return {**self._body, "output": deepcopy(self._items)}

    def _flush_events(self) -> bytes:
        """Number, encode and clear the pending events."""
        numbered = [{**event, "sequence_number": number} for number, event in enumerate(self._events, self._sent)]
        self._sent += len(numbered)
        self._events.clear()
        return b"".join(map(encode_typed_event, numbered))


def _text(kind: str, text: str) -> Json:
    return {"type": TEXTS[kind], "text": text, **({"annotations": [], "logprobs": []} if kind == "message" else {})}


def _body(request: ResponseRequest, model: str) -> Json:
    """Return the initial response body, with the fields that are known before generation."""
    form = request.text and request.text.format
    return {
        "id": f"resp_{uuid.uuid4().hex}",
        "object": "response",
        "created_at": int(time.time()),
        "status": "in_progress",
        "error": None,
        "incomplete_details": None,
        "instructions": request.instructions,
        "max_output_tokens": request.max_output_tokens,
        "metadata": request.metadata or {},
        "model": model,
        "output": [],
        "parallel_tool_calls": request.parallel_tool_calls is not False,
        "previous_response_id": request.previous_response_id,
        "reasoning": {"effort": request.reasoning and request.reasoning.effort, "summary": None},
        "store": request.store is not False,
        "temperature": request.temperature,
        "text": {"format": form.model_dump(by_alias=True, exclude_none=True) if form else {"type": "text"}},
        "tool_choice": request.model_dump(include={"tool_choice"}, exclude_none=True).get("tool_choice", "auto"),
        "tools": [tool.model_dump() for tool in request.tools or ()],
        "top_logprobs": request.best_tokens or 0,
        "top_p": request.top_p,
        "truncation": request.truncation or "disabled",
        "usage": None,
    }


def _usage(finished: Finished, thinking_tokens: int) -> Json:
    total = usage([finished], 1, thinking_tokens)
    return {
        "input_tokens": total["prompt_tokens"],
        "input_tokens_details": {**total["prompt_tokens_details"], "cache_write_tokens": 0},
        "output_tokens": total["completion_tokens"],
        "output_tokens_details": total["completion_tokens_details"],
        "total_tokens": total["total_tokens"],
    }
