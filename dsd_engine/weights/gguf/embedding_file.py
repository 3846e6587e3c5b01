"""Reads the description of an embedding or reranking model from the header of its GGUF file."""

from dataclasses import dataclass
from enum import IntEnum

from dsd_core.errors import UnsupportedModel
from dsd_engine.weights.gguf.format import damaged
from dsd_engine.weights.gguf.weights import Weights

TOKENIZER_JSON = "tokenizer.huggingface.json"
"""GGUF's key for a whole tokenizer.json, which DSD's conversions have in place of llama.cpp's vocabulary."""
MAX_SEQ_LENGTH = "sentence_transformers.max_seq_length"
TOKEN_TYPES = "token_types.weight"
POOLER, CLASSIFIER = "cls.weight", "cls.output.weight"


class Pooling(IntEnum):
    """How the hidden states of an input become its result, by llama.cpp's numbers."""

    MEAN = 1
    CLS = 2
    LAST = 3
    RANK = 4


@dataclass(frozen=True, slots=True)
class EmbeddingShape:
    architecture: str
    pooling: Pooling
    width: int
    context_length: int
    """The most tokens of one input, with its special tokens. For a reranker that is the query and one document."""
    layers: int
    is_causal: bool
    max_seq_length: int
    """The length at which sentence-transformers truncates an input, or else the context length."""

    @classmethod
    def of(cls, weights: Weights, name: str) -> "EmbeddingShape":
        """Read the shape of the model `name`. Raises UnsupportedModel if it is of another kind, and InvalidWeights."""
        architecture = str(weights.header.value("general.architecture"))

        def number(key: str) -> int:
            value = weights.header.value(f"{architecture}.{key}")
            if type(value) is not int or value < 1:
                raise damaged(name, f"its {key} is not a positive whole number")
            return value

        pooling = weights.header.value(f"{architecture}.pooling_type")
        if POOLER in weights.places or CLASSIFIER in weights.places:  # The files of most rerankers state no pooling.
            pooling = Pooling.RANK.value
        if type(pooling) is not int or pooling not in list(Pooling):
            raise UnsupportedModel(f"{name} is no embedding or reranking model, since it states no pooling", "name another")
        is_causal = weights.header.value(f"{architecture}.attention.causal") is not False
        width, context_length, layers = map(number, ("embedding_length", "context_length", "block_count"))
        stated = weights.header.value(MAX_SEQ_LENGTH)
        max_seq_length = stated if type(stated) is int and 0 < stated < context_length else context_length
        return cls(architecture, Pooling(pooling), width, context_length, layers, is_causal, max_seq_length)

    @property
    def is_reranker(self) -> bool:
        return self.pooling is Pooling.RANK

    @property
    def reads_in_chunks(self) -> bool:
        """Whether an input may take several passes, because only its last token counts and a KV cache holds the others."""
        return self.is_causal and self.pooling in (Pooling.LAST, Pooling.RANK)
