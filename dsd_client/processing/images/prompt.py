"""Prompts with images. Each row of an image has a token id above the vocabulary, derived from the image's hash."""

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

from dsd_core.speculation.images import Image, image_tokens, is_image_token
from dsd_engine.model.projector import ImageChunk


@dataclass(frozen=True)
class ImageLayout:
    """How a projector writes one image into a prompt. It is known before the image has been encoded."""

    digest: bytes
    """A hash of everything that determines the embeddings: the file, the projector and its settings."""
    max_pixels: int
    """The number of pixels to which the image is shrunk before the projector reads it."""
    chunks: tuple[ImageChunk, ...]

    @cached_property
    def tokens(self) -> list[int]:
        """The image's token ids, including the text tokens that open, separate and close its tiles."""
        return [token for index in range(len(self.chunks)) for token in self.chunk_tokens(index)]

    def chunk_tokens(self, index: int) -> Sequence[int]:
        chunk = self.chunks[index]
        return image_tokens(self.tile_digest(index), chunk) if isinstance(chunk, Image) else chunk

    def tile_digest(self, index: int) -> bytes:
        return hashlib.sha256(self.digest + index.to_bytes(4)).digest()

    def tiles(self) -> Iterator[tuple[int, Image]]:
        """Yield each tile with its index among the chunks."""
        return ((index, chunk) for index, chunk in enumerate(self.chunks) if isinstance(chunk, Image))


@dataclass(slots=True, unsafe_hash=True)
class PromptImage:
    """An image file and its layout."""

    layout: ImageLayout
    url: str = field(compare=False, repr=False)
    """The file, until `release_files` is called."""


@dataclass(frozen=True, slots=True)
class Tile:
    """A run of image rows in a prompt: chunk `index` of `image`. Most families have one tile per image."""

    image: PromptImage
    index: int
    place: Image

    @property
    def digest(self) -> bytes:
        return self.image.layout.tile_digest(self.index)


class ImagePrompt(list[int]):
    """The token ids of a prompt, with the tiles from which its image rows are encoded. A plain copy is useless."""

    def __init__(self, tokens: Iterable[int], images: Iterable[PromptImage]) -> None:
        """Locate the tiles of `images`, which are given in the order in which `tokens` holds them."""
        super().__init__(tokens)
        tiles: list[Tile] = []
        for image in images:
            for index, chunk in image.layout.tiles():
                start = self.index(image.layout.chunk_tokens(index)[0], tiles[-1].place.stop if tiles else 0)
                tiles.append(Tile(image, index, replace(chunk, start=start)))
        self.tiles = tuple(tiles)


def tiles_of(prompt: Sequence[int]) -> tuple[Tile, ...]:
    """Return a prompt's tiles. One session serves only prompts whose tiles are equal."""
    return prompt.tiles if isinstance(prompt, ImagePrompt) else ()


def release_files(prompt: Sequence[int]) -> None:
    """Free the image files of a prompt that has been answered. Its session would hold them until a garbage collection."""
    for tile in tiles_of(prompt):
        tile.image.url = ""


def without_images(prompt: Sequence[int]) -> Sequence[int]:
    """Return a prompt's text tokens, which a tokenizer can decode."""
    has_images = is_image_token(max(prompt, default=0))
    return [token for token in prompt if not is_image_token(token)] if has_images else prompt
