"""Converts a session's hidden states to and from its activation format without blocking the event loop."""

import asyncio

from dsd_core.wire.activations import Activations, compress, decompress
from dsd_core.wire.hidden import DType, HiddenStates
from dsd_core.wire.v1 import stage_pb2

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
