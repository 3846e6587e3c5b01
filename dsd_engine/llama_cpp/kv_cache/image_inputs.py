"""A session's image inputs, kept so that a llama.cpp span can compute their rows, and compute them again."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import compress

import numpy as np

from dsd_core.speculation.images import Embedding, Image, PlacedImages


@dataclass(slots=True)
class ImageInputs:
    """A session's images and, on the first span, the embeddings of the rows that may be computed again."""

    images: tuple[Image, ...] = ()
    embeddings: dict[int, Embedding] = field(default_factory=dict)
    """The embeddings by their row's arrival index, in increasing order."""

    @property
    def is_empty(self) -> bool:
        return not (self.images or self.embeddings)

    @property
    def nbytes(self) -> int:
        return len(self.embeddings) * next(iter(self.embeddings.values())).nbytes if self.embeddings else 0

    def add(self, placed: PlacedImages | None, number: int) -> None:
        """Take over the images of a frame whose first row has the arrival index `number`."""
        self.images = placed.images if placed else ()
        if placed:  # a view would keep the whole frame alive
            self.embeddings.update((number + row, values.copy()) for row, values in placed.embeddings.items())

    def only(self, numbers: Sequence[int]) -> "ImageInputs":
        """Return a copy with only the embeddings of the rows that have these arrival indices."""
        is_kept = np.isin(list(self.embeddings), numbers).tolist() if self.embeddings else []
        return ImageInputs(self.images, dict(compress(self.embeddings.items(), is_kept)))

    def forget_before(self, number: int) -> None:
        while self.embeddings and (oldest := next(iter(self.embeddings))) < number:
            del self.embeddings[oldest]
