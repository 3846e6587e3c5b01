"""Response bodies of Ollama's API. Durations are in nanoseconds. DSD's own telemetry is in the additional `dsd` object."""

from typing import Any, Literal, NotRequired

from typing_extensions import TypedDict

from dsd_client.gateway.embeddings.schemas import TruncatedInputs


class OllamaVersion(TypedDict):
    version: str


class ModelDetails(TypedDict):
    """Facts that are unknown are empty."""

    parent_model: str
    format: str
    family: str
    families: list[str]
    parameter_size: str
    quantization_level: str


class ListedModel(TypedDict):
    name: str
    model: str
    modified_at: str
    size: int
    digest: str
    details: ModelDetails
    expires_at: NotRequired[str]
    size_vram: NotRequired[int]
    context_length: NotRequired[int]


class ModelList(TypedDict):
    models: list[ListedModel]


class PullResponse(TypedDict):
    status: Literal["success"]


class ShownModel(TypedDict):
    modified_at: str
    modelfile: str
    parameters: str
    template: str
    details: ModelDetails
    model_info: dict[str, Any]
    capabilities: list[str]


class EmbedResponse(TypedDict):
    model: str
    embeddings: list[list[float]]
    dsd: NotRequired[TruncatedInputs]
    load_duration: int
    total_duration: int
    prompt_eval_count: int


class SingleEmbedResponse(TypedDict):
    embedding: list[float]
    dsd: NotRequired[TruncatedInputs]


class OllamaFunction(TypedDict):
    index: int
    name: str
    arguments: dict[str, Any]


class OllamaCall(TypedDict):
    id: str
    function: OllamaFunction


class OllamaReply(TypedDict):
    role: Literal["assistant"]
    content: str
    thinking: NotRequired[str]
    tool_calls: NotRequired[list[OllamaCall]]


class Generated(TypedDict):
    """A whole response, or a line of a stream. Only the last line is `done`, and has the statistics."""

    model: str
    created_at: str
    done: bool
    done_reason: NotRequired[Literal["stop", "length", "load", "unload"]]
    logprobs: NotRequired[list[dict[str, Any]]]
    total_duration: NotRequired[int]
    load_duration: NotRequired[int]
    prompt_eval_count: NotRequired[int]
    prompt_eval_duration: NotRequired[int]
    eval_count: NotRequired[int]
    eval_duration: NotRequired[int]
    dsd: NotRequired[dict[str, Any]]


class ChatResponse(Generated):
    message: OllamaReply


class GenerateResponse(Generated):
    response: str
    context: NotRequired[list[int]]
    thinking: NotRequired[str]
