"""Image lists and image rows on the wire."""

import numpy as np
import pytest

from dsd_core.errors import ProtocolError, Refused
from dsd_core.speculation.images import FIRST_IMAGE_TOKEN, Image, ImageSupport, chunk_ranges, rope_positions
from dsd_core.wire.codec import frame_from_wire
from dsd_core.wire.hidden import DType, HiddenStates, hidden_to_wire
from dsd_core.wire.images import (
    MAX_IMAGES,
    image_rows_from_wire,
    image_rows_of,
    image_support_from_wire,
    image_support_to_wire,
    image_values,
    images_from_wire,
    images_to_wire,
)
from dsd_core.wire.v1 import stage_pb2

PLAIN, GRID = ImageSupport(8, max_non_causal_rows=16), ImageSupport(32, has_grid=True)


def request(*images):
    return stage_pb2.OpenSessionRequest(max_tokens=4096, images=images_to_wire(images))


def test_images_and_support_survive_the_wire():
    images = Image(1, 16, is_causal=False), Image(17, 300)
    assert images_from_wire(request(*images), PLAIN) == images
    said = stage_pb2.DescribeResponse(images=image_support_to_wire(GRID))
    assert image_support_from_wire(said) == GRID
    assert image_support_from_wire(stage_pb2.DescribeResponse()) is None


def test_a_stage_without_support_refuses_images():
    assert images_from_wire(request(), None) == ()
    with pytest.raises(Refused, match="takes no images"):
        images_from_wire(request(Image(0, 4)), None)


@pytest.mark.parametrize(
    ("support", "images", "cause"),
    [
        (PLAIN, [Image(0, 0)], "no rows"),
        (PLAIN, [Image(0, 4, columns=2)], "no grid"),
        (GRID, [Image(0, 4)], "a grid"),
        (GRID, [Image(0, 4, columns=3)], "3 columns"),
        (PLAIN, [Image(0, 17, is_causal=False)], "at most 16 rows"),
        (PLAIN, [Image(5, 4), Image(8, 4)], "before the previous"),
        (PLAIN, [Image(2**32 - 1, 2**32 - 1)], "beyond"),
        (PLAIN, [Image(start, 1) for start in range(MAX_IMAGES + 1)], "at most"),
    ],
)
def test_impossible_image_lists_are_refused(support, images, cause):
    with pytest.raises(ProtocolError, match=cause):
        images_from_wire(request(*images), support)


@pytest.mark.parametrize(("scale", "dtype", "error"), [(1, DType.FLOAT16, 2**-10), (1e6, DType.BFLOAT16, 2**-8)])
def test_rows_travel_in_the_most_precise_16_bits_that_hold_them(scale, dtype, error):
    values = (np.random.default_rng(0).uniform(-4, 4, (3, 8)) * scale).astype(np.float32)
    arrived = image_rows_from_wire(hidden_to_wire(image_rows_of(values)), rows=3, width=8)
    assert arrived.dtype is dtype
    np.testing.assert_allclose(image_values(arrived), values, rtol=error)


@pytest.mark.parametrize("value", [np.nan, np.inf, -1e20])
def test_rows_that_are_not_finite_are_refused(value):
    with pytest.raises(ProtocolError, match="NaN"):
        image_values(image_rows_of(np.array([[1, value]], np.float32)))


@pytest.mark.parametrize(("rows", "width", "nbytes"), [(2, 8, 32), (3, 4, 24), (3, 8, 47)])
def test_rows_of_the_wrong_size_are_refused(rows, width, nbytes):
    with pytest.raises(ProtocolError, match="expected"):
        image_rows_from_wire(hidden_to_wire(HiddenStates(DType.FLOAT16, rows, width, bytes(nbytes))), rows=3, width=8)


def test_only_a_session_with_images_takes_image_tokens():
    message = stage_pb2.Frame(nodes=[1], parents=[0], tokens=[FIRST_IMAGE_TOKEN], wants_verdict=[False])
    assert frame_from_wire(message, vocab_size=9, has_images=True).nodes[0].token == FIRST_IMAGE_TOKEN
    with pytest.raises(ProtocolError, match="not in the vocabulary"):
        frame_from_wire(message, vocab_size=9)


def test_any_accepted_image_list_has_positions_and_chunks_for_every_row():
    random, accepted = np.random.default_rng(0), 0
    for _ in range(600):
        support = (PLAIN, GRID)[random.integers(2)]
        fields = np.sort(random.integers(0, [60, 20, 4, 3], (random.integers(1, 4), 4)), axis=0).tolist()
        try:
            images = images_from_wire(request(*(Image(*numbers, bool(causal)) for *numbers, causal in fields)), support)
        except ProtocolError:
            continue
        accepted += 1
        chunks = list(chunk_ranges(images, range(80), 7, 3))
        assert [row for chunk in chunks for row in chunk] == list(range(80))
        assert all(range(image.start, image.stop) in chunks for image in images if not image.is_causal)
        if support.has_grid:
            rope = rope_positions(images, np.arange(81))
            assert rope.min() == 0
            assert rope[80, 0] == rope[:80].max() + 1
    assert 30 < accepted < 300
