"""Sessions and prefixes that share cells in a full KV cache never overfill it, and give the logits of a fresh prefill."""

from contextlib import closing, suppress

import numpy as np
import pytest

from dsd_core.backends.llama_cpp import shared_cache
from dsd_core.errors import OutOfCapacity
from dsd_core.model.memory_options import MemoryOptions
from tests.core.backends.llama_cpp.tiny_models import VOCABULARY, Chain, Frame, write_model
from tests.scale import count

CELLS, CELL_BYTES = 768, 512


@pytest.fixture(scope="module")
def chains(tmp_path_factory):
    model = write_model(tmp_path_factory.mktemp("shared") / "tiny.gguf", "llama")
    with closing(Chain(model, options=MemoryOptions(cache_limit=CELLS * CELL_BYTES))) as small, closing(Chain(model)) as fresh:
        yield small, fresh


def append(chain, kv_cache, tokens, parent, highest, freed=()):
    """Compute tokens after `parent`, and return their ids and the last one's logits."""
    ids = range(highest + 1, highest + 1 + len(tokens))
    return ids, chain.compute(Frame([kv_cache], ids, [parent, *ids[:-1]], tokens, freed, asked=[len(ids) - 1]))[0]


def test_shared_cells_count_once(chains):
    [span] = chains[0].spans
    with closing(span.reserve(700)) as prefix:
        span.keep(prefix, append(chains[0], prefix, [1] * 700, 0, 0)[0])
        with closing(span.copy(prefix, range(1, 681), 720)):
            assert span.is_resident(prefix)
            assert prefix.nbytes == 20 * CELL_BYTES
        assert prefix.nbytes == 700 * CELL_BYTES


@pytest.mark.faults("gguf")
@pytest.mark.parametrize("seed", range(count(1, 5, 50)))
def test_random_turns_and_interrupted_swaps_keep_every_conversation_intact(chains, seed, monkeypatch):
    (small, fresh), random, texts, opened, compared = chains, np.random.default_rng(seed), {}, {}, 0
    [span] = small.spans
    monkeypatch.setattr(shared_cache, "MAX_PIECE_TOKENS", 64)
    monkeypatch.setattr(span, "_block_tokens", 32)
    for _ in range(100):
        source = list(texts)[random.integers(len(texts))] if texts else None
        action = random.choice(["resume", "copy", "copy", "swap", "close"]) if len(texts) > 1 else "reserve"
        text = [] if action == "reserve" else texts[source][: max(1, len(texts[source]) - random.integers(60))]
        capacity = len(text) + int(random.integers(1, 60 if text else 300))
        with suppress(OutOfCapacity):
            if action == "reserve":
                opened[span.reserve(capacity)] = text
            elif action == "copy":
                opened[span.copy(source, range(1, len(text) + 1), capacity)] = text
            elif action == "resume":
                span.resume(source, len(text), capacity)
                opened[source] = texts.pop(source)[: len(text)]
            elif action == "swap":
                span.swap_out_step(source)
            else:
                source.close()
                del texts[source]
        while opened and random.random() < 0.5:
            session, text = opened.popitem()
            kept = len(text) if random.random() < 0.7 else int(random.integers(len(text) + 1))  # Another stage had less.
            new = random.integers(VOCABULARY, size=session.capacity - kept).tolist()
            ids, logits = append(small, session, new, kept, len(text), freed=range(kept + 1, len(text) + 1))
            span.keep(session, [*range(1, kept + 1), *ids])
            texts[session], compared = text[:kept] + new, compared + 1
            with closing(fresh.spans[0].reserve(CELLS)) as alone:
                np.testing.assert_allclose(logits, append(fresh, alone, texts[session], 0, 0)[1], atol=0.1)
    assert compared > 20
    assert span._stored
    for kv_cache in (*texts, *opened):
        kv_cache.close()
