"""The fingerprint of a model's weights: a hash over samples of every kind of tensor, in several layers.

The manifest hash samples one tensor, so it misses fine-tunes that leave that one alone. Peers compare both. The choice of
samples is part of the protocol: a different choice needs a new field.

A peer that cannot read the samples warns, and is matched by the manifest alone. Neither hash catches a change outside the
samples, another tokenizer or chat template, or a node that reports a false hash.
"""

import hashlib
import logging
import re
from collections import defaultdict
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor

from dsd_core.errors import ModelNotFound

log = logging.getLogger(__name__)

SAMPLE_BYTES = 4096
SAMPLES_PER_KIND = 5
MAX_SAMPLES = 256
"""The limit on samples, and so on hub requests, however many layers and experts a model has."""
PARALLEL_READS = 8
_INDEX = re.compile(r"(?<![^.])[0-9]{1,9}(?![^.])")
"""The number of a layer or expert in a tensor's name."""


def fingerprint(tensors: Iterable[str], read_sample: Callable[[str], bytes]) -> str:
    """Return the hex SHA-256 over the samples. `read_sample` reads a tensor's `sample_range`, and must be thread-safe.

    Returns "" with a warning if samples are neither cached nor available from the hub, as with a partial download by
    another program: a node that has its own layers must still start.
    """
    names = sampled_tensors(tensors)
    digest = hashlib.sha256(b"dsd-fingerprint-v1")
    try:
        with ThreadPoolExecutor(PARALLEL_READS, thread_name_prefix="fingerprint") as pool:
            for name, sample in zip(names, pool.map(read_sample, names), strict=True):
                digest.update(f"\n{name} {len(sample)}\n".encode(errors="replace") + sample)
    except ModelNotFound as error:
        log.warning("the weights cannot be fingerprinted, so a fine-tune may pass for this model: %s", error)
        return ""
    return digest.hexdigest()


def sampled_tensors(tensors: Iterable[str]) -> list[str]:
    """Choose tensors of each kind, evenly spaced from the first layer to the last. A kind is a name without its indices."""
    kinds: defaultdict[str, list[str]] = defaultdict(list)
    for name in tensors:
        kinds[_INDEX.sub("#", name)].append(name)
    chosen: list[str] = []
    for _, names in sorted(kinds.items()):
        names.sort(key=lambda name: ([int(index) for index in _INDEX.findall(name)], name))
        count = min(len(names), SAMPLES_PER_KIND, max(1, MAX_SAMPLES // len(kinds)))
        chosen += [names[step * (len(names) - 1) // max(1, count - 1)] for step in range(count)]
    return chosen[:MAX_SAMPLES]


def sample_range(start: int, nbytes: int) -> tuple[int, int]:
    """Return the file offset and length of the sample of a tensor that occupies `nbytes` at `start`.

    It lies in the middle, because an embedding's first and last rows are often reserved tokens that training never changes.
    """
    count = min(nbytes, SAMPLE_BYTES)
    return start + min(nbytes // 2, nbytes - count), count
