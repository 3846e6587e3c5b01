"""One chat in the format of each HTTP API."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

Json = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Api:
    name: str
    path: str
    messages: str
    limit: Callable[[int], Json]
    tool: Callable[[Json], Json]
    """Wraps a function's `name`, `description` and `parameters`."""
    thinking: Json
    prompt_tokens: Callable[[Json], int]
    marks: Mapping[str, str]
    """A stream contains these if it has `text`, `reasoning` or a `call`."""

    def body(self, messages: Sequence[Json], tokens: int, functions: Sequence[Json] = (), **fields: Any) -> Json:
        tools = {"tools": list(map(self.tool, functions))} if functions else {}
        return {self.messages: messages, "stream": False, **self.limit(tokens), **tools, **fields}


OPENAI = Api(
    "openai", "/v1/chat/completions", "messages",
    limit=lambda tokens: {"max_tokens": tokens},
    tool=lambda function: {"type": "function", "function": function},
    thinking={"chat_template_kwargs": {"enable_thinking": True}},
    prompt_tokens=lambda answer: answer["usage"]["prompt_tokens"],
    marks={"text": '"content":" ', "reasoning": '"reasoning_content"', "call": '"finish_reason":"tool_calls"'},
)  # fmt: skip
RESPONSES = Api(
    "responses", "/v1/responses", "input",
    limit=lambda tokens: {"max_output_tokens": tokens},
    tool=lambda function: {"type": "function", **function},
    thinking={"reasoning": {"effort": "high"}},
    prompt_tokens=lambda answer: answer["usage"]["input_tokens"],
    marks={"text": "output_text.delta", "reasoning": "reasoning_text.delta", "call": "function_call_arguments.done"},
)  # fmt: skip
ANTHROPIC = Api(
    "anthropic", "/v1/messages", "messages",
    limit=lambda tokens: {"max_tokens": tokens},
    tool=lambda function: {"name": function["name"], "input_schema": function["parameters"]},
    thinking={"thinking": {"type": "adaptive"}},
    prompt_tokens=lambda answer: answer["usage"]["input_tokens"] + answer["usage"].get("cache_read_input_tokens", 0),
    marks={"text": "text_delta", "reasoning": "thinking_delta", "call": '"stop_reason":"tool_use"'},
)  # fmt: skip
OLLAMA = Api(
    "ollama", "/api/chat", "messages",
    limit=lambda tokens: {"options": {"num_predict": tokens}, "think": False},
    tool=OPENAI.tool,
    thinking={"think": True},
    prompt_tokens=lambda answer: answer["prompt_eval_count"],
    marks={"text": '"content":" ', "reasoning": '"thinking"', "call": '"tool_calls"'},
)  # fmt: skip
APIS = OPENAI, RESPONSES, ANTHROPIC, OLLAMA
