"""Pieces in any order, with duplicates and damage, give the frames that were sent or a typed error."""

import asyncio
import random

import pytest

from dsd_core.errors import ProtocolError
from dsd_core.network.channels import MAX_MESSAGE_BYTES
from dsd_core.wire.v1.stage_pb2 import Frame, StreamPiecesRequest, Tensor
from dsd_node.uplink.reassembly import MAX_PIECE_BYTES, MAX_WAITING_PIECES, Reassembly

pytestmark = pytest.mark.quick


def frames_and_pieces(chance):
    frames = [Frame(nodes=[row], hidden=Tensor(data=chance.randbytes(chance.randrange(1, 400)))) for row in range(1, 9)]
    pieces = []
    for content in (frame.SerializeToString() for frame in frames):
        size = chance.randrange(40, 200)
        for start in range(0, len(content), size):
            pieces.append(StreamPiecesRequest(index=len(pieces), frame_bytes=len(content), data=content[start : start + size]))
    return frames, pieces


async def read_all(pieces):
    """Add the pieces while a reader runs, and return the frames that it got and its error, if any."""
    reassembly, frames = Reassembly(), []

    async def read():
        while True:
            frames.append(await reassembly.next_frame())

    reader = asyncio.create_task(read())
    for piece in pieces:
        reassembly.add(piece)
        await asyncio.sleep(0)
    await asyncio.sleep(0)
    reader.cancel()
    (ended,) = await asyncio.gather(reader, return_exceptions=True)
    return frames, None if isinstance(ended, asyncio.CancelledError) else ended


async def test_shuffled_and_duplicated_pieces_give_the_frames_in_order():
    for seed in range(40):
        chance = random.Random(seed)
        frames, pieces = frames_and_pieces(chance)
        pieces += chance.choices(pieces, k=10)
        chance.shuffle(pieces)
        assert await read_all(pieces) == (frames, None), seed


async def test_nothing_is_delivered_past_a_missing_piece():
    for seed in range(40):
        chance = random.Random(seed)
        frames, pieces = frames_and_pieces(chance)
        del pieces[chance.randrange(len(pieces))]
        read, error = await read_all(pieces)
        assert (read, error) == (frames[: len(read)], None), seed
        assert len(read) < len(frames)


async def test_a_piece_of_a_wrong_length_never_gives_a_wrong_frame():
    for seed in range(200):
        chance = random.Random(seed)
        frames, pieces = frames_and_pieces(chance)
        piece = chance.choice(pieces)
        if seed % 2:
            piece.frame_bytes = chance.choice([0, piece.frame_bytes - 1, piece.frame_bytes + 1, MAX_MESSAGE_BYTES + 1])
        else:
            piece.data = chance.choice([piece.data[:-1], piece.data + b"\0", bytes(MAX_PIECE_BYTES + 1)])
        read, error = await read_all(pieces)
        assert read == frames[: len(read)], seed
        assert len(read) < len(frames)
        assert error is None or isinstance(error, ProtocolError)


async def test_a_duplicate_with_other_contents_is_an_error():
    _, error = await read_all([StreamPiecesRequest(index=1, frame_bytes=9, data=data) for data in (b"one", b"two")])
    assert isinstance(error, ProtocolError)


def test_memory_stays_bounded_behind_a_missing_piece_and_is_freed_on_closing():
    reassembly = Reassembly()
    for index in [*range(1, 1000), 2**64 - 1]:
        reassembly.add(StreamPiecesRequest(index=index, frame_bytes=9, data=b"x"))
    assert len(reassembly._waiting) == MAX_WAITING_PIECES - 1
    reassembly.close()
    reassembly.add(StreamPiecesRequest(frame_bytes=9, data=b"x"))
    assert (reassembly.limit, reassembly._waiting) == (0, {})
