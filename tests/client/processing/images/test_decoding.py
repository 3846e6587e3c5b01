"""Image files decode to what a viewer shows, and bad ones get a one-line error."""

import io
import random
import struct
import zlib

import pytest
from PIL import Image, PngImagePlugin

from dsd_client.processing.images.decoding import MAX_JPEG_SCANS, PNG_SIGNATURE, decode_image
from dsd_client.processing.images.files import MAX_IMAGE_BYTES, InvalidImage

RED, BLUE, WHITE = (255, 0, 0), (0, 0, 255), (255, 255, 255)
FORMATS = ("PNG", "JPEG", "WEBP", "GIF")


def picture(mode="RGB", left=RED, right=BLUE):
    image = Image.new(mode, (64, 32), right)
    image.paste(Image.new(mode, (32, 32), left))
    return image


def saved(image, form, **options):
    file = io.BytesIO()
    image.save(file, form, **options)
    return file.getvalue()


def corners(data, **options):
    """Return the size, and the colours near the top left and the bottom right."""
    pixels = decode_image(data, **options)
    image = Image.frombytes("RGB", (pixels.width, pixels.height), pixels.rgb)
    return image.size, image.getpixel((2, 2)), image.getpixel((image.width - 3, image.height - 3))


def near(colour):
    return pytest.approx(colour, abs=6)


def chunk(kind, content):
    return struct.pack(">I", len(content)) + kind + content + struct.pack(">I", zlib.crc32(kind + content))


def png(width, height, *chunks, depth=8, colour_type=2):
    header = chunk(b"IHDR", struct.pack(">IIBBBBB", width, height, depth, colour_type, 0, 0, 0))
    return PNG_SIGNATURE + header + b"".join(chunks) + chunk(b"IEND", b"")


@pytest.mark.parametrize(
    ("mode", "form", "options"),
    [
        *(("RGB", form, {}) for form in FORMATS),
        ("P", "PNG", {}),
        ("CMYK", "JPEG", {}),
        ("RGB", "JPEG", {"progressive": True}),
        ("RGB", "JPEG", {"exif": b"Exif\0\0broken"}),
        ("RGB", "WEBP", {"lossless": True}),
        *(("RGB", form, {"save_all": True, "append_images": [picture(left=WHITE)]}) for form in ("PNG", "WEBP", "GIF", "MPO")),
    ],
)
def test_a_file_decodes_to_its_first_frame(mode, form, options):
    assert corners(saved(picture().convert(mode), form, **options)) == ((64, 32), near(RED), near(BLUE))


@pytest.mark.parametrize("form", ["JPEG", "PNG", "WEBP"])
@pytest.mark.parametrize(
    ("orientation", "size", "first"),
    [(1, (64, 32), RED), (2, (64, 32), BLUE), (3, (64, 32), BLUE), (6, (32, 64), RED), (8, (32, 64), BLUE), (9, (64, 32), RED)],
)
def test_exif_orientation_is_applied(form, orientation, size, first):
    exif = Image.Exif()
    exif[0x0112] = orientation
    assert corners(saved(picture(), form, exif=exif))[:2] == (size, near(first))


@pytest.mark.parametrize(
    ("image", "form", "options"),
    [
        *((picture("RGBA", (0, 0, 0, 255), (0, 0, 0, 0)), form, {}) for form in ("PNG", "WEBP", "GIF")),
        (picture("LA", (0, 255), (0, 0)), "PNG", {}),
        (picture("L", 0, 1), "PNG", {"transparency": 1}),
        (picture("L", 0, 1).convert("P"), "PNG", {"transparency": 1}),
    ],
)
def test_transparent_pixels_become_white(image, form, options):
    assert corners(saved(image, form, **options))[1:] == (near((0, 0, 0)), near(WHITE))


@pytest.mark.parametrize(("mode", "grey", "white"), [("L", 100, 255), ("I;16", 100 * 257, 65535)])
def test_greyscale_keeps_its_brightness(mode, grey, white):
    assert corners(saved(picture(mode, grey, white), "PNG"))[1:] == ((100, 100, 100), WHITE)


