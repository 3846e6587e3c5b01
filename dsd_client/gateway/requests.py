"""What may be asked: the bodies of requests, as OpenAI names their fields.

A field that is not known is ignored; one that is known but not obeyed is refused by name, never ignored.
"""

from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, StrictBool, model_validator
from pydantic_core import PydanticCustomError

from dsd_client.chat.messages import Body, FunctionTool, Message, Text, ToolName
from dsd_client.chat.messages import TextPart as TextPart
from dsd_client.chat.question import ToolChoice
from dsd_core.decoding.frames import MAX_TOP_COUNT
from dsd_core.grammar.schema import ANY_OBJECT, Schema
from dsd_core.wire.codec import MAX_BIASES

MAX_CHOICES = 16
"""The most answers to one request, those to all of its prompts together."""
MAX_TOOLS = 128
"""The most tools of a request. Open WebUI sends 36."""
MAX_STOPS = 64
"""The most stop texts of a request. OpenAI takes 4; editors that complete code send 14."""

TokenIds = Annotated[list[Annotated[int, Field(strict=True, ge=0)]], Field(min_length=1)]
TokenNumber = Annotated[str, Field(pattern=r"^[0-9]{1,9}$")]
Bias = Annotated[float, Field(ge=-100, le=100)]
TokenLimit = Annotated[int, Field(ge=1, le=2**31 - 1)] | Literal[-1]

Effort = Literal["none", "minimal", "low", "medium", "high", "xhigh", "max"]

_UNSUPPORTED: dict[str, tuple[Any, ...]] = {
    "audio": (),
    "best_of": (1,),
    "function_call": ("none", "auto"),
    "functions": ([],),
    "modalities": (["text"], []),
    "suffix": ("",),
    "tool_choice": ("none", "auto"),
    "tools": ([],),
}
"""Fields that would change the answer and that we do not obey, with the values that ask for nothing."""


def refused(unsupported: Mapping[str, tuple[Any, ...]], body: Any) -> Any:
    """The body of a request, unless it asks for one of these."""
    for name, values in unsupported.items() if isinstance(body, dict) else ():
        if body.get(name) is not None and body[name] not in values:
            raise PydanticCustomError("unsupported_parameter", "{name} is not supported here; leave it out", {"name": name})
    return body


class StreamOptions(Body):
    include_usage: StrictBool | None = None


class TelemetryOptions(Body):
    """Ours, not OpenAI's."""

    tokens: StrictBool = False
    """Say of each token where it came from."""


class JsonSchema(Body):
    name: Text | None = None
    description: Text | None = None
    definition: dict[str, Any] | None = Field(None, alias="schema")
    strict: StrictBool | None = Field(None, description="Answers always obey the schema.")


class ResponseFormat(Body):
    type: Literal["text", "json_object", "json_schema"]
    json_schema: JsonSchema | None = None

    @model_validator(mode="after")
    def _require_a_schema(self) -> "ResponseFormat":
        if self.type == "json_schema" and self.json_schema is None:
            raise ValueError("a format of type json_schema needs a json_schema")
        return self

    @property
    def wanted(self) -> Schema | None:
        """None for any text."""
        if self.type == "text":
            return None
        given = self.json_schema.definition if self.type == "json_schema" and self.json_schema else None
        return ANY_OBJECT if given is None else given


