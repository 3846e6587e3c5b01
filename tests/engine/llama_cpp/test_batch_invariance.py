"""With `deterministic`, a token's logits depend on its prefix alone, bit for bit."""

import random
from contextlib import closing
from itertools import count, pairwise

import numpy as np
import pytest

from dsd_core.errors import UsageError
from tests.engine.llama_cpp.tiny_models import VOCABULARY, Chain, Frame, write_model

FILE_TYPES = {"Q4_K_M": (12, 14), "Q5_K_M": (13, 14), "Q6_K": (14,), "IQ4_XS": (23, 13, 14), "Q4_1": (3, 8), "Q8_0": (8,)}
"""The ggml types that such a file mixes."""
TEXT = np.random.default_rng(3).integers(0, VOCABULARY, 600).tolist()


def quantised(folder, name):
    return write_model(folder / "tiny.gguf", "llama", types=FILE_TYPES[name])


def line(memories, start, stop):
    return Frame(memories, range(start + 1, stop + 1), range(start, stop), TEXT[start:stop])


def close(memories):
    for memory in memories:
        memory.close()


def in_frames(chain, *cuts):
    memories = chain.open(cuts[-1])
    logits = np.concatenate([chain.compute(line(memories, *ends))[0] for ends in pairwise(cuts)])
    close(memories)
    return logits


def speculated(chain, length):
    """The text's logits among rejected drafts, beside sessions that come and go."""
    chance, ids, memories = random.Random(0), count(1), chain.open(length + 32)
    logits, tip, rejected = [], 0, []
    while len(logits) < length:
        rows, right = [], []
        for token in TEXT[len(logits) : length][: chance.randint(1, 4)]:
            rows += [(next(ids), tip, chance.randrange(VOCABULARY)) for _ in range(chance.randint(0, 2))]
            right.append(len(rows))
            rows.append((next(ids), tip, token))
            tip = rows[-1][0]
        other = chain.open(8)
        frame = Frame(memories, *zip(*rows, strict=True), freed=rejected, asked=right)
        logits += list(chain.compute(line(other, 0, chance.randint(1, 3)), frame)[1])
        rejected = [row[0] for index, row in enumerate(rows) if index not in right]
        close(other)
    close(memories)
    return np.array(logits)


@pytest.mark.sampled("gguf")
@pytest.mark.parametrize("name", FILE_TYPES)
def test_prefill_decode_and_speculation_agree(tmp_path, name):
    with closing(Chain(quantised(tmp_path, name), deterministic=True)) as chain:
        expected = in_frames(chain, 0, 70)
        np.testing.assert_array_equal(in_frames(chain, 0, 1, 3, 6, 10, 15, 23, 68, 69, 70), expected)
        np.testing.assert_array_equal(speculated(chain, 30), expected[:30])


@pytest.mark.faults("gguf")
def test_the_default_kernels_are_not_batch_invariant(tmp_path):
    with closing(Chain(quantised(tmp_path, "Q4_K_M"))) as chain, pytest.raises(UsageError, match="not batch-invariant"):
        chain.spans[0].context.ask("check", starts=True)  # As at a load, the KV cache is still empty.
    with closing(Chain(quantised(tmp_path, "Q4_K_M"))) as chain:
        assert not np.array_equal(speculated(chain, 30), in_frames(chain, 0, 30))


@pytest.mark.faults("gguf")
@pytest.mark.parametrize("slides", [(), (True, False, True, False)])
def test_compaction_prefix_cache_and_thread_count_leave_the_logits_identical(tmp_path, monkeypatch, slides):
    monkeypatch.setattr("dsd_engine.llama_cpp.sizing.full_attention.INITIAL_CELLS", 512)
    model = write_model(tmp_path / "tiny.gguf", "gemma3" if slides else "llama", slides)
    with closing(Chain(model, 2, deterministic=True)) as chain:
        expected = in_frames(chain, 0, 600)
        np.testing.assert_array_equal(speculated(chain, 210), expected[:210])  # fills the cache with garbage
        cached = chain.open(600)
        chain.compute(line(cached, 0, 599))
        for span, memory in zip(chain.spans, cached, strict=True):
            span.keep(memory, range(1, 600))
            assert span.pool.swap_out(memory)
        np.testing.assert_array_equal(speculated(chain, 200), expected[:200])
        for span, memory in zip(chain.spans, cached, strict=True):
            span.resume(memory, 598, 5000)
            span.context.ask("threads", threads=2)
        for position in (598, 599):
            np.testing.assert_array_equal(chain.compute(line(cached, position, position + 1))[0][0], expected[position])
