"""The llama.cpp backend's cached prefixes as blocks on disk.

A swapped-out prefix already lies in the worker's host memory as blocks. Of a resident one, only the blocks to be written are
copied there. The worker writes and reads them itself. What the parent holds of a prefix, such as a recurrent span's inputs,
follows as further blocks.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from numpy.typing import NDArray

from dsd_engine.llama_cpp.ipc.requests import CELLS, STATE
from dsd_engine.llama_cpp.kv_cache.branches import sequence_through
from dsd_engine.llama_cpp.kv_cache.session_kv import LlamaSessionCache
from dsd_engine.model.prefix_archive import Block, SavedPrefix, block_ranges
from dsd_engine.weights.gguf.span_file import SpanFile

PARENT_BLOCKS = "parent_blocks"
"""The field of a saved prefix that counts the parent's blocks, which are its last ones."""

CELL_METADATA_BYTES, LAYER_METADATA_BYTES = 32, 64
"""Upper bounds on what llama.cpp serialises besides the values of a cell and of a layer."""


@dataclass(frozen=True, slots=True)
class Archived:
    """A prefix as blocks."""

    saved: SavedPrefix
    parent_blocks: Sequence[Callable[[], NDArray[Any]]] = ()
    """Functions that assemble the parent's blocks. They run on the thread that writes."""
    parts: Sequence[tuple[str, int, int, int]] = ()
    """Where the worker finds each block, as in `SaveBlocks`. A swapped-out prefix needs them only if it has further blocks."""


def estimated_bytes(file: SpanFile, part: str, tokens: int) -> int:
    """Return the size of a block that is still to be serialised."""
    cell_bytes = 0 if part == STATE else tokens * (file.position_bytes + CELL_METADATA_BYTES)
    layers = len(file.layers) + file.repeated_layers
    return cell_bytes + (0 if part == CELLS else file.state_bytes) + LAYER_METADATA_BYTES * layers


def archived_cells(file: SpanFile, kv_cache: LlamaSessionCache, line: Sequence[int], block_tokens: int) -> Archived | None:
    """Describe a path of a span without recurrent layers, or all of a swapped-out prefix. Return None if part of it is gone."""
    if kv_cache.stored is not None:
        sized = zip(block_ranges(kv_cache.capacity, block_tokens), kv_cache.block_sizes, strict=True)
        return Archived(SavedPrefix(kv_cache.capacity, tuple(Block("kv", *ends, nbytes) for ends, nbytes in sized)))
    if not kv_cache.branches.has_cached(line):
        return None
    ranges, sequence = block_ranges(len(line), block_tokens), sequence_through(kv_cache.branches.tokens[line[-1]])
    blocks = tuple(Block("kv", start, stop, estimated_bytes(file, CELLS, stop - start)) for start, stop in ranges)
    return Archived(SavedPrefix(len(line), blocks), parts=[(CELLS, sequence, *ends) for ends in ranges])
