"""Decides whether a stored LM head only repeats the token embedding, so that a GGUF file needs no second copy of it."""

from functools import lru_cache
from math import prod

import numpy as np

from dsd_engine.weights.floats import FLOATS, to_floats
from dsd_engine.weights.gguf.format import StoredFile
from dsd_engine.weights.hub.safetensors_header import StoredTensor

SAMPLES, SAMPLE_ELEMENTS = 8, 2048
"""The samples of a hub model. Training changes every row of a head, since each token has a share in the softmax."""
CHUNK_ELEMENTS = 1 << 20

Located = tuple[StoredFile, StoredTensor]


def is_copy(head: Located, embedding: Located, *, is_from_hub: bool) -> bool:
    """Return whether the two tensors have equal values.

    A hub model is only sampled, even once it is downloaded: a client never fetches it, and all peers must decide alike.
    """
    (_, head_tensor), (_, embedding_tensor) = head, embedding
    are_floats = head_tensor.dtype in FLOATS and embedding_tensor.dtype in FLOATS
    if not are_floats or head_tensor.shape != embedding_tensor.shape or 0 in head_tensor.shape:
        return False
    return _samples_are_equal(head, embedding) if is_from_hub else _are_equal(head, embedding)


@lru_cache(maxsize=16)
def _are_equal(head: Located, embedding: Located) -> bool:
    """Compare two local tensors, once per process unless a file's stamp changes."""
    elements = prod(head[1].shape)
    for first in range(0, elements, CHUNK_ELEMENTS):
        if not _match(head, embedding, range(first, min(first + CHUNK_ELEMENTS, elements))):
            return False
    return True


def _samples_are_equal(head: Located, embedding: Located) -> bool:
    """Raises ModelNotFound if a sample is neither cached nor available from the hub."""
    elements = prod(head[1].shape)
    count = min(SAMPLE_ELEMENTS, elements)
    starts = [step * (elements - count) // (SAMPLES - 1) for step in range(SAMPLES)]
    parts = [range(start, start + count) for start in starts]
    matches = [_match(head, embedding, part) for part in parts]  # All are read, so that all are cached.
    return all(matches)


def _match(head: Located, embedding: Located, part: range) -> bool:
    """Return whether the elements in `part` are equal. The two tensors may have different dtypes."""
    of_head, of_embedding = (file.sample(*_bytes_of(tensor, part)) for file, tensor in (head, embedding))
    if head[1].dtype == embedding[1].dtype:
        return of_head == of_embedding
    return np.array_equal(to_floats(of_head, head[1].dtype), to_floats(of_embedding, embedding[1].dtype))


def _bytes_of(tensor: StoredTensor, part: range) -> tuple[int, int]:
    """Return the file offset and length of some of a tensor's elements."""
    element_bytes = tensor.nbytes // prod(tensor.shape)
    return tensor.start + part.start * element_bytes, len(part) * element_bytes
