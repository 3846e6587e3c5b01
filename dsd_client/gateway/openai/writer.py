"""Serialises /v1/chat/completions and /v1/completions, as one body or as streamed chunks."""

from collections.abc import Sequence
from typing import Any

from dsd_client.gateway.engine.generation import GenerationRequest
from dsd_client.gateway.http.sse import KEEP_ALIVE, encode_event, encode_stall
from dsd_client.gateway.openai.choices import ChoiceFormatter, usage
from dsd_client.gateway.openai.requests import Asked
from dsd_client.gateway.openai.schemas import Usage
from dsd_client.gateway.protocol.errors import Failure
from dsd_client.gateway.protocol.events import (
    ChunkEvent,
    CompletionEvent,
    Encoding,
    Finished,
    IdleEvent,
    Prefilling,
    Stalled,
    Started,
)
from dsd_client.gateway.protocol.telemetry import origins, telemetry

DONE = b"data: [DONE]\n\n"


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
            case Started() | IdleEvent():  # Opening the stream during the prefill takes that work out of the TTFT.
                return KEEP_ALIVE
            case Prefilling():  # A comment, because clients expect a choice in every chunk.
                return f": prefill {event.done}/{event.total}\n\n".encode()
            case Encoding():
                note = f": {event.slowness}\n" if event.slowness else ""
                return f": encode {event.done}/{event.total}\n{note}\n".encode()
            case Stalled():
                return encode_stall(event.reason)
            case ChunkEvent():
                about = {**origins(event.chunk.tokens), "route": event.chunk.route} if self._request.dsd.tokens else None
                return self._chunk(self._form.part(event), about)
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
        return usage(answers, self._question.choices, sum(answer.output.thinking_tokens for answer in answers))

    def _chunk(self, choice: dict[str, Any], dsd: dict[str, Any] | None) -> bytes:
        # With include_usage, OpenAI specifies a null usage in every chunk but the last.
        usage = {"usage": None} if self._request.include_usage else {}
        return encode_event({**self._form.envelope(), "choices": [choice], **usage, **({"dsd": dsd} if dsd else {})})
