"""The interface of a multimodal projector: a vision encoder that turns pixels into input embeddings of the target."""

from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.images import Image

DEFAULT_MAX_TOKENS = 1024
"""The most rows of an image by default. A model with very wide rows gets fewer."""

ImageChunk = tuple[int, ...] | Image
"""A part of an image's prompt: text tokens, such as the opening tag, or a tile, whose `start` is 0."""


class Projector(Protocol):
    """A projector that has been found, and loads at first use. Its methods block, and few are thread-safe."""

    @property
    def width(self) -> int:
        """The number of values in one row of its output."""

    @property
    def max_tokens(self) -> int:
        """The most rows that an image should have. A model that scales every image to a fixed size may exceed it."""

    @property
    def download(self) -> tuple[int, int] | None:
        """The bytes so far and their total while `load` puts it on the disk, or else None. Any thread may read it."""

    @property
    def slowness(self) -> str:
        """Why its latest load went to the CPU, and what helps; "" on a GPU. Any thread may read it."""

    def load(self) -> str:
        """Download and load the projector unless that is done, and return a name that changes whenever its output may.

        Raises UnsupportedModel if it belongs to another model, and what downloading and loading raise.
        """

    def split(self, pixels: NDArray[np.uint8]) -> list[ImageChunk]:
        """Return the prompt of an RGB image of shape [height, width, 3]. Raises UsageError if the model cannot take it."""

    def encode(self, index: int) -> NDArray[np.float32]:
        """Return the embeddings, shape [rows, width], of the tile at `index` in the result of the latest `split`."""

    def allow_download(self, is_allowed: bool) -> None:
        """With False, make a download in `load` raise DsdError. A later one resumes it. It is thread-safe."""

    def interrupt(self) -> None:
        """Make the running call, and all others until the next `unload`, raise DsdError. It is thread-safe."""

    def unload(self) -> None:
        """Free its memory. The next call loads it again."""

    def close(self) -> None:
        """Free the projector for good, and interrupt its running call. It is thread-safe."""
