"""The internal request that every API is translated to, before tokenization."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from dsd_client.chat.messages import Message
from dsd_client.chat.rendering import Ending
from dsd_client.chat.request import ToolChoice, Truncation
from dsd_client.swarm.conversation_options import ConversationOptions
from dsd_engine.grammar.schema import Schema

MAX_BATCH = 1024
"""Maximum number of completions per request, over all of its prompts."""
MAX_TOOLS = 1024
"""Maximum number of tools per request. An agent with a few MCP servers sends hundreds."""
MAX_STOPS = 64
"""Maximum number of stop strings per request. OpenAI allows 4; code completion plugins send 14."""


@dataclass(frozen=True, slots=True)
class Chat:
    """A prompt that the model's chat template renders."""

    messages: Sequence[Message]
    tools: ToolChoice = field(default_factory=ToolChoice)
    template_variables: Mapping[str, Any] = field(default_factory=dict)
    ending: Ending = Ending.NEW_TURN
    truncation: Truncation = "disabled"


@dataclass(frozen=True, slots=True)
class RawPrompts:
    """A batch of prompts, each text or token ids, that are completed as they are."""

    prompts: Sequence[str | Sequence[int]]


@dataclass(frozen=True, slots=True)
class Infill:
    """A batch of fill-in-the-middle prompts: each completion goes between one of `prefixes` and `suffix`."""

    prefixes: Sequence[str]
    suffix: str
    files: Sequence[tuple[str, str]] = ()
    """The name and text of further files for context. The first ones are dropped if the prompt does not fit."""
    fallback: Chat | None = None
    """The prompt for a model without fill-in-the-middle tokens. With None, such a model refuses the request."""
    keeps_nearest: bool = False
    """Whether a prefix and a suffix that do not fit lose the text farthest from the gap, as in llama-server."""


@dataclass(frozen=True, slots=True)
class InferenceRequest:
    """An inference request, independent of the API that carried it."""

    prompt: Chat | RawPrompts | Infill
    model: str | None = None
    max_tokens: int | None = None
    """Maximum number of tokens to generate: 0 only prefills, -1 sets no limit, and None uses the gateway's default."""
    sampling: Mapping[str, Any] = field(default_factory=dict)
    """Fields of `SamplingParams` that override the defaults. A seed of None draws a random one."""
    ignore_eos: bool = False
    """Whether the end tokens are never sampled, as in llama.cpp, so that a benchmark gets `max_tokens` tokens."""
    stop: Sequence[str] = ()
    schema: Schema | None = None
    choices: int = 1
    """Number of completions per prompt."""
    logprobs: int | None = None
    """Number of top log-probabilities to report per token, or None to report no log-probabilities."""
    prompt_logprobs: bool = False
    """Whether to report log-probabilities for the prompt's tokens too."""
    min_indent: int = 0
    """A raw or infill completion ends at a new line that is indented by fewer characters. Blank lines do not count."""
    line_deadline_seconds: float | None = None
    """A raw or infill completion ends at the first line end that comes this long after its first token."""
    preceding_tokens: Sequence[int] = ()
    """The token ids of earlier turns, which come before the prompt."""
    fills_context: bool = False
    """Whether old turns, and an infill's text far from the cursor, are cut only once they nearly fill the context."""
    default_penalty_window: int = 0
    """The API's `penalty_window` if `sampling` has none."""
    overrides: ConversationOptions = field(default_factory=ConversationOptions)
    """The options of the request's `dsd` object, which replace the gateway's."""
    field_names: Mapping[str, str] = field(default_factory=dict)
    """The API's names for the fields that errors name, such as `messages`, where they differ."""
    warnings: Sequence[str] = ()
    """Warnings about the parts of the request's files that were not read."""

    def field_name(self, param: str | None) -> str | None:
        """Translate the `param` of an InvalidRequest to the API's name for that field, or for the one around it."""
        if param is None:
            return None
        return self.field_names.get(param) or self.field_names.get(param.partition(".")[0], param)
