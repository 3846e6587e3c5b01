"""Image rows in the passes of a llama.cpp span.

The first span decodes a placeholder token for each, and the worker overwrites its embedding. A `compute` request gains:

    input       the name of the graph tensor that holds the first layer's input
    causal      False for the pass of a non-causal image, which holds no other rows
    arrays      if the pass has embeddings: their rows, int32 [n], and values, float32 [n, image width]
    rope        whether a last array holds the M-RoPE positions of all rows, int32 [rows, 4]
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.images import Embedding, ImageSupport, rope_positions
from dsd_engine.llama_cpp.kv_cache.branches import Row, SessionTree
from dsd_engine.llama_cpp.kv_cache.sequences import Pass, Planner
from dsd_engine.llama_cpp.passes.session_frame import SessionFrame
from dsd_engine.weights.gguf.families import Family
from dsd_engine.weights.gguf.span_file import SpanFile

MAX_NON_CAUSAL_ROWS = 320
"""Gemma 3's images have 256 rows and Gemma 4's usually 280. The hidden states of 320 still fit one message between stages."""


def image_support(file: SpanFile) -> ImageSupport | None:
    """Return the images that a span can compute: None for a text-only architecture, or a cut that would be wrong."""
    vision = file.family.vision
    if vision is None or not vision.allows(file.layers, file.num_layers):
        return None
    width = file.hidden_size * (1 + vision.deepstack_layers)
    return ImageSupport(width, vision.has_grid, MAX_NON_CAUSAL_ROWS if vision.is_non_causal else 0)


def plan_passes(planner: Planner, frames: Collection[SessionFrame], *, rows: int, asked: int) -> Iterator[Pass]:
    """Yield the passes of a batch. llama.cpp switches causal masking for a whole pass, so a non-causal image runs alone."""
    yield from planner.plan([frame.arrival for frame in frames if frame.is_causal], rows=rows, asked=asked)
    for frame in frames:
        if not frame.is_causal:
            yield from planner.plan([frame.arrival], rows=rows, asked=asked)


def image_request(
    family: Family, rows: Sequence[Row], frames: Mapping[SessionTree, SessionFrame]
) -> tuple[list[NDArray[Any]], dict[str, Any]]:
    """Return the arrays and fields that describe a batch's images to the worker. Both are empty if no session has images.

    The arrays are the indices [n] and embeddings [n, width] of any image rows, and then, with M-RoPE, all positions [rows, 4].
    """
    sessions = {tree: frame.image_inputs for tree, frame in frames.items() if not frame.image_inputs.is_empty}
    if not sessions or not rows or family.vision is None:
        return [], {}
    places: dict[SessionTree, list[int]] = {}
    embedded: dict[int, Embedding] = {}
    for place, row in enumerate(rows):
        if inputs := sessions.get(row.branches):
            places.setdefault(row.branches, []).append(place)
            if row.number in inputs.embeddings:
                embedded[place] = inputs.embeddings[row.number]
    arrays = [np.array(list(embedded), np.int32), np.stack(list(embedded.values()))] if embedded else []
    has_grid = bool(places) and family.vision.has_grid
    if has_grid:
        positions = np.array([row.position for row in rows], np.int64)
        rope = rope_positions((), positions)
        for tree, own in places.items():
            rope[own] = rope_positions(sessions[tree].images, positions[own])
        arrays.append(rope)
    return arrays, {"input": family.entry or "embd", "causal": frames[rows[0].branches].is_causal, "rope": has_grid}
