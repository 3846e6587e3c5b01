"""Request bodies of the OpenAI-compatible API.

Unknown fields are ignored. A known but unsupported field is rejected by name, never silently ignored.
"""

import json
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal, Self

from pydantic import Field, StrictBool, field_validator, model_validator

from dsd_client.chat.messages import Body, FunctionTool, Message, Text, ToolName
from dsd_client.chat.rendering import Ending
from dsd_client.chat.request import ToolChoice
from dsd_client.gateway.unsupported import refusal, refuse_unsupported, refused
from dsd_core.decoding.frames import MAX_TOP_COUNT
from dsd_core.grammar.schema import ANY_OBJECT, Schema
from dsd_core.wire.codec import MAX_BIASES

MAX_CHOICES = 16
"""Maximum number of completions per request, over all of its prompts."""
MAX_TOOLS = 128
"""Maximum number of tools per request. Open WebUI sends 36."""
MAX_STOPS = 64
"""Maximum number of stop strings per request. OpenAI allows 4; code completion plugins send 14."""

TokenIds = Annotated[list[Annotated[int, Field(strict=True, ge=0)]], Field(min_length=1)]
TokenNumber = Annotated[str, Field(pattern=r"^[0-9]{1,9}$")]
Bias = Annotated[float, Field(ge=-100, le=100)]
TokenLimit = Annotated[int, Field(ge=1, le=2**31 - 1)] | Literal[-1]

Effort = Literal["none", "minimal", "low", "medium", "high", "xhigh", "max"]


class StreamOptions(Body):
    include_usage: StrictBool | None = None


class TelemetryOptions(Body):
    """The `dsd` field of a request, an extension to OpenAI's API."""

    tokens: StrictBool = False
    """Whether to report the origin of each token, such as an accepted draft."""


WRAPPER_FIELDS = frozenset({"name", "description", "schema", "strict"})
"""The fields of OpenAI's object around a schema."""


class JsonSchema(Body):
    name: Text | None = None
    description: Text | None = None
    definition: dict[str, Any] | None = Field(None, alias="schema")
    strict: StrictBool | None = Field(None, description="Has no effect: the schema is always enforced.")


class ResponseFormat(Body):
    type: Literal["text", "json_object", "json_schema"]
    json_schema: JsonSchema | None = None
    definition: dict[str, Any] | None = Field(None, alias="schema", description="Extension. The schema itself.")

    @field_validator("json_schema", mode="before")
    @classmethod
    def _refuse_a_bare_schema(cls, given: Any) -> Any:
        if isinstance(given, dict) and given.get("schema") is None and given.keys() - WRAPPER_FIELDS:
            raise refusal("response_format.json_schema", 'is not the schema itself; send {"name": ..., "schema": ...}')
        return given

    @model_validator(mode="after")
    def _require_one_schema(self) -> Self:
        if self.type == "json_schema" and self.json_schema is None and self.definition is None:
            raise ValueError("a format of type json_schema needs a json_schema")
        if self.definition and self.definition != self.wanted:
            raise refusal("response_format.schema", "contradicts the rest of response_format; leave it out")
        return self

    @property
    def wanted(self) -> Schema | None:
        """The JSON schema that this format requires, or None for unconstrained text."""
        if self.type == "text":
            return None
        if self.json_schema and self.json_schema.definition is not None:
            return self.json_schema.definition
        return self.definition or ANY_OBJECT


class StructuredOutputs(Body):
    """vLLM's `structured_outputs` field. Only its JSON constraints are supported."""

    definition: dict[str, Any] | Text | None = Field(None, alias="json")
    json_object: StrictBool | None = None

    @model_validator(mode="before")
    @classmethod
    def _refuse_other_constraints(cls, body: Any) -> Any:
        others = ("regex", "choice", "grammar", "structural_tag", "whitespace_pattern", "disable_additional_properties")
        return refused(dict.fromkeys(others, (False,)), body, "structured_outputs.")


class Reasoning(Body):
    effort: Effort | None = None
    enabled: StrictBool | None = Field(default=None, description="Extension. Switches reasoning on or off.")

    @model_validator(mode="before")
    @classmethod
    def _refuse_a_budget(cls, body: Any) -> Any:
        return refused({"max_tokens": (), "exclude": (False,)}, body, "reasoning.")


