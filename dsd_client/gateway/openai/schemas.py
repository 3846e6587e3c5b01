"""Response bodies of the OpenAI-compatible API. DSD's own telemetry is in the additional `dsd` object."""

from typing import Any, Literal, NotRequired

from typing_extensions import TypedDict

from dsd_client.processing.message_types import ToolCall

FinishReason = Literal["stop", "length", "tool_calls"]


class PromptDetails(TypedDict):
    cached_tokens: int


class CompletionDetails(TypedDict):
    reasoning_tokens: int


class Usage(TypedDict):
    prompt_tokens: int
    completion_tokens: int
    total_tokens: int
    prompt_tokens_details: PromptDetails
    completion_tokens_details: CompletionDetails


class TopLogprob(TypedDict):
    token: str
    logprob: float
    bytes: list[int] | None


class TokenLogprob(TopLogprob):
    top_logprobs: list[TopLogprob]


class ChatLogprobs(TypedDict):
    content: list[TokenLogprob]
    refusal: None


class AssistantMessage(TypedDict):
    role: Literal["assistant"]
    content: str | None
    refusal: None
    reasoning_content: NotRequired[str]
    tool_calls: NotRequired[list[ToolCall]]


class ChatChoice(TypedDict):
    index: int
    message: AssistantMessage
    logprobs: ChatLogprobs | None
    finish_reason: FinishReason


class Answer(TypedDict):
    """The response fields shared by chat completions and text completions."""

    id: str
    created: int
    model: str
    usage: NotRequired[Usage | None]
    dsd: NotRequired[dict[str, Any]]


class ChatCompletion(Answer):
    object: Literal["chat.completion"]
    choices: list[ChatChoice]


class CompletionLogprobs(TypedDict):
    tokens: list[str]
    token_logprobs: list[float | None]
    top_logprobs: list[dict[str, float] | None]
    text_offset: list[int]


class CompletionChoice(TypedDict):
    index: int
    text: str
    logprobs: CompletionLogprobs | None
    finish_reason: FinishReason


class Completion(Answer):
    object: Literal["text_completion"]
    choices: list[CompletionChoice]


class ModelMeta(TypedDict):
    n_ctx: int
    n_ctx_train: int


class Architecture(TypedDict):
    """A model's input and output modalities, as OpenRouter lists them."""

    input_modalities: list[str]
    output_modalities: list[str]


class Support(TypedDict):
    supported: bool


class Capabilities(TypedDict):
    """Whether a model takes images, as Mistral's and Anthropic's APIs say it."""

    vision: bool
    image_input: Support


class ModelStatus(TypedDict):
    """A request for a stored model, which is "unloaded", waits while the swarm switches to it."""

    value: Literal["loaded", "loading", "unloaded"]


class Model(TypedDict):
    """A model, with each fact under the names that clients look for. The optional fields are known once it is loaded."""

    id: str
    object: Literal["model"]
    created: int
    owned_by: str
    max_model_len: int
    context_length: int
    meta: ModelMeta
    status: ModelStatus
    type: Literal["model"]
    display_name: str
    lifecycle: Literal["active"]
    created_at: str
    max_input_tokens: int
    architecture: NotRequired[Architecture]
    capabilities: NotRequired[Capabilities]
    is_second: NotRequired[bool]
    default_reasoning: NotRequired[str]


class Models(TypedDict):
    object: Literal["list"]
    data: list[Model]
    has_more: bool
