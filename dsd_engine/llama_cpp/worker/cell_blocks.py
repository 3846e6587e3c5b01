"""Copies a sequence's KV cache to and from blocks in host memory.

llama.cpp makes two copies per layer for each piece, and each waits for the GPU. So neighbouring blocks are copied as one piece,
and split or joined in host memory.
"""

from collections.abc import Iterator, Sequence
from functools import partial

from dsd_engine.llama_cpp.ipc.cache_copies import MAX_PIECE_TOKENS
from dsd_engine.llama_cpp.worker import serialised_cells
from dsd_engine.llama_cpp.worker.kv_cache import PARTIAL_ONLY, KvCache, State

Ranges = Sequence[tuple[int, int]]


def save_cells(cache: KvCache, sequence: int, ranges: Ranges, scratch: int, window: int = 0) -> list[State]:
    """Serialise the cells of each range of positions, without a recurrent state. `scratch` is an empty sequence."""
    no_state = cache.save_sequence(scratch, PARTIAL_ONLY) if cache.is_recurrent else None

    def save(start: int, stop: int) -> State:
        cache.copy(sequence, scratch, start, stop)
        if no_state is not None:
            cache.restore_sequence(scratch, no_state, PARTIAL_ONLY)
        state = cache.save_sequence(scratch)
        cache.remove(scratch, 0)
        return state

    blocks = []
    # llama.cpp does not save the cells outside the last token's sliding window.
    for batch in _pieces(ranges, MAX_PIECE_TOKENS):
        pieces = list(_pieces(batch, window or MAX_PIECE_TOKENS))
        with cache.batching():
            states = [save(piece[0][0], piece[-1][1]) for piece in pieces]
        for piece, state in zip(pieces, states, strict=True):
            cells = serialised_cells.parse(state) if len(piece) > 1 else None
            parts = [state] if len(piece) == 1 else cells and serialised_cells.split(cells, piece)
            with cache.batching():
                blocks += parts or [save(start, stop) for start, stop in piece]
    return blocks


def restore_cells(
    cache: KvCache, blocks: Sequence[State], block_tokens: int, sequences: Sequence[int], stop: int, scratch: int
) -> None:
    """Add the cells of the leading blocks of a prefix to each of `sequences`, up to position `stop` (-1 for all)."""

    def restore(state: State, tokens: int) -> bool:
        if not cache.write(tokens, partial(cache.restore_sequence, scratch, state)):
            return False
        for sequence in sequences:
            cache.copy(scratch, sequence, 0, stop)
        cache.remove(scratch, 0)
        return True

    step = max(1, MAX_PIECE_TOKENS // block_tokens)
    for piece in (blocks[first : first + step] for first in range(0, len(blocks), step)):
        joined = serialised_cells.join(piece) if len(piece) > 1 else None
        with cache.batching():
            is_restored = joined is not None and restore(joined, len(piece) * block_tokens)
            is_restored = is_restored or all(restore(block, block_tokens) for block in piece)
        if not is_restored:
            raise MemoryError("the KV cache has no free cells for a saved prefix")


def _pieces(ranges: Ranges, max_tokens: int) -> Iterator[Ranges]:
    """Group ranges that follow each other."""
    piece: list[tuple[int, int]] = []
    for start, stop in ranges:
        if piece and (start != piece[-1][1] or stop - piece[0][0] > max_tokens):
            yield piece
            piece = []
        piece.append((start, stop))
    if piece:
        yield piece
