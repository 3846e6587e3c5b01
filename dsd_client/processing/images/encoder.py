"""A client's image encoder: finds the projector, lays images out and encodes them, with a cache for each result."""

import asyncio
import hashlib
import math
import threading
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from typing import Generic, TypeVar

import numpy as np
from numpy.typing import NDArray

from dsd_client.processing.images.files import InvalidImage, file_bytes
from dsd_client.processing.images.prompt import ImageLayout, Tile
from dsd_core.errors import DsdError, ErrorText, InvalidWeights, UsageError
from dsd_core.wire.hidden import HiddenStates
from dsd_core.wire.images import MAX_IMAGE_MAGNITUDE, image_rows_of
from dsd_engine.model.interface import Model
from dsd_engine.model.projector import Projector

MAX_CACHED_BYTES = 256 << 20
"""The most bytes of encoded images that are cached: a prompt's most images, at the default size of the widest models."""
MAX_CACHED_LAYOUTS = 256
"""The most images whose layout or fault is cached. A layout has a few thousand token ids at most."""
MAX_PIXELS = 1 << 24
"""The most pixels that a projector is given. It scales every image down to far fewer."""
MIN_PIXELS = 16 * 16
"""An image that has too many rows is not shrunk below this many pixels."""
MAX_ASPECT_RATIO, MAX_STRIP_LENGTH = 32, 4096
"""A longer strip is cut down to this length in pixels and padded. It would exceed the token limit, or abort llama.cpp."""
SEARCH_AGAIN_SECONDS = 10.0
"""Seconds after which a model without a projector is searched again, since its owner may have copied one beside it."""
IDLE_SECONDS = 30.0
"""Seconds without an image after which the projector is unloaded. It reloads in a few, and may be displacing a draft model."""

Value = TypeVar("Value")


class LruCache(Generic[Value]):
    """A thread-safe cache whose values have a total size of at most `capacity`."""

    def __init__(self, capacity: int, size_of: Callable[[Value], int]) -> None:
        self._capacity = capacity
        self._size_of = size_of
        self._values = OrderedDict[bytes, Value]()
        self._lock = threading.Lock()
        self.size = 0

    def get(self, key: bytes) -> Value | None:
        with self._lock:
            if key in self._values:
                self._values.move_to_end(key)
            return self._values.get(key)

    def put(self, key: bytes, value: Value) -> None:
        """Add a value under a key that the cache does not hold."""
        with self._lock:
            self._values[key] = value
            self.size += self._size_of(value)
            while self.size > self._capacity:
                self.size -= self._size_of(self._values.popitem(last=False)[1])


