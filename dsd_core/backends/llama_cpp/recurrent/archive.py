"""A recurrent span's cached prefix as blocks on disk.

    the worker's    the anchor's keys and values, block by block; the anchor's state; the state of each checkpoint
    the parent's    for each block, the saved inputs, from which any other position is replayed; then its image rows, if any

An architecture whose keys and values cannot be divided has the anchor as one block.
"""

from collections.abc import Callable, Sequence
from dataclasses import astuple
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.backends.llama_cpp.kv_cache.archive import PARENT_BLOCKS, Archived
from dsd_core.backends.llama_cpp.passes.image_inputs import ImageInputs
from dsd_core.backends.llama_cpp.recurrent.states import Checkpoint, SequencePool, State, StateTree
from dsd_core.decoding.images import Embedding, Image
from dsd_core.gguf.recurrent import STATES_PER_SESSION
from dsd_core.model.block_files import Bytes
from dsd_core.model.prefix_archive import Block, SavedPrefix, block_ranges


def archived_tree(tree: StateTree, sizes: Sequence[int], block_tokens: int) -> Archived | None:
    """Describe a swapped-out tree whose worker's blocks have these sizes. Return None if it has no state worth saving."""
    if not tree.anchor.length:
        return None
    ranges = block_ranges(tree.anchor.length, block_tokens) if block_tokens else []
    # An undivided anchor loads only into a context with as many sequences.
    anchor_kind = "state" if block_tokens else f"anchor of {tree.saved_sequences}"
    kinds = [*(("kv", start, stop) for start, stop in ranges), (anchor_kind, 0, tree.anchor.length)]
    kinds += [("state", 0, state.length) for state in tree.checkpoints.values()]
    blocks = [Block(*kind, nbytes) for kind, nbytes in zip(kinds, sizes, strict=True)]

    assemblers: list[Callable[[], NDArray[Any]]] = []
    embeddings, image_width = tree.image_inputs.embeddings, 0
    for start, stop in block_ranges(tree.capacity):
        numbers = [tree.tokens[position + 1].number for position in range(start, stop)]
        inputs = [tree.inputs[number] for number in numbers]
        blocks.append(Block("inputs", start, stop, len(inputs) * inputs[0].nbytes))
        assemblers.append(partial(np.stack, inputs))
        if rows := [(offset, embeddings[number]) for offset, number in enumerate(numbers) if number in embeddings]:
            image_width = len(rows[0][1])
            blocks.append(Block("image rows", start, stop, 4 * len(rows) * (1 + image_width)))
            assemblers.append(partial(_with_offsets, rows))
    fields = {
        PARENT_BLOCKS: len(assemblers),
        "anchor": tree.anchor.length,
        "checkpoints": [[kind.name, state.length] for kind, state in tree.checkpoints.items()],
        "sequences": tree.saved_sequences,
        "images": [astuple(image) for image in tree.image_inputs.images],
        "image_width": image_width,
    }
    shortest = min(state.length for state in tree.states)
    return Archived(SavedPrefix(tree.capacity, tuple(blocks), shortest, is_divisible=False, fields=fields), assemblers)


def restored_tree(saved: SavedPrefix, parent_blocks: Sequence[Bytes], input_width: int | None) -> StateTree:
    """Rebuild the swapped-out tree of a saved prefix. Its inputs are hidden states of `input_width`, or else token ids."""
    fields = saved.fields
    pool = SequencePool(list(range(STATES_PER_SESSION)))  # The sequences of a swapped-out tree are never used.
    tree = StateTree(saved.length, pool)
    tree.begin(saved.length, saved.length)
    tree.anchor.node, tree.saved_sequences = tree.tokens[fields["anchor"]], fields["sequences"]
    tree.checkpoints = {Checkpoint[name]: State(tree.tokens[length], pool.take()) for name, length in fields["checkpoints"]}
    tree.image_inputs = ImageInputs(tuple(Image(*image) for image in fields["images"]))
    for block, data in zip(saved.blocks[-len(parent_blocks) :], parent_blocks, strict=True):
        if block.kind == "inputs":
            inputs = data.view(np.float32).reshape(-1, input_width) if input_width else data.view(np.int32)
            tree.inputs.update(enumerate(inputs, block.start))
        else:
            rows = data.view(np.float32).reshape(-1, 1 + fields["image_width"])
            tree.image_inputs.embeddings.update((block.start + int(row[0]), row[1:]) for row in rows)
    return tree


def _with_offsets(rows: Sequence[tuple[int, Embedding]]) -> NDArray[np.float32]:
    """Return image rows as [rows, 1 + width], each behind its offset in the block."""
    return np.array([np.concatenate(([offset], values)) for offset, values in rows], np.float32)
