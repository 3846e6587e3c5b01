"""The request fields that OpenAI's APIs share, with the extensions of vLLM and llama.cpp.

Unknown fields are ignored. A known but unsupported field is rejected by name if it would have an effect.
"""

import json
import math
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, ClassVar, Literal, Self

from pydantic import AfterValidator, Field, Strict, StrictBool, WithJsonSchema, field_validator, model_validator

from dsd_client.chat.messages import Body, Message, Text
from dsd_client.chat.rendering import Ending
from dsd_client.chat.request import ToolChoice
from dsd_client.gateway.protocol.bounds import require_bounded
from dsd_client.gateway.protocol.extension import DsdOptions, overrides
from dsd_client.gateway.protocol.inference import MAX_STOPS, Chat, InferenceRequest, Infill, RawPrompts
from dsd_client.gateway.protocol.prompt_options import with_current_reasoning
from dsd_client.gateway.protocol.unsupported import is_reasoning_disabled, refusal, refuse_unsupported, refused
from dsd_client.processing.reasoning_effort import reasoning_variables
from dsd_client.processing.surrogates import replace_surrogates
from dsd_core.speculation.sampling.sampling import MAX_LOGIT_BIAS
from dsd_core.wire.codec import MAX_BIASES
from dsd_engine.grammar.schema import ANY_OBJECT, Schema


def _require_false(value: bool) -> bool:
    if value:
        raise ValueError("a bias is a number, or false to ban the token")
    return value


TokenIds = Annotated[list[Annotated[int, Field(strict=True, ge=0)]], Field(min_length=1)]
TokenNumber = Annotated[str, Field(pattern=r"^[0-9]{1,9}$")]
Bias = Annotated[float, Field(ge=-100, le=100)]
Ban = Annotated[StrictBool, AfterValidator(_require_false), WithJsonSchema({"const": False})]
BiasObject = Annotated[dict[TokenNumber, Bias | Ban], Field(max_length=MAX_BIASES)]
BiasPair = tuple[Annotated[int, Field(strict=True, ge=0, lt=10**9)], Annotated[float, Field(strict=True)] | Ban]
BiasPairs = Annotated[list[Annotated[BiasPair, Strict(False)]], Field(max_length=MAX_BIASES)]
TokenLimit = Annotated[int, Field(ge=1, le=2**31 - 1)] | Literal[-1]
TokenLimitOrZero = Annotated[int, Field(ge=-1, le=2**31 - 1)]

Effort = Literal["none", "minimal", "low", "medium", "high", "xhigh", "max"]

WRAPPER_FIELDS = frozenset({"name", "description", "schema", "strict"})
"""The fields of OpenAI's object around a schema."""
KEEPS_REASONING = {"preserve_thinking": True, "clear_thinking": False, "truncate_history_thinking": False}
"""The variables by which the templates of Qwen, GLM and Nemotron keep the reasoning of earlier turns."""


class JsonSchema(Body):
    name: Text | None = None
    description: Text | None = None
    definition: dict[str, Any] | None = Field(None, alias="schema")
    strict: StrictBool | None = Field(None, description="Has no effect: the schema is always enforced.")

    @property
    def described(self) -> Schema | None:
        """The schema, with the description that stands beside it before its own."""
        if self.definition is None or not self.description:
            return self.definition
        own = self.definition.get("description")
        is_further = isinstance(own, str) and own != self.description
        return {**self.definition, "description": f"{self.description}\n{own}" if is_further else self.description}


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
        wrapped = self.json_schema.definition if self.json_schema else None
        if self.definition and (self.type == "text" or wrapped not in (None, self.definition)):
            raise refusal("response_format.schema", "contradicts the rest of response_format; leave it out")
        return self

    @property
    def wanted(self) -> Schema | None:
        """The JSON schema that this format requires, or None for unconstrained text."""
        if self.type == "text":
            return None
        if self.json_schema and self.json_schema.described is not None:
            return self.json_schema.described
        return self.definition or ANY_OBJECT


class StructuredOutputs(Body):
    """vLLM's `structured_outputs` field. Only its JSON constraints are supported."""

    definition: dict[str, Any] | Text | None = Field(None, alias="json")
    json_object: StrictBool | None = None

    @model_validator(mode="before")
    @classmethod
    def _refuse_other_constraints(cls, body: Any) -> Any:
        others = ["regex", "choice", "grammar", "structural_tag"]
        if isinstance(body, dict) and (body.get("json") is not None or body.get("json_object")):
            others += ["whitespace_pattern", "disable_additional_properties"]
        return refused(dict.fromkeys(others, (False, "", [])), body, "structured_outputs.")


ReasoningBudget = Annotated[int, Field(le=2**31 - 1, description="Extension. The most tokens of reasoning; -1 for no limit.")]


class Reasoning(Body):
    effort: Effort | None = None
    enabled: StrictBool | None = Field(default=None, description="Extension. Switches reasoning on or off.")
    context: Literal["auto", "current_turn", "all_turns"] | None = None
    max_tokens: ReasoningBudget | None = None

    @model_validator(mode="before")
    @classmethod
    def _refuse_unsupported_fields(cls, body: Any) -> Any:
        if is_reasoning_disabled(body):
            return body
        return refused({"exclude": (False,), "mode": ("standard",)}, body, "reasoning.")


