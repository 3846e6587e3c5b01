"""Collects the events of a streamed chat completion into an answer. It has no clock and does no I/O."""

import json
import re
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import groupby
from typing import Any, NamedTuple

from dsd_client.chat_store.records import Answer, Output

MIN_RATE_SECONDS = 0.2
"""The time of decoding after which a running answer shows its speed, since accepted drafts arrive in bursts."""
STATS = (
    "new_tokens", "prompt_tokens", "cached_tokens", "cache_note", "truncated", "reasoning_closed",
    "tokens_per_second", "decode_tokens_per_second", "seconds_to_first_token", "acceptance", "relaxed_note",
)  # fmt: skip
"""The fields of a response's `dsd` object that an answer keeps."""
PROGRESS = re.compile(r": (encode|prefill) (\d+)/(\d+)(?:\n: (.*))?")
STALL = ": waiting: "


class Piece(NamedTuple):
    """A text whose tokens have one origin, such as "accepted", or "" if it is unknown."""

    origin: str
    text: str


class Position(NamedTuple):
    """The numbers of pieces that a reader has had."""

    content: int = 0
    reasoning: int = 0


class ArrivingAnswer:
    """An answer that grows. Each reader keeps a `Position`, so an event costs the same however long the answer is.

    Its `finish` stays "interrupted" until the completion says otherwise, so what is saved in mid-stream is already correct.
    """

    def __init__(self, earlier: Answer, started_at: float) -> None:
        """`earlier` is the beginning of an answer that is continued, and otherwise empty. Times are in seconds."""
        self.progress: dict[str, Any] = {}
        """The state while no text arrives: `prefill` with `step`, `done`, `total` and `note`, or `stall` with the reason."""
        self._earlier = earlier
        self._state = Answer(stats=earlier.stats, route=earlier.route)
        self._content: list[Piece] = []
        self._reasoning: list[Piece] = []
        self._pending = deque[Piece]()
        """The tokens whose text has not arrived. That of tags such as </think> never does."""
        self._started_at = started_at
        self._tokens = 0
        self._first_chunk: tuple[float, int] | None = None
        """The first chunk's arrival time and token count, from which the decode speed is measured."""

    @property
    def position(self) -> Position:
        return Position(len(self._content), len(self._reasoning))

    @property
    def has_grown(self) -> bool:
        return any(self.position)

    def since(self, position: Position) -> Answer:
        """Return the text after `position`, with the present value of the other fields."""
        content = _output(self._content[position.content :])
        return replace(self._state, content=content, reasoning=_output(self._reasoning[position.reasoning :]))

    def whole(self) -> Answer:
        return self._earlier.extended(self.since(Position()))

    def fail(self, error: Mapping[str, Any]) -> None:
        """End the answer with the `error` of a response."""
        kept = {name: error[name] for name in ("message", "code", "longer_context") if name in error}
        self._state = replace(self._state, error=kept)

    def stop(self) -> None:
        """End the answer at the user's wish, unless it has ended already."""
        if self._state.finish == "interrupted" and not self._state.error:
            self._state = replace(self._state, finish="stopped")

    def read(self, events: bytes, now: float) -> None:
        """Take whole server-sent events of /v1/chat/completions."""
        for event in events.decode().split("\n\n"):
            if event.startswith("data: {"):
                self._read_chunk(json.loads(event.removeprefix("data: ")), now)
            elif found := PROGRESS.fullmatch(event):
                self.progress = {"prefill": {"step": found[1], "done": int(found[2]), "total": int(found[3]), "note": found[4]}}
            elif event.startswith(STALL):
                self.progress = {"stall": event.removeprefix(STALL)}
            elif event == ": resumed":
                self.progress = {}

    def _read_chunk(self, chunk: Mapping[str, Any], now: float) -> None:
        self.progress = {}
        if "error" in chunk:
            self.fail(chunk["error"])
            return
        if "context_length" in chunk:  # It tells later whether the context or a limit of tokens has cut the answer.
            self._state = replace(self._state, stats={**self._state.stats, **chunk})
            return
        choice = chunk["choices"][0] if chunk["choices"] else {}
        delta, about = choice.get("delta", {}), chunk.get("dsd", {})
        self._pending.extend(Piece(token["origin"], token["text"]) for token in about.get("tokens", ()))
        self._reasoning += self._pieces_of(delta.get("reasoning_content") or "")
        self._content += self._pieces_of(delta.get("content") or "")
        finish = choice.get("finish_reason") or self._state.finish
        route = tuple(about.get("route", self._state.route))
        stats = self._stats(about, now) | ({"model": chunk["model"]} if "model" in chunk else {})
        self._state = replace(self._state, finish=finish, route=route, stats=stats)

    def _pieces_of(self, text: str) -> list[Piece]:
        """Split `text` by origin, and consume the pending tokens that produced it."""
        if not text:
            return []
        skipped = "".join(token.text for token in self._pending).find(text)
        if skipped < 0:  # The text was held back from tokens that are already consumed.
            return [Piece("", text)]
        self._consume(skipped)
        return self._consume(len(text))

    def _consume(self, characters: int) -> list[Piece]:
        pieces = []
        while characters > 0:
            origin, text = self._pending.popleft()
            if text:
                pieces.append(Piece(origin, text[:characters]))
            if len(text) > characters:
                self._pending.appendleft(Piece(origin, text[characters:]))
            characters -= len(text)
        return pieces

    def _stats(self, about: Mapping[str, Any], now: float) -> dict[str, Any]:
        earlier_tokens = self._earlier.stats.get("new_tokens", 0)
        if "new_tokens" in about:
            stats = {name: about[name] for name in STATS if name in about}
            stats["new_tokens"] += earlier_tokens
            if "prompt_tokens" in stats:  # The beginning of a continued answer was part of the prompt.
                stats["prompt_tokens"] -= earlier_tokens
            return stats
        if not about.get("tokens"):
            return dict(self._state.stats)
        self._tokens += len(about["tokens"])
        self._first_chunk = self._first_chunk or (now, self._tokens)
        first_at, first_tokens = self._first_chunk
        decode_seconds = now - first_at
        return {
            "new_tokens": earlier_tokens + self._tokens,
            "tokens_per_second": self._tokens / max(now - self._started_at, MIN_RATE_SECONDS),
            "decode_tokens_per_second": 0
            if decode_seconds < MIN_RATE_SECONDS
            else (self._tokens - first_tokens) / decode_seconds,
        }


def with_all_origins(answer: Answer) -> Answer:
    """Return an answer whose runs of origins cover its texts, so that more can follow. The terminal stores none."""

    def covered(output: Output) -> Output:
        missing = _utf16_length(output.text) - sum(length for _, length in output.origins)
        return replace(output, origins=(*output.origins, ("", missing))) if missing > 0 else output

    return replace(answer, content=covered(answer.content), reasoning=covered(answer.reasoning))


def _output(pieces: Sequence[Piece]) -> Output:
    runs = [(origin, "".join(piece.text for piece in run)) for origin, run in groupby(pieces, lambda piece: piece.origin)]
    return Output("".join(text for _, text in runs), tuple((origin, _utf16_length(text)) for origin, text in runs))


def _utf16_length(text: str) -> int:
    """Return the length of `text` as JavaScript counts it."""
    return len(text.encode("utf-16-le", "surrogatepass")) // 2
