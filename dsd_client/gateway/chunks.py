"""Server-sent event encoding, and the streamed chunks of the chat and text completion routes."""

import json
from collections.abc import Sequence
from typing import Any, Protocol

from dsd_client.gateway.answers import ChunkEvent, CompletionEvent, Finished, GenerationRequest, IdleEvent, Prefilling, Started
from dsd_client.gateway.errors import Failure
from dsd_client.gateway.forms import ChoiceFormatter, origins, telemetry, usage
from dsd_client.gateway.requests import Asked
from dsd_client.gateway.responses import Usage

DONE = b"data: [DONE]\n\n"
KEEP_ALIVE = b": keep-alive\n\n"


class ResponseWriter(Protocol):
    """Serialises the completions of one request, as a single body or as server-sent events."""

    def whole(self, answers: Sequence[Finished]) -> Any: ...

    def write(self, event: CompletionEvent) -> bytes: ...

    def end(self) -> bytes: ...

    def fail(self, failure: Failure) -> bytes:
        """Encode the error event that ends a stream which has already started."""
        ...


class ChoicesWriter:
    """Serialises the responses of /v1/chat/completions and /v1/completions."""

    def __init__(self, question: GenerationRequest, form: ChoiceFormatter, request: Asked) -> None:
        self._question = question
        self._form = form
        self._request = request
        self._finished: list[Finished] = []

    def whole(self, answers: Sequence[Finished]) -> Any:
        tokens = [token for one in answers for token in one.result.tokens] if self._request.dsd.tokens else None
        about = telemetry(answers) | (origins(tokens) if tokens is not None else {})
        return {**self._form.whole(answers), "usage": self._usage(answers), "dsd": about}

    def write(self, event: CompletionEvent) -> bytes:
        match event:
            case Started():
                return b""
            case IdleEvent():
                return KEEP_ALIVE
            case Prefilling():  # A comment, because clients expect a choice in every chunk.
                return f": prefill {event.done}/{event.total}\n\n".encode()
            case ChunkEvent():
                return self._chunk(self._form.part(event), origins(event.chunk.tokens) if self._request.dsd.tokens else None)
            case Finished():
                self._finished.append(event)
                is_last = len(self._finished) == self._question.answers
                return self._chunk(self._form.end(event), telemetry(self._finished) if is_last else None)

    def end(self) -> bytes:
        if not self._request.include_usage:
            return DONE
        return encode_event({**self._form.envelope(), "choices": [], "usage": self._usage(self._finished)}) + DONE

    def fail(self, failure: Failure) -> bytes:
        return encode_event(failure.body)

    def _usage(self, answers: Sequence[Finished]) -> Usage:
        return usage(answers, self._question.choices, self._form.thinking_tokens)

    def _chunk(self, choice: dict[str, Any], dsd: dict[str, Any] | None) -> bytes:
        # With include_usage, OpenAI specifies a null usage in every chunk but the last.
        usage = {"usage": None} if self._request.include_usage else {}
        return encode_event({**self._form.envelope(), "choices": [choice], **usage, **({"dsd": dsd} if dsd else {})})


def encode_event(content: Any) -> bytes:
    """Encode `content` as a server-sent event. The JSON is ASCII, because some clients treat U+2028 as a line break."""
    return b"data: " + json.dumps(content, separators=(",", ":")).encode() + b"\n\n"
