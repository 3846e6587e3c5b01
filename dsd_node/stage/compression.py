"""Converts a session's hidden states and image embeddings to and from their wire formats without blocking the event loop."""

import asyncio

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import ProtocolError
from dsd_core.speculation.frames import Frame
from dsd_core.speculation.images import is_image_token
from dsd_core.wire.activations import Activations, compress, decompress
from dsd_core.wire.hidden import DType, HiddenStates
from dsd_core.wire.images import image_rows_from_wire, image_values
from dsd_core.wire.v1 import stage_pb2
from dsd_engine.model.interface import Span, image_support_of

MAX_INLINE_VALUES = 1 << 15
"""The largest tensor that is converted on the event loop. Up to here, handing it to a thread costs about as much."""


async def encode_hidden(hidden: HiddenStates, activations: Activations) -> stage_pb2.Tensor:
    if activations is Activations.FP32 or hidden.rows * hidden.width <= MAX_INLINE_VALUES:
        return compress(hidden, activations)
    return await asyncio.to_thread(compress, hidden, activations)


async def decode_hidden(
    tensor: stage_pb2.Tensor, activations: Activations, rows: int, width: int, dtype: DType
) -> HiddenStates:
    if activations is Activations.FP32 or rows * width <= MAX_INLINE_VALUES:
        return decompress(tensor, activations, rows=rows, width=width, dtype=dtype)
    return await asyncio.to_thread(decompress, tensor, activations, rows=rows, width=width, dtype=dtype)


async def read_embeddings(message: stage_pb2.Frame, frame: Frame, span: Span) -> NDArray[np.float32] | None:
    """Return the embeddings [image rows, width], or None if the frame needs none. Raises ProtocolError if they are invalid."""
    support = image_support_of(span)
    rows = sum(is_image_token(row.token) for row in frame.nodes) if span.starts else 0
    if support is None or not rows:
        if message.HasField("image_rows"):
            raise ProtocolError("only the first stage takes embeddings, and only for a frame's image tokens")
        return None

    def read() -> NDArray[np.float32]:
        return image_values(image_rows_from_wire(message.image_rows, rows=rows, width=support.width))

    return read() if rows * support.width <= MAX_INLINE_VALUES else await asyncio.to_thread(read)
