"""A hybrid span on llama.cpp: its logits, its states' memory, and a quantised KV cache."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

from dsd_core.errors import OutOfCapacity, UnsupportedModel
from dsd_engine.llama_cpp.kv_cache.occupancy import CacheSize
from dsd_engine.llama_cpp.planning import offload
from dsd_engine.llama_cpp.self_test import check_state_reset
from dsd_engine.llama_cpp.span import LlamaSpan
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.weights.gguf.recurrent import MAX_CHECKPOINTS, SEQUENCES_PER_SESSION
from tests.engine.llama_cpp.recurrent.random_trees import logit_errors, prefill
from tests.engine.llama_cpp.recurrent.tiny_hybrid import TinyHybrid, tiny_hybrid


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TinyHybrid]:
    with tiny_hybrid("qwen35-wide", tmp_path_factory.mktemp("hybrid")) as model:
        yield model


@pytest.mark.sampled("gguf")
@pytest.mark.parametrize(("kv_cache_type", "rounding"), [("f16", 0.02), ("q8_0", 0.1)])
def test_random_trees_give_the_logits_of_a_new_prefill(model: TinyHybrid, kv_cache_type: str, rounding: float) -> None:
    with model.chain(options=MemoryOptions(kv_cache_type)) as chain:
        assert logit_errors(chain, model.whole, rounds=9).max() < rounding


@pytest.mark.faults("gguf")
def test_a_quantised_kv_cache_is_smaller_in_llama_cpp_too(model: TinyHybrid) -> None:
    def saved_bytes(span: LlamaSpan, tokens: int) -> int:
        with closing(span.reserve(tokens)) as memory:
            prefill(span, [1] * tokens, memory=memory)
            return sum(span.manager._save(memory.branches, number=-1))

    with closing(model.runtime(options=MemoryOptions("q8_0")).load(model.layers)) as quantised:
        small, large = (saved_bytes(span, 300) - saved_bytes(span, 100) for span in (quantised, model.whole))
        assert large - small == model.whole.kv_bytes(200) - quantised.kv_bytes(200) == 200 * 512 * 15 // 32


def test_states_are_allocated_as_sessions_open_and_freed_after_them(model: TinyHybrid) -> None:
    span, sessions = model.whole, []
    for count in range(1, 10):
        sessions.append(span.reserve(10))
        assert count <= span.context.size.sequences / SEQUENCES_PER_SESSION <= 1.25 * count
    assert sessions[0].nbytes > (SEQUENCES_PER_SESSION + MAX_CHECKPOINTS) * span.context.file.state_bytes > 0
    for memory in sessions:
        memory.close()
    assert span.context.size.sequences == SEQUENCES_PER_SESSION


@pytest.mark.parametrize(("snapshots", "sessions"), [(0, 3), (4, 5)])
def test_a_cpu_counts_the_checkpoints_of_all_sessions_that_fit(model: TinyHybrid, snapshots: int, sessions: int) -> None:
    states = model.whole.resizer.sizing.cache_bytes(CacheSize(0, 6, snapshots=snapshots)) / model.whole.context.file.state_bytes
    assert states == 6 * (1 + snapshots) + sessions * MAX_CHECKPOINTS


def test_a_session_whose_states_do_not_fit_is_refused(model: TinyHybrid, monkeypatch: pytest.MonkeyPatch) -> None:
    span, expected = model.whole, prefill(model.whole, [1, 2, 3])
    with closing(span.reserve(10)) as memory:
        monkeypatch.setattr(offload, "available_bytes", lambda: 2 * span.kv_bytes(0) - 1)
        with pytest.raises(OutOfCapacity, match=r"recurrent states of another session \(\d+ bytes\) do not fit; ask later"):
            span.reserve(10)
        np.testing.assert_array_equal(prefill(span, [1, 2, 3], memory=memory), expected)


@pytest.mark.faults("gguf")
def test_spans_that_clear_their_states_pass_the_self_test(model: TinyHybrid) -> None:
    with model.chain() as chain:
        for span in chain:
            check_state_reset(span, "cpu")
            assert not span.context.worker.ended


@pytest.mark.faults("gguf")
def test_a_library_that_lacks_the_tensor_to_cut_at_is_refused(model: TinyHybrid) -> None:
    file, lease = model.runtime().span_file(range(4))
    with closing(lease), closing(LlamaSpan(replace(file, exit="renamed-3"), "cpu")) as span:
        with pytest.raises(UnsupportedModel, match="has no graph tensor renamed-3 to cut at; serve all layers"):
            prefill(span, [1, 2, 3])
        assert not span.context.worker.ended
