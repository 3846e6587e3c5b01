"""A session's images, and the frames that carry their embeddings to the first stage of a lane."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from dsd_client.processing.images.prompt import Tile, tiles_of
from dsd_core.errors import UsageError
from dsd_core.speculation.frames import Frame, FrameRow
from dsd_core.speculation.ids import TreeTokenId
from dsd_core.speculation.images import NO_IMAGE, ImageSupport, chunk_ranges, image_indices, is_image_token
from dsd_core.wire.codec import MAX_FRAME_ROWS
from dsd_core.wire.hidden import DType, HiddenStates
from dsd_core.wire.images import MAX_IMAGES, image_rows_of, image_values, max_image_rows

if TYPE_CHECKING:
    from dsd_client.processing.images.encoder import ImageEncoder


class SessionImages:
    """The tiles of a session's prompts, which are fixed when it opens. Every lane gets the same embeddings."""

    def __init__(self, tiles: tuple[Tile, ...] = (), width: int = 0) -> None:
        """Describe a session whose image rows have `width` values. Raises UsageError if no stage takes that many tiles."""
        if len(tiles) > MAX_IMAGES:
            raise UsageError(f"the images have {len(tiles)} tiles, and the limit is {MAX_IMAGES}", "lower --image-max-tokens")
        self.tiles = tiles
        self.places = tuple(tile.place for tile in tiles)
        self.width = width
        self._rows: Sequence[HiddenStates] = ()

    def __bool__(self) -> bool:
        return bool(self.tiles)

    @property
    def needs(self) -> ImageSupport | None:
        """The least that every stage must support, or None without images."""
        if not self.tiles:
            return None
        non_causal_rows = max((place.rows for place in self.places if not place.is_causal), default=0)
        return ImageSupport(self.width, bool(self.places[0].columns), non_causal_rows)

    async def encode(self, encoder: "ImageEncoder", on_encode: Callable[[int, int], None] | None) -> None:
        """Get the embeddings. This must precede the first frame."""
        self._rows = await encoder.encode(self.tiles, on_encode)

    def require_same(self, prompt: Sequence[int]) -> None:
        """Raise UsageError unless `prompt` has the session's images, at the same positions."""
        if tiles_of(prompt) != self.tiles:
            raise UsageError("the prompt has other images than the conversation's beginning", "open another conversation")

    def rows_at(self, positions: Sequence[int]) -> HiddenStates | None:
        """Return the embeddings at those of the increasing `positions` that lie in a tile, or None if none does."""
        indices, wanted = image_indices(self.places, positions), np.array(positions)
        parts: list[HiddenStates] = [
            self._rows[index].only((wanted[indices == index] - self.places[index].start).tolist())
            for index in sorted(set(indices.tolist()) - {NO_IMAGE})
        ]
        if not parts:
            return None
        if any(part.dtype is not parts[0].dtype for part in parts):
            return image_rows_of(np.concatenate([image_values(part) for part in parts]))
        return replace(parts[0], rows=sum(part.rows for part in parts), data=b"".join(part.data for part in parts))


NO_IMAGES = SessionImages()


class ImageFramer:
    """Cuts one lane's frames anew, so that their image rows stay within a size, and no frame ends in a non-causal image."""

    def __init__(self, images: SessionImages) -> None:
        self._images = images
        self._most_image_rows = max_image_rows(images.width, DType.FLOAT16)
        self._positions: dict[TreeTokenId, int] = {}
        """The position of each row that was sent, up to the end of the last image."""
        self._waiting: tuple[FrameRow, ...] = ()
        """The first rows of a non-causal image, whose others come with the next frames."""

    def frames(self, frame: Frame) -> Iterator[tuple[Frame, HiddenStates | None]]:
        """Yield the frames to send in place of `frame`, each with its embeddings."""
        self._locate(frame.nodes)
        rows, self._waiting = self._waiting + frame.nodes, ()
        if not any(is_image_token(row.token) for row in rows):
            yield frame, None
            return
        places = self._images.places
        positions = [self._positions[row.id] if is_image_token(row.token) else -1 for row in rows]
        for chunk in chunk_ranges(places, positions, MAX_FRAME_ROWS, self._most_image_rows):
            part, last = rows[chunk.start : chunk.stop], positions[chunk.stop - 1]
            if any(not place.is_causal and place.start <= last < place.stop - 1 for place in places):
                self._waiting = part
            else:
                embeddings = self._images.rows_at(positions[chunk.start : chunk.stop])
                grant = frame.grant if chunk.stop == len(rows) else None  # A run begins after the frame's last row.
                yield replace(frame, nodes=part, keep=min(frame.keep, part[-1].id), grant=grant), embeddings

    def _locate(self, rows: Sequence[FrameRow]) -> None:
        end = self._images.places[-1].stop
        for row in rows:
            # The ancestors of an image row were sent, or else are in the cached prefix, whose ids count from 1.
            position = self._positions.get(row.parent, row.parent - 1) + 1
            if position < end:
                self._positions[row.id] = position
