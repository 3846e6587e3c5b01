"""Decides whether a stored LM head only repeats the token embedding, so that a GGUF file needs no second copy of it."""

import logging
from functools import lru_cache

from dsd_core.errors import ModelNotFound
from dsd_core.gguf.format import StoredFile
from dsd_core.gguf.local_file import LocalFile
from dsd_core.hub.safetensors_header import StoredTensor

log = logging.getLogger(__name__)

SAMPLES, SAMPLE_BYTES = 8, 4096
"""What is compared of a hub model. Training changes every row of a head, since each token has a share in the softmax."""
CHUNK_BYTES = 4 << 20

Located = tuple[StoredFile, StoredTensor]


def is_copy(head: Located, embedding: Located, *, is_on_hub: bool) -> bool:
    """Return whether the two tensors are equal.

    A hub model is only sampled, even once it is downloaded: a client never fetches it, and all peers must decide alike.
    """
    (head_file, head_tensor), (embedding_file, embedding_tensor) = head, embedding
    if (head_tensor.dtype, head_tensor.shape) != (embedding_tensor.dtype, embedding_tensor.shape):
        return False
    if not is_on_hub and isinstance(head_file, LocalFile) and isinstance(embedding_file, LocalFile):
        return _are_equal(head_file, head_tensor.start, embedding_file, embedding_tensor.start, head_tensor.nbytes)
    count = min(SAMPLE_BYTES, head_tensor.nbytes)
    offsets = [step * (head_tensor.nbytes - count) // (SAMPLES - 1) for step in range(SAMPLES)]
    try:
        for offset in offsets:
            of_head = head_file.sample(head_tensor.start + offset, count)
            if of_head != embedding_file.sample(embedding_tensor.start + offset, count):
                return False
    except ModelNotFound as error:  # Earlier releases cached no such samples, and their models must start offline.
        log.warning("the LM head of %s is taken for a copy of the embedding, as its config says: %s", head_file, error)
    return True


@lru_cache(maxsize=16)
def _are_equal(file: LocalFile, start: int, other: LocalFile, other_start: int, nbytes: int) -> bool:
    """Compare two byte ranges, once per process unless a file's stamp changes."""
    for offset in range(0, nbytes, CHUNK_BYTES):
        count = min(CHUNK_BYTES, nbytes - offset)
        if file.read(start + offset, count) != other.read(other_start + offset, count):
            return False
    return True
