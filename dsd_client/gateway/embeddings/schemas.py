"""The bodies of embedding and reranking requests and responses."""

from collections.abc import Sequence
from typing import Annotated, Any, Literal, NotRequired

from pydantic import Field, StrictBool, field_validator
from typing_extensions import TypedDict

from dsd_client.chat.messages import Body, Text


class EmbeddingRequest(Body):
    model: Text | None = None
    input: Text | Annotated[list[Text], Field(fail_fast=True)]
    encoding_format: Literal["float", "base64"] | None = None
    dimensions: Annotated[int, Field(ge=1)] | None = None
    truncate: StrictBool | None = Field(None, description="Drop the end of a text that is too long, instead of refusing it.")

    @field_validator("input", mode="before")
    @classmethod
    def _refuse_token_ids(cls, value: Any) -> Any:
        """LangChain sends the ids of OpenAI's tokenizer by default, which would silently give meaningless vectors."""
        if isinstance(value, list) and value and isinstance(value[0], int | list):
            raise ValueError("send texts, not token ids; in LangChain, set check_embedding_ctx_length=False")
        return value


class Document(Body):
    text: Text


class RerankRequest(Body):
    model: Text | None = None
    query: Text
    documents: Annotated[list[Text | Document], Field(fail_fast=True)]
    top_n: Annotated[int, Field(ge=1)] | None = None
    max_tokens_per_doc: Annotated[int, Field(ge=1)] | None = None
    return_documents: StrictBool | None = None
    truncate: StrictBool | None = Field(None, description="Defaults to true, which drops the end of a text that is too long.")


class TruncatedInputs(TypedDict):
    """The number of inputs that have lost their end, and their indices. A response has this only if there are any."""

    truncated: dict[str, int]
    truncated_inputs: list[int]


def truncated_inputs(indices: Sequence[int]) -> TruncatedInputs:
    return {"truncated": {"inputs": len(indices)}, "truncated_inputs": list(indices)}


class EmbeddingUsage(TypedDict):
    prompt_tokens: int
    total_tokens: int


class Embedding(TypedDict):
    object: Literal["embedding"]
    index: int
    embedding: list[float] | str


class EmbeddingList(TypedDict):
    object: Literal["list"]
    model: str
    data: list[Embedding]
    dsd: NotRequired[TruncatedInputs]
    usage: EmbeddingUsage


class DocumentText(TypedDict):
    text: str


class RerankResult(TypedDict):
    index: int
    relevance_score: float
    document: NotRequired[DocumentText]


class RerankResults(TypedDict):
    id: str
    model: str
    results: list[RerankResult]
    dsd: NotRequired[TruncatedInputs]
    usage: EmbeddingUsage
