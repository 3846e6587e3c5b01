"""A recurrent span's cached prefix as blocks on disk.

    the worker's    the anchor's KV cache, block by block; the anchor's state; the state of each checkpoint
    the parent's    for each block, the saved inputs, from which any other position is replayed; then its image rows, if any

An architecture whose KV cache cannot be divided has the anchor as one block.
"""

from collections.abc import Callable, Sequence
from dataclasses import astuple
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.images import Embedding, Image
from dsd_engine.llama_cpp.ipc.requests import CELLS, STATE, WHOLE
from dsd_engine.llama_cpp.kv_cache.archive import PARENT_BLOCKS, Archived, estimated_bytes
from dsd_engine.llama_cpp.kv_cache.image_inputs import ImageInputs
from dsd_engine.llama_cpp.recurrent.checkpoints import Checkpoint
from dsd_engine.llama_cpp.recurrent.pool import SequencePool
from dsd_engine.llama_cpp.recurrent.states import StateTree
from dsd_engine.model.block_files import Bytes
from dsd_engine.model.prefix_archive import BLOCK_TOKENS, Block, SavedPrefix, block_ranges
from dsd_engine.weights.gguf.span_file import SpanFile


def archived_tree(
    file: SpanFile, tree: StateTree, line: Sequence[int], block_tokens: int, sequences: int, sizes: Sequence[int] = ()
) -> Archived | None:
    """Describe a path whose deepest state becomes the anchor. Return None if it has no state worth saving.

    Without `block_tokens`, that state must be no checkpoint. `sequences` counts those of the context that has the states.
    `sizes` has the bytes of a swapped-out tree's blocks.
    """
    anchor = tree.deepest_above(tree.tokens[line[-1]])
    if anchor is None or not anchor.length or not tree.trim(anchor):
        return None
    checkpoints = {state: kind for state, kind in tree.checkpoints.saved.items() if state.length <= anchor.length}
    holder = tree.anchor if anchor.is_checkpoint else anchor
    parts = [(CELLS, holder.sequence, *ends) for ends in (block_ranges(anchor.length, block_tokens) if block_tokens else [])]
    parts.append((STATE if block_tokens else WHOLE, anchor.sequence, 0, anchor.length))
    parts += [(STATE, state.sequence, 0, state.length) for state in checkpoints]
    # An undivided anchor loads only into a context with as many sequences.
    kinds = {CELLS: "kv", STATE: "state", WHOLE: f"anchor of {sequences}"}
    sizes = sizes or [estimated_bytes(file, part, stop - start) for part, _, start, stop in parts]
    blocks = [Block(kinds[part], start, stop, nbytes) for (part, _, start, stop), nbytes in zip(parts, sizes, strict=True)]

    assemblers: list[Callable[[], NDArray[Any]]] = []
    embeddings, image_width = tree.image_inputs.embeddings, 0
    numbers = tree.tokens.numbers(line)
    for start, stop in block_ranges(len(line)):
        inputs = tree.inputs.block(numbers, start)
        blocks.append(Block("inputs", start, stop, inputs.nbytes))
        assemblers.append(inputs.view)
        own = numbers[start:stop]
        if embeddings and not embeddings.keys().isdisjoint(own):
            rows = [(offset, embeddings[number]) for offset, number in enumerate(own) if number in embeddings]
            image_width = len(rows[0][1])
            blocks.append(Block("image rows", start, stop, 4 * len(rows) * (1 + image_width)))
            assemblers.append(partial(_with_offsets, rows))
    fields = {
        PARENT_BLOCKS: len(assemblers),
        "anchor": anchor.length,
        "checkpoints": [[kind.name, state.length] for state, kind in checkpoints.items()],
        "sequences": sequences,
        "images": [astuple(image) for image in tree.image_inputs.images],
        "image_width": image_width,
    }
    shortest = min(state.length for state in (anchor, *checkpoints))
    saved = SavedPrefix(len(line), tuple(blocks), shortest, is_divisible=False, fields=fields)
    return Archived(saved, assemblers, parts)


def restored_tree(saved: SavedPrefix, parent_blocks: Sequence[Bytes], input_width: int | None) -> StateTree:
    """Rebuild the swapped-out tree of a saved prefix. Its inputs are hidden states of `input_width`, or else token ids."""
    fields = saved.fields
    pool = SequencePool()  # The sequences of a swapped-out tree are never used.
    tree = StateTree(saved.length, pool, anchor_sequence=0)
    tree.begin(saved.length, saved.length)
    tree.anchor.node, tree.saved_sequences = tree.tokens[fields["anchor"]], fields["sequences"]
    for name, length in fields["checkpoints"]:
        tree.checkpoints.saved[pool.new_checkpoint(tree.tokens[length])] = Checkpoint[name]
    tree.image_inputs = ImageInputs(tuple(Image(*image) for image in fields["images"]))
    for block, data in zip(saved.blocks[-len(parent_blocks) :], parent_blocks, strict=True):
        if block.kind == "inputs":
            inputs = data.view(np.float32).reshape(-1, input_width) if input_width else data.view(np.int32)
            if len(inputs) == BLOCK_TOKENS:
                tree.inputs.blocks.append(inputs)
            else:
                tree.inputs.rows.update(enumerate(inputs, block.start))
        else:
            rows = data.view(np.float32).reshape(-1, 1 + fields["image_width"])
            tree.image_inputs.embeddings.update((block.start + int(row[0]), row[1:]) for row in rows)
    return tree


def _with_offsets(rows: Sequence[tuple[int, Embedding]]) -> NDArray[np.float32]:
    """Return image rows as [rows, 1 + width], each behind its offset in the block."""
    return np.array([np.concatenate(([offset], values)) for offset, values in rows], np.float32)
