"""Neighbouring blocks leave and enter llama.cpp's KV cache in one copy, and are the same bytes as with a copy each."""

import random
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from dsd_engine.llama_cpp.worker import cell_blocks, serialised_cells
from dsd_engine.model.block_files import read_blocks
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.model.prefix_archive import block_ranges
from tests.engine.llama_cpp.recurrent.tiny_hybrid import tiny_hybrid
from tests.engine.llama_cpp.test_archive import compute, result_of
from tests.engine.llama_cpp.tiny_models import Chain, write_model

LINE = range(1, 301)


def saved_blocks(chain, folder):
    """Return the blocks of keys and values of a prefix: copied together, and one by one."""
    [span], kv_caches = chain.spans, chain.open(len(LINE))
    archive = span.open_archive()
    compute(chain, kv_caches, 0, len(LINE))
    blocks = [block for block in archive.describe(kv_caches[0], LINE).blocks if block.kind.startswith("kv")]

    def write(group):
        files = result_of(archive.write(kv_caches[0], LINE, {block: str(folder / str(block.start)) for block in group}))
        return read_blocks(files)

    return write(blocks), [write([block])[0] for block in blocks]


@pytest.fixture(scope="module")
def blocks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("blocks")
    with closing(Chain(write_model(folder / "tiny.gguf", "llama"))) as chain:
        return saved_blocks(chain, folder)


def assert_interchangeable(together, one_by_one):
    rejoined = serialised_cells.split(serialised_cells.parse(serialised_cells.join(one_by_one)), block_ranges(len(LINE)))
    assert len(one_by_one) == 3
    assert list(map(bytes, together)) == list(map(bytes, one_by_one)) == list(map(bytes, rejoined))


def test_split_blocks_equal_those_that_llama_cpp_serialises(blocks):
    assert_interchangeable(*blocks)


@pytest.mark.faults("gguf")
def test_blocks_with_sliding_windows_are_split_too(tmp_path):
    model = write_model(tmp_path / "tiny.gguf", "gemma3", [True, False] * 2, window=512)
    with closing(Chain(model, options=MemoryOptions(swa_full=True))) as chain:
        assert_interchangeable(*saved_blocks(chain, tmp_path))


@pytest.mark.faults("gguf")
@pytest.mark.parametrize("family", ["qwen35", "kimi-linear"])
def test_the_blocks_of_a_hybrid_are_split_too(family, tmp_path):
    with tiny_hybrid(family, tmp_path) as model, closing(Chain(Path(str(model)))) as chain:
        assert_interchangeable(*saved_blocks(chain, tmp_path))


class CountingCache:
    """A KV cache whose every sequence has the given cells."""

    def __init__(self, state):
        self.copies, self.batching, self.is_recurrent = 0, nullcontext, False
        self.save_sequence, self.restore_sequence = partial(self._count, state), partial(self._count, True)
        self.copy = self.remove = lambda *_: None
        self.write = lambda _, attempt: attempt()

    def _count(self, result, *_):
        self.copies += 1
        return result


@pytest.mark.parametrize(("is_known", "copies"), [(True, (1, 1)), (False, (4, 3))])
def test_neighbouring_blocks_take_one_copy_unless_their_form_is_unknown(blocks, is_known, copies):
    state = serialised_cells.join(blocks[0]) if is_known else np.full(100, 7, np.uint8)
    source, target = CountingCache(state), CountingCache(state)
    saved = cell_blocks.save_cells(source, 0, block_ranges(len(LINE)), 1)
    cell_blocks.restore_cells(target, saved, 128, [0], -1, 1)
    assert (len(saved), (source.copies, target.copies)) == (3, copies)


def test_damaged_cells_are_refused_or_serialised_as_they_were(blocks):
    block, chance = blocks[0][0], random.Random(0)
    for _ in range(300):
        damaged = block[: chance.choice([len(block), chance.randrange(1, len(block))])].copy()
        damaged[chance.randrange(min(len(damaged), 2000))] ^= 1 << chance.randrange(8)
        joined = serialised_cells.join([damaged])
        assert joined is None or bytes(joined) == bytes(damaged)
