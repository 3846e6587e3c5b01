"""Image tokens, M-RoPE positions and the chunks of a prompt with images."""

from contextlib import nullcontext

import numpy as np
import pytest

from dsd_core.errors import ProtocolError
from dsd_core.speculation.frames import Frame, FrameRow
from dsd_core.speculation.images import Image, chunk_ranges, image_tokens, is_image_token, rope_positions
from dsd_core.speculation.prefix_hashes import HashedTokens, PrefixHashes
from dsd_core.speculation.stage_tree import StageTree


def test_prefix_hashes_tell_images_and_grids_apart():
    image = Image(2, 100, columns=10)
    prompt = [7, 8, *image_tokens(b"red", image)]
    cached = HashedTokens(np.array(prompt))
    assert all(map(is_image_token, prompt[2:]))
    assert cached.match_length(PrefixHashes.of(prompt)) == 102
    for other in (image_tokens(b"blue", image), image_tokens(b"red", Image(2, 100, columns=20))):
        assert cached.match_length(PrefixHashes.of([7, 8, *other])) == 0
        assert cached.match_length(PrefixHashes.of([7, 8, *other[:9]])) == 2


def test_an_image_advances_rope_by_the_longer_side_of_its_grid():
    rope = rope_positions([Image(1, 6, columns=3), Image(7, 4, columns=1)], np.arange(12))
    first = [[1, 1, 1], [1, 1, 2], [1, 1, 3], [1, 2, 1], [1, 2, 2], [1, 2, 3]]
    assert rope[:, :3].tolist() == [[0, 0, 0], *first, [4, 4, 4], [4, 5, 4], [4, 6, 4], [4, 7, 4], [8, 8, 8]]
    assert not rope[:, 3].any()


def test_a_non_causal_image_is_a_chunk_of_its_own():
    images = [Image(3, 10, is_causal=False), Image(13, 5, is_causal=False)]
    assert [len(chunk) for chunk in chunk_ranges(images, range(25), 4, 2)] == [3, 10, 5, 4, 3]
    assert [len(chunk) for chunk in chunk_ranges(images, range(6, 19), 4, 2)] == [7, 5, 1]


def test_chunks_are_limited_in_image_rows():
    assert list(chunk_ranges([Image(3, 5)], range(16), 6, 2)) == [range(5), range(5, 7), range(7, 13), range(13, 16)]


def frame(tokens, start, wants_verdict=False):
    rows = tuple(FrameRow(place + 1, place, token, wants_verdict) for place, token in enumerate(tokens, start))
    return Frame(rows, keep=start)


def test_embeddings_follow_the_rows_that_are_not_pruned():
    image = Image(1, 3)
    tree, sent = StageTree(9, images=(image,)), frame([7, *image_tokens(b"", image)], 0)
    tree.register(sent, np.array([[1], [2], [3]], np.float32))
    tree.prune([4])
    placed = tree.place(sent).images
    assert {row: values.item() for row, values in placed.embeddings.items()} == {1: 1, 2: 2}
    assert placed.is_causal
    assert not tree.is_indivisible(sent)


@pytest.mark.parametrize(
    ("start", "stop", "wants_verdict", "is_valid"),
    [
        (1, 5, False, True),
        (3, 5, False, True),
        (1, 4, False, False),
        (0, 5, False, False),
        (1, 6, False, False),
        (1, 5, True, False),
    ],
)
def test_a_stage_takes_a_non_causal_image_only_as_a_frame_of_its_own(start, stop, wants_verdict, is_valid):
    image = Image(1, 4, is_causal=False)
    tokens = [7, *image_tokens(b"", image), 8]
    tree, sent = StageTree(9, tokens[:start], (image,)), frame(tokens[start:stop], start, wants_verdict)
    with nullcontext() if is_valid else pytest.raises(ProtocolError, match="a frame of its own"):
        tree.register(sent)
        assert tree.is_indivisible(sent)
        assert not tree.place(sent).images.is_causal
