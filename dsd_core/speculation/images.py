"""Images in a prompt: the token ids that stand for their rows, their RoPE positions, and where a frame may end.

An image is a run of consecutive positions whose inputs are embeddings from a projector. Each row is one token of the tree, and
its position in the KV cache is its depth, as for text.
"""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dsd_core.errors import ErrorText
from dsd_core.speculation.ids import TokenId

FIRST_IMAGE_TOKEN = 1 << 30
"""Image rows have the ids from here up to twice this: above every vocabulary, and within int32."""
NO_IMAGE = -1

Embedding = NDArray[np.float32]
"""The input of one image row, shape [width]."""


@dataclass(frozen=True, slots=True)
class Image:
    """The place of an image, or of one tile of it, in a prompt."""

    start: int
    """The position of its first row."""
    rows: int
    columns: int = 0
    """The width of its grid under M-RoPE, otherwise 0."""
    is_causal: bool = True
    """Whether the image's attention is causal. If not, it is bidirectional, and its rows are computed in one pass."""

    @property
    def stop(self) -> int:
        return self.start + self.rows


@dataclass(frozen=True, slots=True)
class ImageSupport:
    """The images that a stage can compute."""

    width: int
    """The values per image row: the hidden size, or a multiple of it with deepstack."""
    has_grid: bool = False
    """Whether the model uses M-RoPE, so that every image states its columns."""
    max_non_causal_rows: int = 0

    def objection(self, image: Image) -> str:
        """Return why the stage cannot compute `image`, or "" if it can."""
        if not image.rows:
            return "an image has no rows"
        if bool(image.columns) != self.has_grid:
            return ErrorText(f"this model's images have {'a' if self.has_grid else 'no'} grid", "use the projector made for it")
        if image.columns and image.rows % image.columns:
            return f"an image of {image.rows} rows is no grid of {image.columns} columns"
        if not image.is_causal and image.rows > self.max_non_causal_rows:
            limit = f"a non-causal image has at most {self.max_non_causal_rows} rows here, not {image.rows}"
            return ErrorText(limit, "lower --image-max-tokens")
        return ""


@dataclass(frozen=True, slots=True)
class PlacedImages:
    """The inputs that a backend needs to compute a frame of a session that has images."""

    images: tuple[Image, ...]
    """All of the session's images. Under M-RoPE they also determine the positions of the text after them."""
    embeddings: Mapping[int, Embedding]
    """The inputs of the frame's image rows, by increasing row index. Only the first stage has them."""
    is_causal: bool = True
    """Whether the frame's attention is causal. If not, it holds one non-causal image and nothing else."""


def is_image_token(token: int) -> bool:
    return FIRST_IMAGE_TOKEN <= token < 2 * FIRST_IMAGE_TOKEN


def image_tokens(digest: bytes, image: Image) -> list[TokenId]:
    """Return the ids of an image's rows, given a hash of its embeddings. They do not depend on `image.start`.

    Different images get different ids, so whatever compares or hashes tokens tells them apart.
    """
    seed = f"{image.rows} {image.columns} {image.is_causal} ".encode() + digest
    words = np.frombuffer(hashlib.shake_256(seed).digest(4 * image.rows), "<u4")
    return [TokenId(FIRST_IMAGE_TOKEN + word % FIRST_IMAGE_TOKEN) for word in words.tolist()]


def image_indices(images: Sequence[Image], positions: ArrayLike) -> NDArray[np.int64]:
    """Return the index of the image that holds each position, or NO_IMAGE, shape [rows]. `images` are in order."""
    borders = [border for image in images for border in (image.start, image.stop)]
    passed = np.searchsorted(borders, positions, side="right")
    return np.where(passed % 2, passed // 2, NO_IMAGE).astype(np.int64)


def rope_positions(images: Sequence[Image], positions: NDArray[np.int64]) -> NDArray[np.int32]:
    """Return the M-RoPE positions (time, y, x, 0) of the rows at `positions`, shape [rows, 4].

    All rows of an image share one time, and the image advances the time by the longer side of its grid.
    """
    rope = np.zeros((len(positions), 4), np.int32)
    rope[:, :3] = positions[:, None]
    if not images or not len(positions):
        return rope
    starts, rows, columns = np.array([(image.start, image.rows, image.columns) for image in images]).T
    skipped = np.cumsum([0, *(rows - np.maximum(columns, rows // columns))])
    rope[:, :3] -= skipped[np.searchsorted(starts + rows, positions, side="right"), None]
    indices = image_indices(images, positions)
    inside = indices != NO_IMAGE
    offsets = positions[inside] - starts[indices[inside]]
    y, x = np.divmod(offsets, columns[indices[inside]])
    rope[inside, :3] += np.stack([-offsets, y - offsets, x - offsets], axis=1)
    return rope


def chunk_ranges(images: Sequence[Image], positions: Sequence[int], most: int, most_image_rows: int) -> Iterator[range]:
    """Split the rows at `positions` into chunks, and yield each chunk's row indices.

    A chunk has at most `most` rows, of which at most `most_image_rows` belong to images. A non-causal image is a chunk of its
    own, whatever its size.
    """
    indices = image_indices(images, positions).tolist()
    start = 0
    for whole, run in groupby(indices, lambda index: NO_IMAGE if index == NO_IMAGE or images[index].is_causal else index):
        stop, image_rows = start, 0
        for index in run:
            if whole == NO_IMAGE and (stop - start == most or (index != NO_IMAGE and image_rows == most_image_rows)):
                yield range(start, stop)
                start, image_rows = stop, 0
            stop, image_rows = stop + 1, image_rows + (index != NO_IMAGE)
        yield range(start, stop)
        start = stop
