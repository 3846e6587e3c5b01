"""Formats output as OpenAI chat completions or legacy text completions, either complete or as streamed chunks."""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any, Protocol

from dsd_client.chat.turn import ParsedOutput
from dsd_client.gateway.openai.log_probabilities import LogProbabilities, prompt_offsets
from dsd_client.gateway.openai.schemas import (
    AssistantMessage,
    ChatChoice,
    ChatCompletion,
    ChatLogprobs,
    Completion,
    FinishReason,
    Usage,
)
from dsd_client.gateway.protocol.events import ChunkEvent, Finished
from dsd_client.processing.output.output_parser import OutputPart, reasoning_in, text_in
from dsd_client.processing.output.tool_calls.parser import ToolCallFragment
from dsd_client.processing.results import PromptScores, Token
from dsd_core.speculation import events

Json = dict[str, Any]


class ChoiceFormatter(Protocol):
    """Formats each completion of a request as an entry of OpenAI's `choices`."""

    def part(self, said: ChunkEvent) -> Json: ...

    def end(self, finished: Finished) -> Json: ...

    def whole(self, answers: Sequence[Finished]) -> Any: ...

    def envelope(self) -> Json: ...


@dataclass(slots=True)
class Envelope:
    """The fields repeated in every chunk of a response: its id, model and creation time."""

    id: str
    model: str
    created: int = field(default_factory=lambda: int(time.time()))

    def of(self, kind: str) -> Json:
        return {"id": self.id, "object": kind, "created": self.created, "model": self.model}


@dataclass(slots=True)
class ChatFormatter:
    """Formats the choices of /v1/chat/completions.

    `logprobs` is the number of top tokens to report per position; None disables log-probabilities.
    """

    about: Envelope
    tokenizer: Any
    logprobs: int | None
    is_plain: bool
    """Whether the output can have neither reasoning nor tool calls."""
    _begun: set[int] = field(default_factory=set)

    def envelope(self) -> Json:
        return self.about.of("chat.completion.chunk")

    def part(self, said: ChunkEvent) -> Json:
        delta = {"content": said.chunk.text} if self.is_plain else _delta(said.delta.parts)
        if said.index not in self._begun:
            self._begun.add(said.index)
            delta = {"role": "assistant", **delta}
        return {"index": said.index, "delta": delta, "logprobs": self._logprobs(said.chunk.tokens), "finish_reason": None}

    def end(self, finished: Finished) -> Json:
        rest = () if self.is_plain else finished.output.last_parts
        return {
            "index": finished.index,
            "delta": _delta(rest) if rest else {},
            "logprobs": None,
            "finish_reason": _reason(finished, has_called=finished.output.has_calls),
        }

    def whole(self, answers: Sequence[Finished]) -> ChatCompletion:
        return {**self.about.of("chat.completion"), "choices": [self._choice(answer) for answer in answers]}  # type: ignore[typeddict-item]

    def _choice(self, finished: Finished) -> ChatChoice:
        message: AssistantMessage = {"role": "assistant", "content": finished.result.text, "refusal": None}
        if not self.is_plain:
            message |= _message_fields(finished.output)
        return {
            "index": finished.index,
            "message": message,
            "logprobs": self._logprobs(finished.result.tokens),
            "finish_reason": _reason(finished, has_called="tool_calls" in message),
        }

    def _logprobs(self, tokens: Sequence[Token]) -> ChatLogprobs | None:
        if self.logprobs is None or not tokens:
            return None
        return {"content": LogProbabilities(self.tokenizer, self.logprobs).of(tokens), "refusal": None}


