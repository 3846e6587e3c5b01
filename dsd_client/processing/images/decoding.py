"""Decodes an untrusted PNG, JPEG, WebP or GIF file to upright RGB pixels, within bounded memory.

This module imports Pillow, so import it only at the first image. Decoding blocks: run it in a thread, one image at a time.
"""

import io
import math
import struct
from collections.abc import Callable
from dataclasses import dataclass, field

from PIL import ExifTags, GifImagePlugin, Image, JpegImagePlugin, PngImagePlugin, WebPImagePlugin

from dsd_client.processing.images.files import MAX_IMAGE_BYTES, InvalidImage

MAX_PHOTO_PIXELS = 65_000_000
"""The most pixels of a JPEG, which admits a phone's 64-megapixel photo. Decoding takes up to 12 bytes for each."""
MAX_PIXELS = 34_000_000
"""The most pixels in the other formats, which admits an 8K screenshot. Decoding takes up to 20 bytes for each."""
MAX_SIDE = 65_535
"""The longest side in pixels, as in JPEG. Each row costs memory, however narrow it is."""
MAX_JPEG_SCANS = 500
"""Each scan of a progressive JPEG is a pass over the image. Encoders write ten, and a motion photo's video mimics some."""
MAX_PNG_CHUNKS = 1 << 16
"""Encoders write chunks of 1 KiB or more, so no file within MAX_IMAGE_BYTES needs this many."""
PNG_SIGNATURE = b"\x89PNG\r\n\x1a\n"
PNG_STILL_CHUNKS = (b"IHDR", b"PLTE", b"tRNS", b"eXIf", b"IDAT", b"IEND")
ROTATIONS = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}
"""The transposition that makes an image upright, by its EXIF orientation."""
DECODER_ERRORS = (OSError, SyntaxError, ValueError, EOFError, LookupError, TypeError, struct.error)
"""The exceptions that Pillow raises for a malformed file."""


@dataclass(frozen=True, slots=True)
class Pixels:
    """An image as `height` rows of `width` pixels, each three bytes: red, green and blue."""

    width: int
    height: int
    rgb: bytes = field(repr=False)


def decode_image(data: bytes, *, max_pixels: int | None = None) -> Pixels:
    """Decode a file's first frame, on a white background, and shrink it to at most `max_pixels`. Raises InvalidImage."""
    if len(data) > MAX_IMAGE_BYTES:
        raise InvalidImage(f"the image has {len(data):,} bytes, and the limit is {MAX_IMAGE_BYTES:,}", "send a smaller one")
    name, open_file = _detect_format(data)
    try:
        image = open_file(data)
        _require_size(*image.size, MAX_PHOTO_PIXELS if name == "JPEG" else MAX_PIXELS)
        size = _shrunk_size(*image.size, max_pixels)
        image.draft(None, size)  # A JPEG is then decoded at up to an eighth of its size.
        image.load()
        rotation = _rotation(image)
        image = _as_rgb(image)
    except (*DECODER_ERRORS, Image.DecompressionBombError):  # The latter is for a GIF's frame that exceeds its canvas.
        raise InvalidImage(f"the {name} image is truncated or damaged", "save it again") from None
    if image.size != size:
        image = image.resize(size, Image.Resampling.LANCZOS, reducing_gap=2.0)
    if rotation is not None:
        image = image.transpose(rotation)
    return Pixels(image.width, image.height, image.tobytes())


def _detect_format(data: bytes) -> tuple[str, Callable[[bytes], Image.Image]]:
    """Return a file's format and its header parser. Media types are often wrong, and Pillow's other decoders stay unused."""
    if data.startswith(PNG_SIGNATURE):
        return "PNG", _open_png
    if data.startswith(b"\xff\xd8\xff"):
        return "JPEG", _open_jpeg
    if data.startswith(b"RIFF") and data[8:12] == b"WEBP":
        return "WebP", lambda data: WebPImagePlugin.WebPImageFile(io.BytesIO(data))
    if data.startswith((b"GIF87a", b"GIF89a")):
        return "GIF", _open_gif
    if data[4:8] == b"ftyp":
        raise InvalidImage("the file is HEIC, AVIF or a video, which cannot be read", "export it as JPEG")
    raise InvalidImage("the file is not a PNG, JPEG, WebP or GIF image", "convert it to one of them")


def _open_png(data: bytes) -> Image.Image:
    """Open a PNG without its other chunks: Pillow would inflate texts and allocate an animation's canvas before any check."""
    kept, position = [PNG_SIGNATURE], len(PNG_SIGNATURE)
    for _ in range(MAX_PNG_CHUNKS):
        length, kind = struct.unpack_from(">I4s", data, position)
        end = position + length + 12  # The length, the type and the checksum take four bytes each.
        if kind in PNG_STILL_CHUNKS:
            kept.append(data[position:end])
        if kind == b"IEND":
            return PngImagePlugin.PngImageFile(io.BytesIO(b"".join(kept)))
        position = end
    raise ValueError("too many chunks")


def _open_jpeg(data: bytes) -> Image.Image:
    if data.count(b"\xff\xda") > MAX_JPEG_SCANS:
        raise ValueError("too many scans")
    return JpegImagePlugin.JpegImageFile(io.BytesIO(data))


def _open_gif(data: bytes) -> Image.Image:
    width, height = struct.unpack_from("<HH", data, 6)
    _require_size(width, height, MAX_PIXELS)  # Pillow may fill the canvas while it reads the header.
    return GifImagePlugin.GifImageFile(io.BytesIO(data))


def _require_size(width: int, height: int, limit: int) -> None:
    if width * height > limit or max(width, height) > MAX_SIDE:
        raise InvalidImage(
            f"the image has {width} x {height} pixels, and the limit is {limit // 10**6} million, "
            f"with at most {MAX_SIDE:,} on a side",
            "scale it down",
        )


def _shrunk_size(width: int, height: int, max_pixels: int | None) -> tuple[int, int]:
    if max_pixels is None or width * height <= max_pixels:
        return width, height
    scale = math.sqrt(max_pixels / (width * height))
    new_height = min(max(1, int(height * scale)), max_pixels)
    return max(1, min(int(width * scale), max_pixels // new_height)), new_height


def _rotation(image: Image.Image) -> Image.Transpose | None:
    try:
        return ROTATIONS.get(image.getexif().get(ExifTags.Base.Orientation, 1))
    except DECODER_ERRORS:  # Editors leave broken EXIF data in good images.
        return None


def _as_rgb(image: Image.Image) -> Image.Image:
    if image.mode.startswith("I"):  # 16-bit greyscale, which `convert` would clip instead of scaling
        return image.point(lambda value: value / 257).convert("L").convert("RGB")
    if not image.has_transparency_data:
        return image if image.mode == "RGB" else image.convert("RGB")
    # Transparent pixels are mostly stored as black, which would hide black text.
    front = image if image.mode == "RGBA" else image.convert("RGBA")
    background = Image.new("RGB", image.size, "white")
    background.paste(front, mask=front)
    return background