class ThinkingSwitch(Body):
    """The switch in the APIs of DeepSeek, GLM and MiniMax."""

    type: Literal["enabled", "adaptive", "auto", "disabled"]
    budget_tokens: ReasoningBudget | None = None


class NumericBody(Body):
    """A request body whose integer fields also take a whole number with a fraction, as sliders and typed clients send it.

    JSON Schema counts `40.0` as an integer.
    """

    @field_validator("*", mode="before")
    @classmethod
    def _read_whole_number(cls, value: Any) -> Any:
        return int(value) if isinstance(value, float) and value.is_integer() else value


class GenerationFields(NumericBody):
    """The generation fields shared by /v1/chat/completions, /v1/completions, /v1/responses and llama.cpp's routes."""

    model: Text | None = Field(None, description="Defaults to the served model.")
    max_tokens: TokenLimit | None = Field(None, description="Maximum number of tokens to generate; -1 for no limit.")
    max_completion_tokens: TokenLimit | None = Field(None, description="Replaces max_tokens.")
    n_predict: TokenLimit | None = Field(None, description="llama.cpp's max_tokens. With both, the lower one holds.")
    temperature: float | None = Field(None, ge=0, le=2)
    top_p: float | None = Field(None, ge=0, le=1, description="Nucleus sampling threshold; 0 is greedy.")
    top_k: int | None = Field(None, ge=-1, le=2**31 - 1, description="Extension. 0 and -1 switch it off.")
    repetition_penalty: float | None = Field(None, ge=0.01, le=100, description="Extension. 1 switches it off.")
    repeat_penalty: float | None = Field(None, ge=0.01, le=100, description="llama.cpp's repetition_penalty.")
    repeat_last_n: int | None = Field(None, ge=-1, le=2**31 - 1, description="llama.cpp's. The tokens that penalties cover.")
    min_p: float | None = Field(None, ge=0, le=1, description="Extension. 0 switches it off.")
    frequency_penalty: float | None = Field(None, ge=-2, le=2)
    presence_penalty: float | None = Field(None, ge=-2, le=2)
    logit_bias: BiasObject | BiasPairs | None = Field(None, description="By token id, or as pairs. false bans a token.")
    ignore_eos: StrictBool | None = Field(None, description="Extension. Never samples an end token.")
    seed: int | None = Field(None, ge=-(2**63), le=2**64 - 1, description="-1 draws a random one.")
    stop: Text | Annotated[list[Text], Field(max_length=MAX_STOPS)] | None = None
    json_schema: dict[str, Any] | Text | None = Field(None, description="llama.cpp extension. JSON schema of the output.")
    guided_json: dict[str, Any] | Text | None = Field(None, description="vLLM extension. JSON schema of the output.")
    structured_outputs: StructuredOutputs | None = None
    dsd: DsdOptions | None = Field(None, description="Extension.")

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
            if schema != ANY_OBJECT and {**schema, "description": ""} != {**(self.schema_wanted or {}), "description": ""}:
                raise refusal(name, f"contradicts {self.schema_field}; send one schema")
        return self

    @property
    def token_limit(self) -> int | None:
        """Maximum number of tokens to generate: -1 for no limit, None for the gateway's default."""
        limits = [limit for limit in self._token_limits() if limit is not None]
        return min((limit for limit in limits if limit >= 0), default=-1 if limits else None)

    def _token_limits(self) -> tuple[int | None, ...]:
        return self.max_completion_tokens or self.max_tokens, self.n_predict

    @property
    def stops(self) -> tuple[str, ...]:
        """The request's stop strings, without the empty ones that UIs send for blank form fields."""
        return tuple(filter(None, [self.stop] if isinstance(self.stop, str) else self.stop or ()))

    @property
    def schema_field(self) -> str:
        """The name of the field that holds `schema_wanted`."""
        schemas = self._schemas()
        return max(schemas, key=lambda name: schemas[name] != ANY_OBJECT, default="response_format")

    @property
    def schema_wanted(self) -> Schema | None:
        """The JSON schema that constrains the output, or None for unconstrained text."""
        return self._schemas().get(self.schema_field)

    def _inference(self, prompt: Chat | RawPrompts | Infill, field_names: Mapping[str, str]) -> InferenceRequest:
        """Return the internal request for `prompt` with these fields' settings."""
        return InferenceRequest(
            prompt,
            model=self.model or None,  # UIs send a blank form field
            max_tokens=self.token_limit,
            sampling=self._sampling(),
            ignore_eos=bool(self.ignore_eos),
            stop=self.stops,
            schema=self.schema_wanted,
            overrides=overrides(self.dsd),
            field_names={"response_format": self.schema_field, **field_names},
        )

    def _sampling(self) -> dict[str, Any]:
        names = ("temperature", "top_p", "top_k", "repetition_penalty", "min_p", "frequency_penalty", "presence_penalty")
        sampling = {name: value for name in names if (value := getattr(self, name)) is not None}
        if self.repeat_penalty is not None and self.repetition_penalty in (None, 1):
            sampling["repetition_penalty"] = self.repeat_penalty
        if self.repeat_last_n is not None and self.repeat_last_n > 0:
            sampling["penalty_window"] = self.repeat_last_n
        if self.logit_bias:
            sampling["logit_bias"] = _summed_biases(self.logit_bias)
        if self.top_k == -1:
            sampling["top_k"] = 0
        if self.seed is not None:
            sampling["seed"] = None if self.seed == -1 else self.seed % 2**64
        return sampling

    def _schemas(self) -> dict[str, Schema]:
        """Return every output schema in the request, keyed by field name."""
        given: dict[str, Schema | str | None] = {"json_schema": self.json_schema, "guided_json": self.guided_json}
        if outputs := self.structured_outputs:
            given["structured_outputs.json"] = outputs.definition
            given["structured_outputs.json_object"] = ANY_OBJECT if outputs.json_object else None
        return {name: _bare_schema(name, schema) for name, schema in given.items() if schema not in (None, "")}