@dataclass(slots=True)
class CompletionFormatter:
    """Formats the choices of /v1/completions.

    `logprobs` is as in `ChatFormatter`. `echoed` holds the prompt text to prepend to each choice, and is empty without `echo`.
    """

    about: Envelope
    tokenizer: Any
    logprobs: int | None
    echoed: Sequence[str] = ()
    _offsets: dict[int, int] = field(default_factory=dict)
    """Number of characters emitted so far, by choice index."""

    thinking_tokens = 0

    def envelope(self) -> Json:
        return self.about.of("text_completion")

    def part(self, said: ChunkEvent) -> Json:
        return {**self._choice(said.index, said.chunk.text, said.chunk.tokens, said.scores), "finish_reason": None}

    def end(self, finished: Finished) -> Json:
        return {"index": finished.index, "text": "", "logprobs": None, "finish_reason": _reason(finished)}

    def whole(self, answers: Sequence[Finished]) -> Completion:
        choices = [
            {**self._choice(one.index, one.result.text, one.result.tokens, one.scores), "finish_reason": _reason(one)}
            for one in answers
        ]
        return {**self.about.of("text_completion"), "choices": choices}  # type: ignore[typeddict-item]

    def _choice(self, index: int, text: str, tokens: Sequence[Token], scores: PromptScores | None) -> Json:
        """Format the next output of a choice. The first begins with any echoed prompt."""
        prompt = self.echoed[index] if self.echoed and index not in self._offsets else ""
        start = self._offsets.get(index, len(prompt))
        self._offsets[index] = start + len(text)
        logprobs = None
        if self.logprobs is not None and (tokens or scores):
            scored = scores.tokens if scores else ()
            offsets = prompt_offsets(self.tokenizer, [token.id for token in scored], prompt) if scored else []
            offsets += list(accumulate((len(token.text) for token in tokens), initial=start))[:-1]
            logprobs = LogProbabilities(self.tokenizer, self.logprobs).columns([*scored, *tokens], offsets)
        return {"index": index, "text": prompt + text, "logprobs": logprobs}


def usage(answers: Sequence[Finished], choices: int, thinking_tokens: int = 0) -> Usage:
    """Return the token usage of a request. Each prompt counts once, regardless of the number of choices."""
    prompt = sum(finished.result.stats.prompt_tokens for finished in answers if finished.index % choices == 0)
    new = sum(finished.result.stats.new_tokens for finished in answers)
    cached = sum(finished.result.stats.cached_tokens for finished in answers if finished.index % choices == 0)
    return {
        "prompt_tokens": prompt,
        "completion_tokens": new,
        "total_tokens": prompt + new,
        "prompt_tokens_details": {"cached_tokens": cached},
        "completion_tokens_details": {"reasoning_tokens": thinking_tokens},
    }


def _reason(finished: Finished, *, has_called: bool = False) -> FinishReason:
    if finished.result.finish_reason is not events.FinishReason.STOP:
        return "length"
    return "tool_calls" if has_called else "stop"


def _delta(parts: Sequence[OutputPart]) -> Json:
    """Merge parsed output into the `delta` of one chunk: reasoning, content and tool call fragments."""
    text, reasoning = text_in(parts), reasoning_in(parts)
    calls = dict[int, Json]()
    for part in parts:
        if isinstance(part, ToolCallFragment):
            beginning = {"id": part.id, "type": "function"} if part.name else {}
            call = calls.setdefault(part.index, {"index": part.index, "function": {"arguments": ""}}) | beginning
            call["function"] |= {"name": part.name} if part.name else {}
            call["function"]["arguments"] += part.arguments
            calls[part.index] = call
    delta: Json = {"reasoning_content": reasoning} if reasoning else {}
    delta |= {"content": text} if text or not (calls or reasoning) else {}
    return delta | ({"tool_calls": list(calls.values())} if calls else {})


def _message_fields(output: ParsedOutput) -> Any:
    """Return a finished completion as the fields of an assistant message."""
    said = _delta(output.parts)
    if not output.has_calls:
        return {"content": "", **said}
    calls = [{name: value for name, value in call.items() if name != "index"} for call in said["tool_calls"]]
    return {**said, "content": said.get("content") or None, "tool_calls": calls}
