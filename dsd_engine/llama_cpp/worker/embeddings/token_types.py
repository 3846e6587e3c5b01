"""BERT's token types, which llama.cpp lacks: it gives every token the first.

A reranker tells the query from the document by their types, and without them may rank the best document last. So its inputs
enter llama.cpp as embeddings, and a document's already hold the difference between the two types.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import UnsupportedModel
from dsd_engine.weights.gguf.conversion.numbers import BLOCK, F16, F32, Q8_0
from dsd_engine.weights.gguf.embedding_file import POOLER, TOKEN_TYPES
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Place, Weights

_Q8_0_BLOCK = np.dtype([("scale", "<f2"), ("values", "i1", BLOCK)])
DTYPES: dict[int, np.dtype[Any]] = {F32: np.dtype("<f4"), F16: np.dtype("<f2"), Q8_0: _Q8_0_BLOCK}


@dataclass(frozen=True, slots=True)
class TokenTypes:
    token_embedding: NDArray[Any]
    """[vocabulary, width] as it is stored, or [vocabulary, blocks]."""
    difference: NDArray[np.float32]
    """[width]: the second type's embedding minus the first's."""

    @classmethod
    def of(cls, weights: Weights, name: str) -> "TokenTypes | None":
        """Return a reranker's types, or None if it has only one. Raises UnsupportedModel if its scores would be wrong."""
        types, tokens = weights.places.get(TOKEN_TYPES), weights.places["token_embd.weight"]
        if types is None or types.tensor.shape[1:] < (2,):
            return None
        if POOLER not in weights.places:
            raise UnsupportedModel(
                f"{name} lacks BERT's pooler, so its scores would be wrong", "name its safetensors repository"
            )
        if not {types.tensor.type, tokens.tensor.type} <= DTYPES.keys():
            raise UnsupportedModel(f"{name} is quantised too far for a reranker of its kind", "take its F16 or Q8_0 file")
        first, second = _floats(_mapped(types)[:2])
        return cls(_mapped(tokens), second - first)

    def embed(self, tokens: NDArray[np.int32], is_second: NDArray[np.bool_]) -> NDArray[np.float32]:
        """Return the input embeddings [rows, width], to which llama.cpp adds the positions and the first type."""
        rows = _floats(self.token_embedding[tokens])
        rows[is_second] += self.difference
        return rows


def _mapped(place: Place) -> NDArray[Any]:
    file, tensor = place
    assert isinstance(file, LocalFile)
    dtype = DTYPES[tensor.type]
    return np.memmap(file.path, dtype, "r", tensor.start, (tensor.shape[1], tensor.row_bytes // dtype.itemsize))


def _floats(rows: NDArray[Any]) -> NDArray[np.float32]:
    if rows.dtype == _Q8_0_BLOCK:
        rows = (rows["values"] * rows["scale"].astype(np.float32)[..., None]).reshape(len(rows), -1)
    return np.array(rows, np.float32)