class GenerationFields(Body):
    """The generation fields shared by /v1/chat/completions, /v1/completions and /v1/responses."""

    model: Text | None = Field(None, description="Defaults to the served model.")
    max_tokens: TokenLimit | None = Field(None, description="Maximum number of tokens to generate; -1 for no limit.")
    max_completion_tokens: TokenLimit | None = Field(None, description="Replaces max_tokens.")
    n_predict: TokenLimit | None = Field(None, description="llama.cpp's max_tokens. With both, the lower one holds.")
    temperature: float | None = Field(None, ge=0, le=2)
    top_p: float | None = Field(None, ge=0, le=1, description="Nucleus sampling threshold; 0 is greedy.")
    top_k: int | None = Field(None, ge=-1, le=2**31 - 1, description="Extension. 0 and -1 switch it off.")
    repetition_penalty: float | None = Field(None, ge=0.01, le=100, description="Extension. 1 switches it off.")
    repeat_penalty: float | None = Field(None, ge=0.01, le=100, description="llama.cpp's repetition_penalty.")
    min_p: float | None = Field(None, ge=0, le=1, description="Extension. 0 switches it off.")
    frequency_penalty: float | None = Field(None, ge=-2, le=2)
    presence_penalty: float | None = Field(None, ge=-2, le=2)
    logit_bias: Annotated[dict[TokenNumber, Bias], Field(max_length=MAX_BIASES)] | None = None
    seed: int | None = Field(None, ge=-(2**63), le=2**64 - 1, description="-1 draws a random one.")
    stop: Text | Annotated[list[Text], Field(max_length=MAX_STOPS)] | None = None
    json_schema: dict[str, Any] | Text | None = Field(None, description="llama.cpp extension. JSON schema of the output.")
    guided_json: dict[str, Any] | Text | None = Field(None, description="vLLM extension. JSON schema of the output.")
    structured_outputs: StructuredOutputs | None = None

    unsupported: ClassVar[Mapping[str, tuple[Any, ...]]] = {"add_special_tokens": (False,)}
    """Further fields that this route refuses, with their neutral values."""

    @model_validator(mode="before")
    @classmethod
    def _refuse_unsupported_fields(cls, body: Any) -> Any:
        return refuse_unsupported(body, cls.model_fields, cls.unsupported)

    @model_validator(mode="after")
    def _refuse_contradictions(self) -> Self:
        if len({self.repeat_penalty, self.repetition_penalty} - {None, 1}) > 1:
            raise refusal("repeat_penalty", "contradicts repetition_penalty; send one of them")
        for name, schema in self._schemas().items():
            if schema not in (ANY_OBJECT, self.schema_wanted):
                raise refusal(name, f"contradicts {self.schema_field}; send one schema")
        return self

    @property
    def token_limit(self) -> int | None:
        """Maximum number of tokens to generate: -1 for no limit, None for the gateway's default."""
        limits = [limit for limit in (self.max_completion_tokens or self.max_tokens, self.n_predict) if limit]
        return min((limit for limit in limits if limit > 0), default=-1 if limits else None)

    @property
    def schema_field(self) -> str:
        """The name of the field that holds `schema_wanted`."""
        schemas = self._schemas()
        return max(schemas, key=lambda name: schemas[name] != ANY_OBJECT, default="response_format")

    @property
    def schema_wanted(self) -> Schema | None:
        """The JSON schema that constrains the output, or None for unconstrained text."""
        return self._schemas().get(self.schema_field)

    def _schemas(self) -> dict[str, Schema]:
        """Return every output schema in the request, keyed by field name."""
        given: dict[str, Schema | str | None] = {"json_schema": self.json_schema, "guided_json": self.guided_json}
        if outputs := self.structured_outputs:
            given["structured_outputs.json"] = outputs.definition
            given["structured_outputs.json_object"] = ANY_OBJECT if outputs.json_object else None
        return {name: _bare_schema(name, schema) for name, schema in given.items() if schema not in (None, "")}