class ImageEncoder:
    """Runs a projector on one thread of its own, so that waiting images hold up no text. Nothing loads before the first."""

    def __init__(self, find_projector: Callable[[], Projector | None]) -> None:
        self._find_projector = find_projector
        self._projector: Projector | None = None
        self._searched_at = -math.inf
        self._searching = threading.Lock()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="image encoder")
        self._layouts = LruCache[ImageLayout | str](MAX_CACHED_LAYOUTS, lambda _: 1)
        """An image's layout, or why it is invalid, by the hash of its URL."""
        self._rows = LruCache[HiddenStates](MAX_CACHED_BYTES, lambda rows: len(rows.data))
        self._held: ImageLayout | None = None
        """The image that the projector has split last, and whose tiles it can encode."""
        self._idle_timer: threading.Timer | None = None
        """The idle timer runs from the end of the latest work."""
        self._waiting = Counter[bytes]()
        """The number of callers that wait for each tile, by its digest."""
        self._running: bytes | None = None
        self._is_interrupted = False
        self._interrupting = threading.Lock()
        """The lock guards the digest of the tile that is being encoded, and whether that has been interrupted."""
        self._requests = 0
        """The requests within `awaited`."""
        self.encoded_tiles = 0
        """The number of tiles that have been encoded, and not taken from the cache."""

    @classmethod
    def of(cls, model: Model, mmproj: str | None, max_tokens: int | None) -> "ImageEncoder":
        """Return the encoder of a model, with a client's `mmproj` and `image_max_tokens`."""

        def find() -> Projector | None:
            from dsd_engine.llama_cpp.projector.source import find_projector  # Text does not need these modules.

            return None if mmproj == "none" else find_projector(model, mmproj, max_tokens)

        return cls(find)

    def projector(self) -> Projector | None:
        """Return the model's projector, or None if it reads only text. A search blocks, and may raise a DsdError."""
        with self._searching:
            if self._projector is None and time.monotonic() - self._searched_at > SEARCH_AGAIN_SECONDS:
                self._projector, self._searched_at = self._find_projector(), time.monotonic()
        return self._projector

    def has_projector(self) -> bool:
        """Whether a projector is found. A failed search counts as none: an image would report an unreachable hub."""
        with suppress(DsdError):
            return self.projector() is not None
        return False

    @property
    def width(self) -> int:
        """The number of values in an image row. It is known once an image has been laid out."""
        if self._projector is None:
            raise UsageError("the prompt's images were read by another client", "build the prompt with this one")
        return self._projector.width

    @property
    def download(self) -> tuple[int, int] | None:
        """The bytes so far and their total while the projector is downloaded, or else None."""
        return self._projector.download if self._projector else None

    @property
    def slowness(self) -> str:
        """Why the CPU encodes images, and what helps; "" if a GPU does, or none has been read yet."""
        return self._projector.slowness if self._projector else ""

    @contextmanager
    def awaited(self) -> Iterator[None]:
        """Count a request that lays images out in a thread. Cancelling the last one stops the projector's download."""
        self._requests += 1
        if self._projector:
            self._projector.allow_download(True)
        try:
            yield
        except asyncio.CancelledError:
            if self._projector and self._requests == 1:
                self._projector.allow_download(False)
            raise
        finally:
            self._requests -= 1

    def layout(self, url: str) -> "Future[ImageLayout | str]":
        """Hash an image's URL, and return the future of its layout, or of the reason why the image is invalid."""
        key = _hash(url)
        if (cached := self._layouts.get(key)) is None:
            return self._submit(lambda: self._cached_layout(key, url))
        known = Future[ImageLayout | str]()
        known.set_result(cached)
        return known

    async def encode(self, tiles: Sequence[Tile], on_encode: Callable[[int, int], None] | None) -> list[HiddenStates]:
        """Return each tile's embeddings. Cancelling ends the encoding, but finished tiles stay cached."""
        rows = {tile.digest: cached for tile in tiles if (cached := self._rows.get(tile.digest))}
        missing = list({tile.digest: tile for tile in tiles if tile.digest not in rows}.values())
        report = on_encode if on_encode and missing else lambda done, total: None
        for done, tile in enumerate(missing):
            report(done, len(missing))
            rows[tile.digest] = await self._rows_of(tile)
        report(len(missing), len(missing))
        return [rows[tile.digest] for tile in tiles]

    def close(self) -> None:
        """Interrupt the running work and end the projector's process."""
        self._thread.shutdown(wait=False)
        self._stop_idle_timer()
        if self._projector is not None:
            self._projector.close()

    async def _rows_of(self, tile: Tile) -> HiddenStates:
        self._waiting[tile.digest] += 1
        try:
            return await asyncio.wrap_future(self._submit(partial(self._cached_rows, tile)))
        finally:
            self._waiting -= Counter([tile.digest])
            if self._running == tile.digest:  # The caller was cancelled. Ending a process takes too long for the event loop.
                threading.Thread(target=self._interrupt_unless_wanted, name="image interruption", daemon=True).start()

    def _interrupt_unless_wanted(self) -> None:
        with self._interrupting:
            if self._projector and self._running and not self._waiting[self._running]:
                self._is_interrupted = True
                self._projector.interrupt()

    def _submit(self, work: Callable[[], Value]) -> "Future[Value]":
        try:
            return self._thread.submit(self._run, work)
        except RuntimeError:
            raise UsageError("the client is closed, so it reads no images", "open it again") from None

    def _stop_idle_timer(self) -> None:
        timer, self._idle_timer = self._idle_timer, None
        if timer:
            timer.cancel()

    def _on_idle(self) -> None:
        with suppress(RuntimeError):  # The encoder is closed.
            self._thread.submit(self._unload, threading.current_thread())

    # -- on the encoder's thread ---------------------------------------------------------------------------------------

    def _run(self, work: Callable[[], Value]) -> Value:
        self._stop_idle_timer()
        try:
            return work()
        finally:
            timer = self._idle_timer = threading.Timer(IDLE_SECONDS, self._on_idle)
            timer.daemon = True
            timer.start()

    def _unload(self, timer: threading.Thread) -> None:
        """Unload the projector, unless other work has run since `timer` was started."""
        if timer is self._idle_timer and self._projector is not None:
            self._projector.unload()

    def _cached_layout(self, key: bytes, url: str) -> ImageLayout | str:
        if (found := self._layouts.get(key)) is None:
            try:
                found = self._lay_out(key, url)
            except InvalidImage as error:
                found = ErrorText.of(error)
            self._layouts.put(key, found)
        return found

    def _lay_out(self, key: bytes, url: str) -> ImageLayout:
        """Lay an image out, shrinking it while that is needed to keep it within the projector's limit."""
        content = file_bytes(url)
        whole, pixels = self._split(key, content, MAX_PIXELS)
        assert self._projector is not None
        layout, limit = whole, self._projector.max_tokens
        while (rows := sum(tile.rows for _, tile in layout.tiles())) > limit:
            # Rows fall in steps, so a proportional cut may do nothing. Later cuts halve the image.
            pixels = int(pixels * (limit / rows if layout is whole else 0.5))
            if pixels < MIN_PIXELS:
                return whole  # The model scales every image to one size.
            layout, pixels = self._split(key, content, pixels)
        return layout

    def _split(self, key: bytes, content: bytes, max_pixels: int) -> tuple[ImageLayout, int]:
        """Give an image to the projector. Return its layout, and its number of pixels after shrinking."""
        from dsd_client.processing.images.decoding import decode_image

        image = decode_image(content, max_pixels=max_pixels)  # First, so that a broken file downloads no projector.
        assert self._projector is not None
        identity = self._projector.load()
        self._held = None
        try:
            chunks = self._projector.split(_padded(np.frombuffer(image.rgb, np.uint8).reshape(image.height, image.width, 3)))
        except UsageError as error:
            raise InvalidImage(ErrorText.of(error)) from None
        self._held = ImageLayout(hashlib.sha256(f"{identity} {max_pixels} ".encode() + key).digest(), max_pixels, tuple(chunks))
        return self._held, image.width * image.height

    def _cached_rows(self, tile: Tile) -> HiddenStates:
        if (rows := self._rows.get(tile.digest)) is None:
            with self._interruptible(tile):
                rows = self._encode(tile)
            self._rows.put(tile.digest, rows)
        return rows

    @contextmanager
    def _interruptible(self, tile: Tile) -> Iterator[None]:
        assert self._projector is not None
        self._running = tile.digest
        try:
            self._interrupt_unless_wanted()  # Its caller may have left just before.
            yield
        finally:
            with self._interrupting:
                was_interrupted, self._running, self._is_interrupted = self._is_interrupted, None, False
            if was_interrupted:
                self._projector.unload()

    def _encode(self, tile: Tile) -> HiddenStates:
        layout, url = tile.image.layout, tile.image.url
        if self._held != layout:
            self._split(_hash(url), file_bytes(url), layout.max_pixels)
        assert self._projector is not None
        values = self._projector.encode(tile.index)
        if not np.abs(values).max() < MAX_IMAGE_MAGNITUDE:
            raise InvalidWeights("the projector's output holds NaN or infinity", "name another mmproj file with --mmproj")
        self.encoded_tiles += 1
        return image_rows_of(values)


def _padded(pixels: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """Return an image [height, width, 3], with a white margin if it exceeds MAX_ASPECT_RATIO."""
    short, long = sorted(pixels.shape[:2])
    if long <= MAX_ASPECT_RATIO * short:
        return pixels
    step = math.ceil(long / MAX_STRIP_LENGTH)
    pixels = pixels[::step, ::step]
    least = math.ceil(max(pixels.shape[:2]) / MAX_ASPECT_RATIO)
    return np.pad(pixels, [*((0, max(0, least - side)) for side in pixels.shape[:2]), (0, 0)], constant_values=255)


def _hash(url: str) -> bytes:
    return hashlib.sha256(url.encode(errors="replace")).digest()
