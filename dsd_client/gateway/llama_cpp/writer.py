"""Serialises /completion and /infill as llama.cpp's server does."""

from collections.abc import Sequence
from typing import Any

from dsd_client.gateway.http.sse import KEEP_ALIVE, encode_event, encode_stall
from dsd_client.gateway.llama_cpp.requests import NativeFields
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
from dsd_client.gateway.protocol.telemetry import Json, telemetry
from dsd_client.processing.results import Stats
from dsd_core.speculation.events import FinishReason


class NativeWriter:
    """Serialises one completion as an object, and several as a list. In a stream, each ends with an event without content."""

    def __init__(self, request: NativeFields, model: str) -> None:
        self._request = request
        self._model = model

    def whole(self, answers: Sequence[Finished]) -> Json | list[Json]:
        bodies = [self._body(finished, finished.result.text) for finished in answers]
        return bodies[0] if len(bodies) == 1 else bodies

    def write(self, event: CompletionEvent) -> bytes:
        match event:
            case Started() | IdleEvent() | Encoding() | Prefilling():
                return KEEP_ALIVE
            case Stalled():
                return encode_stall(event.reason)
            case ChunkEvent():
                chunk = event.chunk
                return encode_event({"index": event.index, "content": chunk.text, "tokens": chunk.token_ids, "stop": False})
            case Finished():
                return encode_event(self._body(event, ""))

    def end(self) -> bytes:
        return b""

    def fail(self, failure: Failure) -> bytes:
        return encode_event(failure.body)

    def _body(self, finished: Finished, content: str) -> Json:
        result, stats = finished.result, finished.result.stats
        word = result.stop_string if result.stop_string in self._request.stops else None
        body = {
            "index": finished.index,
            "content": content,
            "model": self._model,
            "stop": True,
            "stop_type": "word" if word else "eos" if result.finish_reason is FinishReason.STOP else "limit",
            "stopping_word": word or "",
            "truncated": bool(finished.truncated),
            "tokens_evaluated": stats.prompt_tokens,
            "tokens_predicted": stats.new_tokens,
            "tokens_cached": stats.cached_tokens,
            "timings": _timings(stats),
            "dsd": telemetry([finished]),
        }
        if not self._request.response_fields:
            return body
        return {path: value for path in self._request.response_fields if (value := _at(body, path)) is not None}


def _timings(stats: Stats) -> Json:
    phases = {
        "prompt": (stats.prompt_tokens - stats.cached_tokens, stats.seconds_to_first_token),
        "predicted": (stats.new_tokens, stats.seconds - stats.seconds_to_first_token),
    }
    timings: Json = {"cache_n": stats.cached_tokens}
    for phase, (tokens, seconds) in phases.items():
        timings[f"{phase}_n"] = tokens
        timings[f"{phase}_ms"] = 1000 * seconds
        timings[f"{phase}_per_token_ms"] = 1000 * seconds / tokens if tokens else 0.0
        timings[f"{phase}_per_second"] = tokens / seconds if seconds > 0 else 0.0
    return timings


def _at(body: Any, path: str) -> Any:
    for name in path.split("/"):
        body = body.get(name) if isinstance(body, dict) else None
    return body
