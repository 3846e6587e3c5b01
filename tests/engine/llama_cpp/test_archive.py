"""A prefix that new workers load from the disk continues as the one that stayed in memory."""

import time
from contextlib import closing
from unittest.mock import Mock

import numpy as np
import pytest

from dsd_core.errors import InvalidWeights, OutOfCapacity
from dsd_engine.llama_cpp.kv_manager.archive import LlamaArchive
from dsd_engine.llama_cpp.kv_manager.full_attention import FullAttentionManager
from dsd_engine.llama_cpp.kv_manager.recurrent import RecurrentManager
from dsd_engine.llama_cpp.kv_manager.sliding_window import SlidingWindowManager
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.model.prefix_archive import BLOCK_TOKENS
from tests.engine.llama_cpp.tiny_models import VOCABULARY, Chain, Frame, write_model

TOKENS = np.random.default_rng(7).integers(0, VOCABULARY, 720).tolist()
LENGTH = 700


def result_of(poll):
    while (result := poll()) is None:
        time.sleep(0.002)
    return result


def through_disk(archive, kv_cache, length, folder):
    """Write a cached prefix, and return its description and files."""
    folder.mkdir()
    line = range(1, length + 1)
    saved = archive.describe(kv_cache, line)
    files = result_of(archive.write(kv_cache, line, {block: str(folder / str(block.start)) for block in saved.blocks}))
    assert all(file.nbytes <= block.nbytes for file, block in zip(files, saved.blocks, strict=True))
    return saved, files


def compute(chain, kv_caches, start, stop):
    return chain.compute(Frame(kv_caches, range(start + 1, stop + 1), range(start, stop), TOKENS[start:stop]))[0]


@pytest.mark.parametrize(
    ("family", "options"),
    [
        pytest.param("llama", {"deterministic": True}, marks=pytest.mark.faults("gguf")),
        ("gemma3", {}),
        pytest.param("gemma3", {"deterministic": True}, marks=pytest.mark.faults("gguf")),
        pytest.param("llama", {"options": MemoryOptions(swa_full=True)}, marks=pytest.mark.faults("gguf")),
    ],
)
def test_a_loaded_prefix_gives_the_same_logits(family, options, tmp_path, monkeypatch):
    monkeypatch.setattr("dsd_engine.llama_cpp.sizing.sliding_window.MAX_ROLLBACK_TOKENS", 256)
    model = write_model(tmp_path / "tiny.gguf", family, [True, False] * 2 if family == "gemma3" else (), window=64)
    with closing(Chain(model, 2, **options)) as chain:
        archives, kv_caches = [span.open_archive() for span in chain.spans], chain.open(720)
        for start in range(0, LENGTH, 100):
            last = compute(chain, kv_caches, start, start + 100)
        for span, kv_cache in zip(chain.spans, kv_caches, strict=True):
            span.keep(kv_cache, range(1, LENGTH + 1))
        assert archives[1].move_to_host(kv_caches[1])
        saved = [through_disk(archives[index], kv_caches[index], LENGTH, tmp_path / str(index)) for index in range(2)]

    with closing(Chain(model, 2, **options)) as chain:
        archives = [span.open_archive() for span in chain.spans]
        loaded = [result_of(archive.read(*each)) for archive, each in zip(archives, saved, strict=True)]
        if (shortest := saved[0][0].min_length) > 1:
            with pytest.raises(OutOfCapacity):
                chain.spans[0].copy(loaded[0], range(1, shortest), 720)
        assert (shortest > 1) == (family == "gemma3" and not options)
        for span, kv_cache in zip(chain.spans, loaded, strict=True):
            span.resume(kv_cache, 650, 720)
        rounding = 0 if "deterministic" in options else 0.1
        np.testing.assert_allclose(compute(chain, loaded, 650, LENGTH), last[50:], atol=rounding)

        description, files = saved[0]
        with open(files[-1].path, "r+b") as file:
            file.write(b"?")
        with pytest.raises(InvalidWeights):
            result_of(archives[0].read(description, files))


@pytest.mark.parametrize(
    ("kind", "name"),
    [(FullAttentionManager, "LlamaSpan"), (SlidingWindowManager, "WindowedSpan"), (RecurrentManager, "RecurrentSpan")],
)
def test_each_kind_of_layers_keeps_the_layout_under_which_its_prefixes_are_stored(kind, name):
    file = Mock(window=0, entry="l_in")
    context = Mock(file=file, window=0, options=MemoryOptions(), is_deterministic=False, device="cpu", worker=Mock(build="b1"))
    assert LlamaArchive(context, kind(context), Mock()).layout == f"('{name}', 'b1', 'f16', False, {BLOCK_TOKENS}) cpu l_in"
