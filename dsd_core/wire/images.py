"""Converts between the protobuf messages for images and core types, and validates what arrives."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import ProtocolError, Refused
from dsd_core.speculation.images import Image, ImageSupport
from dsd_core.wire.activations import Activations, activations_from_wire, decompress
from dsd_core.wire.hidden import DType, HiddenStates, dtype_from_wire
from dsd_core.wire.v1 import stage_pb2

MAX_IMAGES = 1024
"""Maximum images per session. Each tile counts as one."""
MAX_IMAGE_FRAME_BYTES = 1 << 20
"""The bytes of image rows at which a client ends a frame: about a second on a home uplink, and far below the message limit."""
MAX_IMAGE_MAGNITUDE = 1e9
"""The bound on an embedding's values. Projectors stay far below it, and its square summed over a row fits float32."""


def max_image_rows(width: int, dtype: DType) -> int:
    """Return the most rows of causal images that a client puts into one frame."""
    return max(1, MAX_IMAGE_FRAME_BYTES // (width * dtype.itemsize))


def image_support_to_wire(support: ImageSupport | None) -> stage_pb2.ImageSupport | None:
    if support is None:
        return None
    rows = support.max_non_causal_rows
    return stage_pb2.ImageSupport(width=support.width, has_grid=support.has_grid, max_non_causal_rows=rows)


def image_support_from_wire(description: stage_pb2.DescribeResponse) -> ImageSupport | None:
    """Return the images that a stage takes, or None if it takes none."""
    said = description.images
    if not said.width:
        return None
    return ImageSupport(said.width, said.has_grid, said.max_non_causal_rows)


def images_to_wire(images: Sequence[Image]) -> list[stage_pb2.Image]:
    return [
        stage_pb2.Image(start=image.start, rows=image.rows, columns=image.columns, non_causal=not image.is_causal)
        for image in images
    ]


def images_from_wire(request: stage_pb2.OpenSessionRequest, support: ImageSupport | None) -> tuple[Image, ...]:
    """Decode a session's images. Raises Refused if the stage takes none, and ProtocolError for an impossible list."""
    if not request.images:
        return ()
    if support is None:
        raise Refused("this stage takes no images", "use llama.cpp stages of a model that has a projector")
    if len(request.images) > MAX_IMAGES:
        raise ProtocolError(f"a session has at most {MAX_IMAGES} images or tiles, not {len(request.images)}")
    images = tuple(Image(said.start, said.rows, said.columns, not said.non_causal) for said in request.images)
    end, capacity = 0, request.max_tokens
    for image in images:
        if objection := support.objection(image):
            raise ProtocolError(objection)
        if image.start < end:
            raise ProtocolError(f"the image at position {image.start} begins before the previous one ends, at {end}")
        end = image.stop
    if end > capacity:
        raise ProtocolError(f"an image ends at position {end}, beyond the session's {capacity} tokens")
    return images


def image_rows_of(values: NDArray[np.float32]) -> HiddenStates:
    """Round [rows, width] embeddings to 16 bits: float16, which is more precise, or bfloat16 if they exceed its range."""
    rows, width = values.shape
    if np.abs(values).max(initial=0) <= np.finfo(np.float16).max:
        return HiddenStates(DType.FLOAT16, rows, width, values.astype("<f2").tobytes())
    bits = np.ascontiguousarray(values).view(np.uint32).astype(np.uint64)
    return HiddenStates(DType.BFLOAT16, rows, width, ((bits + 0x8000) >> 16).astype("<u2").tobytes())


def image_values(embeddings: HiddenStates) -> NDArray[np.float32]:
    """Return embeddings as float32, shape [rows, width]. Raises ProtocolError unless all are finite and of a sane size."""
    if embeddings.dtype is DType.BFLOAT16:
        values = (np.frombuffer(embeddings.data, "<u2").astype(np.uint32) << 16).view(np.float32)
    else:
        values = np.frombuffer(embeddings.data, embeddings.dtype.value).astype(np.float32, copy=False)
    if not np.abs(values).max(initial=0) < MAX_IMAGE_MAGNITUDE:
        raise ProtocolError(f"image rows hold NaN or values beyond {MAX_IMAGE_MAGNITUDE:.0e}", "check the projector")
    return values.reshape(embeddings.rows, embeddings.width)


def image_rows_from_wire(tensor: stage_pb2.Tensor, *, rows: int, width: int) -> HiddenStates:
    """Decode the embeddings of a frame's `rows` image rows. Raises ProtocolError unless shape and byte length match."""
    if len(tensor.shape) != 2 or tuple(tensor.shape) != (rows, width):
        raise ProtocolError(f"image rows have shape {tensor.shape[:4]}, expected [{rows}, {width}]", "check the projector")
    dtype, data = dtype_from_wire(tensor.dtype), tensor.data
    if (activations := activations_from_wire(tensor.activations, Activations.FP32)).rotated_bits:
        return decompress(tensor, activations, rows=rows, width=width, dtype=dtype)
    if tensor.activations or len(data) != rows * width * dtype.itemsize:
        raise ProtocolError(f"image rows have {len(data)} bytes, expected {rows * width * dtype.itemsize} uncompressed")
    return HiddenStates(dtype, rows, width, data)
