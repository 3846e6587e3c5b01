"""Random turns in a KV cache that is too small for all of them give the logits of a cold prefill, on each kind of span."""

from contextlib import ExitStack, closing, suppress

import numpy as np
import pytest

from dsd_core.errors import OutOfCapacity
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.model.swapping import usable_length
from tests.engine.llama_cpp.tiny_models import Chain, Frame, write_model
from tests.engine.weights.gguf.tiny_models import write
from tests.scale import count

pytestmark = [pytest.mark.faults("gguf"), pytest.mark.rotating]

MODELS = {
    "full attention": lambda path: write_model(path, "llama"),
    "sliding window": lambda path: write_model(path, "gemma3", [True, False, True, True], window=64),
    "recurrent": lambda path: write("qwen35", path),
}
MAX_TOKENS = 700


class Turn:
    def __init__(self, chain, kv_cache, text=()):
        self.chain, self.kv_cache, self.text = chain, kv_cache, list(text)
        self.line, self.highest, self.rejected = list(range(1, len(text) + 1)), len(text), []
        self.prompt_tokens, self.logits = 0, None

    def append(self, tokens):
        """Compute tokens and a draft that will be rejected."""
        self.chain.spans[0].grow(self.kv_cache, max(self.kv_cache.capacity, len(self.line) + len(tokens) + 1))
        ids = list(range(self.highest + 1, self.highest + len(tokens) + 2))
        parents = [self.line[-1] if self.line else 0, *ids[:-1]]
        [self.logits] = self.chain.compute(Frame([self.kv_cache], ids, parents, [*tokens, 1], self.rejected, [len(tokens) - 1]))
        self.text, self.line, self.highest, self.rejected = self.text + tokens, self.line + ids[:-1], ids[-1], ids[-1:]
        self.prompt_tokens = self.prompt_tokens or len(self.text)


@pytest.fixture(scope="module", params=MODELS)
def chains(request, tmp_path_factory):
    model = MODELS[request.param](tmp_path_factory.mktemp("turns") / "tiny.gguf")
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.setattr("dsd_engine.llama_cpp.sizing.sliding_window.MAX_ROLLBACK_TOKENS", 256)
        patch.setattr("dsd_engine.llama_cpp.kv_manager.sliding_window.EVICTION_TOKENS", 16)
        patch.setattr("dsd_engine.llama_cpp.kv_manager.full_attention.MAX_PIECE_TOKENS", 128)
        patch.setattr("dsd_engine.llama_cpp.sizing.full_attention.INITIAL_CELLS", 512)
        cold = stack.enter_context(closing(Chain(model, options=MemoryOptions(swa_full=True, pass_rows=128))))
        options = MemoryOptions(cache_limit=3 * cold.spans[0].kv_bytes(MAX_TOKENS), pass_rows=128)
        small = stack.enter_context(closing(Chain(model, options=options)))
        small.spans[0].open_archive()
        yield small, cold


@pytest.mark.parametrize("seed", range(count(1, 4, 30)))
def test_interleaved_turns_give_the_logits_of_a_cold_prefill(chains, seed):
    (small, cold), random, turns, compared = chains, np.random.default_rng(seed), [], 0
    [span] = small.spans
    span.resizer._planned_cells = seed % 2 * 1536  # as on a GPU

    def start_from(source):
        length = max(1, random.choice([len(source.text), source.prompt_tokens]) - int(random.choice([0, 3, 60, 300])))
        if not source.text or usable_length(source.kv_cache, length) < length:
            return
        kv_cache, capacity = source.kv_cache, length + int(random.choice([1, 40, 300]))
        if kv_cache.is_kept and random.random() < 0.5:
            span.resume(kv_cache, int(length), int(capacity))
            turns.remove(source)
        else:
            kv_cache = span.copy(kv_cache, source.line[:length], int(capacity))
        turns.append(Turn(small, kv_cache, source.text[:length]))

    try:
        for _ in range(150):
            turns[:] = [turn for turn in turns if not turn.kv_cache.closed]
            running = [turn for turn in turns if not turn.kv_cache.is_kept]
            action = random.choice(["new", "start", "append", "end", "swap", "close"], p=[0.04, 0.22, 0.4, 0.24, 0.05, 0.05])
            among = running if action in ("append", "end") else turns
            turn = among[random.integers(len(among))] if among else None
            with suppress(OutOfCapacity):
                if action == "new" or not turns:
                    turns.append(Turn(small, span.reserve(200)))
                elif action == "start" or turn is None:
                    start_from(turn or turns[-1])
                elif action == "append":
                    for _ in range(random.choice([1, 5])):
                        if len(turn.text) < MAX_TOKENS:
                            turn.append(random.integers(span.vocab_size, size=random.choice([2, 100])).tolist())
                elif action == "swap":
                    span.swap_out_step(turn.kv_cache)
                elif action == "close":
                    turn.kv_cache.close()
                else:
                    span.keep(turn.kv_cache, turn.line)
                    turn.line = range(1, len(turn.text) + 1)
            if action == "end" and turn and turn.logits is not None:
                with closing(cold.spans[0].reserve(len(turn.text) + 1)) as kv_cache:
                    (expected := Turn(cold, kv_cache)).append(turn.text)
                assert abs(turn.logits - expected.logits).max() < 0.05 * expected.logits.std()
                compared += 1
            assert not span.context.worker.ended
    finally:
        for turn in turns:
            turn.kv_cache.close()
    assert compared >= 3