def _bare_schema(name: str, given: Any) -> Schema:
    """Read the schema in the field `name`. vLLM also takes one as a JSON string."""
    try:
        schema = json.loads(given) if isinstance(given, str) else given
    except (ValueError, RecursionError):
        schema = None
    # Read as a schema, OpenAI's wrapper would allow any JSON.
    if not isinstance(schema, dict) or ("schema" in schema and schema.keys() <= WRAPPER_FIELDS):
        raise refusal(name, "is not a JSON schema; send the schema itself")
    return schema


class TemplateFields(Body):
    """The fields that shape the prompt of a chat or a response."""

    reasoning_effort: Effort | None = Field(None, description="Passed to the chat template; none disables reasoning.")
    reasoning: Reasoning | None = None
    enable_thinking: StrictBool | None = Field(None, description="Extension. Switches reasoning on or off.")
    chat_template_kwargs: dict[str, Any] | None = Field(None, description="Extension. Variables of the model's template.")
    continue_final_message: StrictBool | None = Field(None, description="vLLM's. Continue the assistant's last message.")
    add_generation_prompt: StrictBool | None = Field(None, description="vLLM's. false opens no turn for the assistant.")
    truncation: Literal["auto", "disabled"] | None = Field(None, description="auto drops old turns that do not fit.")

    @model_validator(mode="after")
    def _require_one_ending(self) -> Self:
        if self.continue_final_message and self.add_generation_prompt:
            raise refusal("continue_final_message", "contradicts add_generation_prompt; set that to false")
        return self

    @property
    def ending(self) -> Ending:
        if self.continue_final_message:
            return Ending.CONTINUED
        return Ending.CLOSED if self.add_generation_prompt is False else Ending.NEW_TURN

    @property
    def template_variables(self) -> Mapping[str, Any]:
        """The reasoning settings under the names that templates use. A switch overrides an effort."""
        reasoning = self.reasoning or Reasoning()
        effort = self.reasoning_effort or reasoning.effort
        switches = (self.enable_thinking, reasoning.enabled, effort != "none" if effort else None)
        enabled = next((switch for switch in switches if switch is not None), None)
        variables: dict[str, Any] = {"reasoning_effort": effort} if effort else {}
        if enabled is not None:
            variables |= {"enable_thinking": enabled, "thinking": enabled}
        if enabled is False:
            variables |= {"thinking_budget": 0, "reasoning": False}  # Seed-OSS, Cohere
        return variables | (self.chat_template_kwargs or {})


class Asked(GenerationFields):
    """The request fields shared by /v1/chat/completions and /v1/completions."""

    n: int | None = Field(None, ge=1, le=MAX_CHOICES)
    response_format: ResponseFormat | None = None
    stream: StrictBool | None = None
    stream_options: StreamOptions | None = None
    dsd: TelemetryOptions = Field(default_factory=TelemetryOptions, description="Extension. Selects extra telemetry.")

    @property
    def stops(self) -> tuple[str, ...]:
        """The request's stop strings, without the empty ones that UIs send for blank form fields."""
        return tuple(filter(None, [self.stop] if isinstance(self.stop, str) else self.stop or ()))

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
    messages: list[Message] = Field(min_length=1)
    logprobs: StrictBool | None = None
    top_logprobs: int | None = Field(None, ge=0, le=MAX_TOP_COUNT)
    tools: Annotated[list[FunctionTool], Field(max_length=MAX_TOOLS)] | None = None
    tool_choice: Literal["none", "auto", "required"] | NamedTool | AllowedToolChoice | None = None
    parallel_tool_calls: StrictBool | None = None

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


class CompletionRequest(Asked):
    prompt: Text | Annotated[list[Text], Field(min_length=1, max_length=MAX_CHOICES)] | TokenIds | Annotated[
        list[TokenIds], Field(min_length=1, max_length=MAX_CHOICES)
    ]
    logprobs: int | None = Field(None, ge=0, le=MAX_TOP_COUNT)
    echo: StrictBool | None = Field(None, description="Prepend the prompt to each completion. Incompatible with logprobs.")

    unsupported: ClassVar[Mapping[str, tuple[Any, ...]]] = {"add_special_tokens": (True,)}

    @property
    def prompts(self) -> list[str | list[int]]:
        """The request's prompts as a list, each either text or token ids."""
        prompt: Any = self.prompt
        return [prompt] if isinstance(prompt, str) or isinstance(prompt[0], int) else prompt