def test_16_bit_colour_is_scaled():
    rows = (b"\0" + struct.pack(">HHH", 65535, 100 * 257, 0) * 8) * 8
    assert corners(png(8, 8, chunk(b"IDAT", zlib.compress(rows)), depth=16))[1] == (255, 100, 0)


def test_compressed_metadata_is_not_inflated():
    texts = PngImagePlugin.PngInfo()
    texts.add_text("comment", "a" * (2 << 20), zip=True)
    assert corners(saved(picture(), "PNG", pnginfo=texts))[1] == RED


@pytest.mark.parametrize("form", FORMATS)
def test_a_large_image_shrinks_with_its_aspect_ratio(form):
    assert corners(saved(picture().resize((256, 128)), form), max_pixels=64 * 32) == ((64, 32), near(RED), near(BLUE))


@pytest.mark.parametrize(("size", "shrunk"), [((5000, 1), (100, 1)), ((1, 5000), (1, 100))])
def test_a_thin_image_shrinks_to_the_limit(size, shrunk):
    pixels = decode_image(saved(Image.new("L", size), "PNG"), max_pixels=100)
    assert (pixels.width, pixels.height) == shrunk


def huge_jpeg():
    data = saved(picture(), "JPEG")
    size_at = data.index(b"\xff\xc0") + 5
    return data[:size_at] + struct.pack(">HH", 60_000, 60_000) + data[size_at + 4 :]


FRAME = struct.pack(">5I2H2B", 0, 60_000, 60_000, 0, 0, 1, 1, 1, 0)
ANIMATED = chunk(b"acTL", struct.pack(">II", 2, 0)) + chunk(b"fcTL", FRAME)
BAD_FILES = {
    "empty": (b"", "not a PNG"),
    "svg": (b"<svg/>", "not a PNG"),
    "bmp": (saved(picture(), "BMP"), "not a PNG"),
    "heic": (b"\0\0\0\x18ftypheic", "export it as JPEG"),
    "png bomb": (png(60_000, 60_000, chunk(b"IDAT", b"")), "60000 x 60000 pixels"),
    "animated bomb": (png(60_000, 60_000, ANIMATED, chunk(b"IDAT", b"")), "60000 x 60000 pixels"),
    "one column": (png(1, 30_000_000, chunk(b"IDAT", b"")), "on a side"),
    "jpeg bomb": (huge_jpeg(), "60000 x 60000 pixels"),
    "gif bomb": (b"GIF89a" + struct.pack("<HH", 60_000, 60_000) + saved(picture(), "GIF")[10:], "60000 x 60000 pixels"),
    "scans": (saved(picture(), "JPEG") + b"\xff\xda" * MAX_JPEG_SCANS, "damaged"),
    **{f"half {form}": ((data := saved(picture(), form))[: len(data) * 3 // 4], "truncated") for form in FORMATS},
}


@pytest.mark.parametrize("name", BAD_FILES)
def test_a_bad_file_is_refused_with_its_cause(name):
    data, cause = BAD_FILES[name]
    with pytest.raises(InvalidImage, match=cause):
        decode_image(data)


def test_an_oversized_file_is_refused():
    with pytest.raises(InvalidImage, match="bytes, and the limit is"):
        decode_image(PNG_SIGNATURE + bytes(MAX_IMAGE_BYTES))


@pytest.mark.filterwarnings("ignore::UserWarning", "ignore::PIL.Image.DecompressionBombWarning")
@pytest.mark.parametrize("form", FORMATS)
def test_a_mutated_file_decodes_or_is_refused(form):
    exif = Image.Exif()
    exif[0x0112] = 6
    rng, original, refused = random.Random(form), saved(picture(), form, exif=exif), 0
    for _ in range(150):
        data = bytearray(original)
        data[rng.randrange(len(data))] = rng.randrange(256)
        try:
            pixels = decode_image(bytes(data), max_pixels=4096)
        except InvalidImage:
            refused += 1
        else:
            assert len(pixels.rgb) == 3 * pixels.width * pixels.height <= 3 * 4096
    assert refused
