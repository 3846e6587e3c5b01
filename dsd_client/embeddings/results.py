"""The results of embedding and reranking."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray


@dataclass(frozen=True, slots=True)
class Embeddings:
    model: str
    vectors: NDArray[np.float32]
    """The embeddings [texts, width], each of length 1."""
    tokens: int
    truncated: Sequence[int] = ()
    """The indices of the texts that have lost their end."""


@dataclass(frozen=True, slots=True)
class RankedDocument:
    """A document with its position in the request, and its relevance to the query from 0 to 1."""

    index: int
    score: float
    text: str


@dataclass(frozen=True, slots=True)
class Ranking:
    model: str
    documents: list[RankedDocument]
    """The most relevant first."""
    tokens: int
    truncated: Sequence[int] = ()
    """The indices of the inputs that have lost their end."""
