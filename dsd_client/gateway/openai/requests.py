"""The request bodies of /v1/chat/completions and /v1/completions, and their translation to the internal request."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, StrictBool

from dsd_client.chat.messages import Body, FunctionTool, InvalidRequest, Message, Text, ToolName
from dsd_client.chat.request import ToolChoice
from dsd_client.gateway.openai.fields import GenerationFields, ResponseFormat, TemplateFields, TokenIds, TokenLimitOrZero
from dsd_client.gateway.protocol.extension import DsdOptions
from dsd_client.gateway.protocol.inference import MAX_BATCH, MAX_TOOLS, InferenceRequest, Infill, RawPrompts
from dsd_client.gateway.protocol.prompt_options import Verbosity, with_verbosity
from dsd_core.speculation.frames import MAX_TOP_COUNT
from dsd_engine.grammar.schema import Schema

MAX_CHOICES = 128
"""Maximum number of completions per prompt, as in OpenAI's API."""


class StreamOptions(Body):
    include_usage: StrictBool | None = None


class TelemetryOptions(DsdOptions):
    """The `dsd` field of a request, an extension to OpenAI's API."""

    tokens: StrictBool = False
    """Whether to report the origin of each token, such as an accepted draft."""


class Asked(GenerationFields):
    """The request fields shared by /v1/chat/completions and /v1/completions."""

    n: int | None = Field(None, ge=1, le=MAX_CHOICES)
    response_format: ResponseFormat | None = None
    stream: StrictBool | None = None
    stream_options: StreamOptions | None = None
    dsd: TelemetryOptions = Field(default_factory=TelemetryOptions, description="Extension.")

    def _schemas(self) -> dict[str, Schema]:
        wanted = self.response_format.wanted if self.response_format else None
        return ({} if wanted is None else {"response_format": wanted}) | super()._schemas()

    @property
    def include_usage(self) -> bool:
        return bool(self.stream_options and self.stream_options.include_usage)


class NamedFunction(Body):
    name: ToolName


class NamedTool(Body):
    type: Literal["function"]
    function: NamedFunction


class AllowedTools(Body):
    mode: Literal["auto", "required"]
    tools: Annotated[list[NamedTool], Field(max_length=MAX_TOOLS)]


class AllowedToolChoice(Body):
    """A `tool_choice` that restricts calls to a subset of the tools. The prompt still lists all of them."""

    type: Literal["allowed_tools"]
    allowed_tools: AllowedTools


class ChatRequest(Asked, TemplateFields):
    """A chat completion.

    - `tool_choice: "none"` keeps the tools in the prompt, so that the prefix cache still holds. It forbids an answer that
      starts like a call, with `<`, `{` or `[{`.
    - `verbosity` adds a sentence to the system prompt if it is "low" or "high".
    - `continue_final_message` and `add_generation_prompt` work as in vLLM. A continued message can have neither a schema nor a
      required call.
    - llama.cpp's `samplers` must be in the order `penalties`, `top_k`, `top_p`, `min_p`. `temperature` may stand anywhere after
      `penalties`, but always applies before `top_p`.
    - `repetition_penalty` covers the whole context, as in vLLM. With `repeat_last_n`, all three penalties cover only that many
      of the latest tokens, including the prompt's.
    - With `ignore_eos`, a stop string or a schema can still end the text.
    """

    messages: list[Message] = Field(min_length=1)
    logprobs: StrictBool | None = None
    top_logprobs: int | None = Field(None, ge=0, le=MAX_TOP_COUNT)
    tools: Annotated[list[FunctionTool], Field(max_length=MAX_TOOLS)] | None = None
    tool_choice: Literal["none", "auto", "required"] | NamedTool | AllowedToolChoice | None = None
    parallel_tool_calls: StrictBool | None = None
    verbosity: Verbosity | None = None

    @property
    def best_tokens(self) -> int | None:
        """Number of top log-probabilities to report per token, or None if log-probabilities were not requested."""
        return (self.top_logprobs or 0) if self.logprobs else None

    @property
    def chosen_tools(self) -> ToolChoice:
        tools, parallel = self.tools or [], self.parallel_tool_calls
        match self.tool_choice:
            case NamedTool() as named:
                return ToolChoice.of(tools, named.function.name, parallel)
            case AllowedToolChoice(allowed_tools=allowed):
                return ToolChoice.of(tools, allowed.mode, parallel).only([tool.function.name for tool in allowed.tools])
            case choice:
                return ToolChoice.of(tools, choice, parallel)

    def as_inference(self) -> InferenceRequest:
        """Return the internal request. Raises InvalidRequest for contradictory fields."""
        if self.top_logprobs and not self.logprobs:
            raise InvalidRequest("top_logprobs needs logprobs to be true", "top_logprobs", "set that, or leave this out")
        request = self._inference(self._chat(with_verbosity(self.messages, self.verbosity), self.chosen_tools), {})
        return replace(request, choices=self.n or 1, logprobs=self.best_tokens)


class CompletionRequest(Asked):
    """A text completion, without the chat template. A `max_tokens` of 0 only prefills the prompt.

    `echo` with `logprobs` scores each prompt token but the first, from the unmodified logits. Unless the gateway has
    `--no-prefix-cache`, each key's scores are cached for five minutes, so shared few-shot examples are scored once.
    """

    prompt: (
        Text
        | Annotated[list[Text], Field(min_length=1, max_length=MAX_BATCH)]
        | TokenIds
        | Annotated[list[TokenIds], Field(min_length=1, max_length=MAX_BATCH)]
    )
    suffix: Text | None = Field(None, description="The text after the completion, for models with fill-in-the-middle tokens.")
    max_tokens: TokenLimitOrZero | None = Field(None, description="Maximum number of tokens to generate; -1 for no limit.")
    logprobs: int | None = Field(None, ge=0, le=MAX_TOP_COUNT)
    echo: StrictBool | None = Field(None, description="Prepend the prompt to each completion, with its logprobs if asked for.")

    unsupported: ClassVar[Mapping[str, tuple[Any, ...]]] = {"add_special_tokens": (True,)}

    @property
    def prompts(self) -> list[str | list[int]]:
        """The request's prompts as a list, each either text or token ids."""
        prompt: Any = self.prompt
        return [prompt] if isinstance(prompt, str) or isinstance(prompt[0], int) else prompt

    def as_inference(self) -> InferenceRequest:
        """Return the internal request. Raises InvalidRequest for contradictory fields."""
        texts = [prompt for prompt in self.prompts if isinstance(prompt, str)]
        if self.suffix and (self.echo or not texts):
            raise InvalidRequest("suffix needs a text prompt, and no echo", "suffix", "leave out one of them")
        request = self._inference(Infill(texts, self.suffix) if self.suffix else RawPrompts(self.prompts), {})
        is_scored = bool(self.echo) and self.logprobs is not None
        return replace(request, choices=self.n or 1, logprobs=self.logprobs, prompt_logprobs=is_scored)