class Asked(Body):
    """What chat and completions have in common."""

    model: Text | None = Field(None, description="The one that is served, unless said.")
    max_tokens: TokenLimit | None = Field(None, description="An upper bound. -1 sets none.")
    temperature: float | None = Field(None, ge=0, le=2)
    top_p: float | None = Field(None, ge=0, le=1, description="0 takes the best token alone.")
    top_k: int | None = Field(None, ge=-1, le=2**31 - 1, description="Not OpenAI's. 0 and -1 switch it off.")
    repetition_penalty: float | None = Field(None, ge=0.01, le=100, description="Not OpenAI's. 1 switches it off.")
    min_p: float | None = Field(None, ge=0, le=1, description="Not OpenAI's. 0 switches it off.")
    frequency_penalty: float | None = Field(None, ge=-2, le=2)
    presence_penalty: float | None = Field(None, ge=-2, le=2)
    logit_bias: Annotated[dict[TokenNumber, Bias], Field(max_length=MAX_BIASES)] | None = None
    seed: int | None = Field(None, ge=-(2**63), le=2**64 - 1)
    stop: Text | Annotated[list[Text], Field(max_length=MAX_STOPS)] | None = None
    n: int | None = Field(None, ge=1, le=MAX_CHOICES)
    response_format: ResponseFormat | None = None
    stream: StrictBool | None = None
    stream_options: StreamOptions | None = None
    dsd: TelemetryOptions = Field(default_factory=TelemetryOptions, description="Not OpenAI's.")

    obeyed: ClassVar[frozenset[str]] = frozenset()
    """Of what is otherwise not."""

    @model_validator(mode="before")
    @classmethod
    def _refuse_what_is_not_obeyed(cls, body: Any) -> Any:
        return refused({name: values for name, values in _UNSUPPORTED.items() if name not in cls.obeyed}, body)

    @property
    def stops(self) -> tuple[str, ...]:
        """Without empty ones: forms that were not filled in send them."""
        return tuple(filter(None, [self.stop] if isinstance(self.stop, str) else self.stop or ()))

    @property
    def schema_wanted(self) -> Schema | None:
        """None for any text."""
        return self.response_format.wanted if self.response_format else None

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
    """Some of the tools: the model is told of all, and may call these."""

    type: Literal["allowed_tools"]
    allowed_tools: AllowedTools


class ChatRequest(Asked):
    messages: list[Message] = Field(min_length=1)
    max_completion_tokens: TokenLimit | None = None
    logprobs: StrictBool | None = None
    top_logprobs: int | None = Field(None, ge=0, le=MAX_TOP_COUNT)
    tools: Annotated[list[FunctionTool], Field(max_length=MAX_TOOLS)] | None = None
    tool_choice: Literal["none", "auto", "required"] | NamedTool | AllowedToolChoice | None = None
    parallel_tool_calls: StrictBool | None = None
    reasoning_effort: Effort | None = Field(None, description="For templates that know it; none switches thoughts off.")
    chat_template_kwargs: dict[str, Any] | None = Field(None, description="Not OpenAI's. Variables of the model's template.")

    obeyed: ClassVar[frozenset[str]] = frozenset({"tools", "tool_choice"})

    @property
    def best_tokens(self) -> int | None:
        """How many to tell the log-probabilities of, besides the chosen one's; None for none at all."""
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

    @property
    def template_variables(self) -> Mapping[str, Any]:
        """What templates call it when a model is to think, and how much."""
        effort: dict[str, Any] = {"reasoning_effort": self.reasoning_effort} if self.reasoning_effort else {}
        if self.reasoning_effort:
            effort |= dict.fromkeys(("enable_thinking", "thinking"), self.reasoning_effort != "none")
        return effort | (self.chat_template_kwargs or {})


class CompletionRequest(Asked):
    prompt: Text | Annotated[list[Text], Field(min_length=1, max_length=MAX_CHOICES)] | TokenIds | Annotated[
        list[TokenIds], Field(min_length=1, max_length=MAX_CHOICES)
    ]
    logprobs: int | None = Field(None, ge=0, le=MAX_TOP_COUNT)
    echo: StrictBool | None = Field(None, description="Begin each answer with its prompt. Not with logprobs.")

    @property
    def prompts(self) -> list[str | list[int]]:
        """One or several, each as text or as token ids."""
        prompt: Any = self.prompt
        return [prompt] if isinstance(prompt, str) or isinstance(prompt[0], int) else prompt


StopText = Text  # by the names of the first release