def _summed_biases(given: BiasObject | BiasPairs) -> tuple[tuple[int, float], ...]:
    """Return one (token id, bias) pair for each token, in ascending order. A token's biases add up, as in llama.cpp."""
    sums: dict[int, float] = {}
    for token, bias in given.items() if isinstance(given, dict) else given:
        sums[int(token)] = -math.inf if bias is False else sums.get(int(token), 0.0) + bias
    # Logits must stay finite, and a token that is MAX_LOGIT_BIAS nats behind is never sampled.
    return tuple((token, min(max(-MAX_LOGIT_BIAS, bias), MAX_LOGIT_BIAS)) for token, bias in sorted(sums.items()))


def _bare_schema(name: str, given: Any) -> Schema:
    """Read the schema in the field `name`. vLLM also takes one as a JSON string."""
    try:
        schema = json.loads(given) if isinstance(given, str) else given
    except (ValueError, RecursionError):
        schema = None
    # Read as a schema, OpenAI's wrapper would allow any JSON.
    if not isinstance(schema, dict) or ("schema" in schema and schema.keys() <= WRAPPER_FIELDS):
        raise refusal(name, "is not a JSON schema; send the schema itself")
    if isinstance(given, str):  # The checks of the body have not seen into the string.
        require_bounded({name: schema})
        schema = dict(replace_surrogates(schema))
    return schema


class TemplateFields(Body):
    """The fields that shape the prompt of a chat or a response."""

    reasoning_effort: Effort | None = Field(None, description="Mapped to the model's nearest level; none disables reasoning.")
    reasoning: Reasoning | None = None
    enable_thinking: StrictBool | None = Field(None, description="Extension. Switches reasoning on or off.")
    thinking: ThinkingSwitch | StrictBool | None = Field(None, description="Extension. Switches reasoning on or off.")
    reasoning_budget_tokens: ReasoningBudget | None = None
    thinking_budget_tokens: ReasoningBudget | None = None
    thinking_token_budget: ReasoningBudget | None = None
    chat_template_kwargs: dict[str, Any] | None = Field(None, description="Extension. Variables of the model's template.")
    continue_final_message: StrictBool | None = Field(None, description="vLLM's. Continue the assistant's last message.")
    add_generation_prompt: StrictBool | None = Field(None, description="vLLM's. false opens no turn for the assistant.")
    truncation: Literal["auto", "reasoning", "disabled"] | None = Field(
        None, description="auto drops old reasoning, and then old turns, from a full context. reasoning drops no turns."
    )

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
        thinking = self.thinking if isinstance(self.thinking, ThinkingSwitch) else None
        is_thinking = thinking.type != "disabled" if thinking else self.thinking
        switches = (is_thinking, self.enable_thinking, reasoning.enabled, effort != "none" if effort else None)
        enabled = next((bool(switch) for switch in switches if switch is not None), None)
        budget = min((each for each in self._budgets if each >= 0), default=-1 if self._budgets else None)
        kept = KEEPS_REASONING if reasoning.context == "all_turns" else {}
        return reasoning_variables(enabled, effort, budget) | kept | (self.chat_template_kwargs or {})

    @property
    def _budgets(self) -> list[int]:
        budgets = [self.reasoning_budget_tokens, self.thinking_budget_tokens, self.thinking_token_budget]
        budgets.append(self.reasoning.max_tokens if self.reasoning else None)
        budgets.append(self.thinking.budget_tokens if isinstance(self.thinking, ThinkingSwitch) else None)
        return [budget for budget in budgets if budget is not None]

    def _chat(self, messages: Sequence[Message], tools: ToolChoice) -> Chat:
        is_current = self.reasoning is not None and self.reasoning.context == "current_turn"
        return Chat(
            with_current_reasoning(messages) if is_current else messages,
            tools,
            self.template_variables,
            self.ending,
            truncation=self.truncation or "disabled",
        )
