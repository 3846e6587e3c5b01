"""Sessions and prefixes that share cells in a full KV cache never overfill it, and give the logits of a fresh prefill."""

from contextlib import closing, suppress
from dataclasses import dataclass

import numpy as np
import pytest

from dsd_core.errors import OutOfCapacity
from dsd_engine.llama_cpp.kv_cache.occupancy import SharedCells
from dsd_engine.llama_cpp.kv_manager import pool
from dsd_engine.model.memory_options import MemoryOptions
from tests.counting import python_lines
from tests.engine.llama_cpp.tiny_models import VOCABULARY, Chain, Frame, write_model
from tests.scale import count

pytestmark = pytest.mark.rotating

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


def test_swapping_a_short_prefix_out_reads_the_free_memory_once(chains, monkeypatch):
    [span], reads = chains[0].spans, []
    monkeypatch.setattr(pool, "fits_in_host_memory", lambda nbytes: reads.append(nbytes) or True)
    with closing(span.reserve(100)) as prefix:
        span.keep(prefix, append(chains[0], prefix, [1] * 100, 0, 0)[0])
        assert span.pool.swap_out(prefix)
        assert not span.would_lose(prefix)
    assert reads == [100 * CELL_BYTES]


@dataclass(eq=False)
class Cells:
    ids: list

    @property
    def capacity(self):
        return len(self.ids)


@pytest.mark.sampled("gguf")
@pytest.mark.parametrize("seed", range(count(2, 10, 100)))
def test_the_shared_lengths_are_those_of_the_cells(seed):
    random, shared, caches = np.random.default_rng(seed), SharedCells(), [Cells([object()])]
    for _ in range(150):
        source, action = caches[random.integers(len(caches))], random.integers(3)
        length, new = int(random.integers(1, source.capacity + 1)), [object() for _ in range(random.integers(6))]
        if action == 0:
            caches.append(Cells(source.ids[:length] + new))
            shared.add(caches[-1], source, length)
        elif action == 1:
            source.ids[length:] = new
            shared.truncate(source, length)
        elif len(caches) > 5:
            caches.remove(source)
            shared.remove(source)
        session, *prefixes = caches
        later = [{*session.ids, *(cell for each in prefixes[at + 1 :] for cell in each.ids)} for at in range(len(prefixes))]
        covered = [len(cells.intersection(prefix.ids)) for prefix, cells in zip(prefixes, later, strict=True)]
        assert shared.covered(prefixes, {session: session.capacity}) == covered
        assert shared.longest(session) == len({cell for each in prefixes for cell in each.ids}.intersection(session.ids))


@pytest.mark.faults("gguf")
def test_a_row_of_a_batch_costs_the_same_work_after_a_burst(chains):
    chain, system = chains[1], 40
    [span] = chain.spans
    span.keep(first := span.reserve(system), append(chain, first, [1] * system, 0, 0)[0])
    prefixes = [first]

    def rows(together):
        for session in [span.copy(prefixes[-1], range(1, system + 1), system + 8) for _ in range(together)]:
            span.keep(session, [*range(1, system + 1), *append(chain, session, [2] * 8, system, system)[0]])
            prefixes.append(session)

    def lines_after(count):
        for _ in range(count):
            rows(1)
        return python_lines(lambda: rows(1))

    before = lines_after(20)
    rows(32)
    assert lines_after(150) <= 1.2 * before
    assert not any(prefix.closed for prefix in prefixes), "the earlier rows are in host memory"
    for prefix in prefixes:
        prefix.close()


@pytest.mark.faults("gguf")
@pytest.mark.parametrize("seed", range(count(1, 5, 50)))
@pytest.mark.parametrize("max_short", [2, pool.MAX_SHORT_PREFIXES])
def test_random_turns_and_interrupted_swaps_keep_every_conversation_intact(chains, seed, max_short, monkeypatch):
    (small, fresh), random, texts, opened, compared = chains, np.random.default_rng(seed), {}, {}, 0
    [span] = small.spans
    monkeypatch.setattr("dsd_engine.llama_cpp.kv_manager.full_attention.MAX_PIECE_TOKENS", 64)
    monkeypatch.setattr(pool, "MAX_SHORT_PREFIXES", max_short)
    monkeypatch.setattr(span.manager, "block_tokens", 32)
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
    assert span.pool.stored
    for kv_cache in (*texts, *opened):
        kv_cache.close()
