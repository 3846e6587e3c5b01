"""Decides whether a stored LM head only repeats the token embedding, so that a GGUF file needs no second copy of it."""

import logging
from collections.abc import Iterable
from functools import lru_cache
from math import prod

import numpy as np

from dsd_core.errors import ModelNotFound
from dsd_core.gguf.conversion.numbers import FLOATS, to_floats
from dsd_core.gguf.format import StoredFile
from dsd_core.hub.safetensors_header import StoredTensor

log = logging.getLogger(__name__)

SAMPLES, SAMPLE_ELEMENTS = 8, 2048
"""The samples of a hub model. Training changes every row of a head, since each token has a share in the softmax."""
CHUNK_ELEMENTS = 1 << 20

Located = tuple[StoredFile, StoredTensor]


def is_copy(head: Located, embedding: Located, *, hub_files: Iterable[StoredFile]) -> bool:
    """Return whether the two tensors have equal values. `hub_files` are all weight files of a hub model, and none of another.

    A hub model is only sampled, even once it is downloaded: a client never fetches it, and all peers must decide alike.
    """
    (_, head_tensor), (_, embedding_tensor) = head, embedding
    are_floats = head_tensor.dtype in FLOATS and embedding_tensor.dtype in FLOATS
    if not are_floats or head_tensor.shape != embedding_tensor.shape or 0 in head_tensor.shape:
        return False
    files = list(hub_files)
    return _samples_are_equal(head, embedding, files) if files else _are_equal(head, embedding)


@lru_cache(maxsize=16)
def _are_equal(head: Located, embedding: Located) -> bool:
    """Compare two local tensors, once per process unless a file's stamp changes."""
    elements = prod(head[1].shape)
    for first in range(0, elements, CHUNK_ELEMENTS):
        if not _match(head, embedding, range(first, min(first + CHUNK_ELEMENTS, elements))):
            return False
    return True


def _samples_are_equal(head: Located, embedding: Located, files: list[StoredFile]) -> bool:
    """Raises ModelNotFound without the hub, unless an earlier release has cached the model: that must still start."""
    from dsd_core.hub.remote_file import HubFile  # The hub's client takes 0.2 s to import.

    elements = prod(head[1].shape)
    count = min(SAMPLE_ELEMENTS, elements)
    starts = [step * (elements - count) // (SAMPLES - 1) for step in range(SAMPLES)]
    parts = [range(start, start + count) for start in starts]

    needed = {(file, _bytes_of(tensor, part)) for file, tensor in (head, embedding) for part in parts}
    cached = {(file, sample) for file in files if isinstance(file, HubFile) for sample in file.cached_samples()}
    to_ask = [file for file, _ in needed - cached if isinstance(file, HubFile)]
    is_from_earlier_release = bool(to_ask and cached - needed)
    try:
        if is_from_earlier_release:
            to_ask[0].require_hub()
        matches = [_match(head, embedding, part) for part in parts]  # All are read, so that all are cached.
    except ModelNotFound as error:
        if not is_from_earlier_release:
            raise
        log.warning("the LM head of %s is taken for a copy of the embedding, as its config says: %s", head[0], error)
        return True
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
