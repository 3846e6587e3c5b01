"""Spans on llama.cpp give the unsplit model's logits, and sessions do not affect each other."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from numpy.typing import NDArray

from dsd_core.errors import OutOfCapacity, PeerLost, ProtocolError, UnsupportedModel
from dsd_core.wire.hidden import DType, HiddenStates
from dsd_engine.llama_cpp.sizing.full_attention import INITIAL_CELLS
from dsd_engine.llama_cpp.span import LlamaSpan
from dsd_engine.model.interface import Output, SessionKvCache
from dsd_engine.weights.gguf.span_file import SpanFile
from tests.engine.llama_cpp.tiny_models import LAYERS, VOCABULARY, WIDTH, Chain, Frame, rows_of, write_model

TOKENS = np.random.default_rng(7).integers(0, VOCABULARY, 2000).tolist()
NEARLY = 0.1
"""Scores deviate by 1.7. Other frames, or other places in the cache, round differently."""


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_model(tmp_path_factory.mktemp("llama") / "tiny.gguf", "llama")


@pytest.fixture(scope="module")
def whole(llama: Path) -> Iterator[Chain]:
    chain = Chain(llama)
    yield chain
    chain.close()


@pytest.fixture(scope="module")
def chain(llama: Path) -> Iterator[Chain]:
    spans = Chain(llama, 1, 3)
    yield spans
    spans.close()


@pytest.fixture(scope="module")
def sliding(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chain]:
    model = write_model(tmp_path_factory.mktemp("gemma3") / "tiny.gguf", "gemma3", [True, False, True, False])
    spans = Chain(model, 2)
    yield spans
    spans.close()


def run_on(memories: list[SessionKvCache], start: int, stop: int) -> Frame:
    """The tokens start:stop of a text, each a node that follows the last."""
    return Frame(memories, range(start + 1, stop + 1), range(start, stop), TOKENS[start:stop])


def close(memories: list[SessionKvCache]) -> None:
    for memory in memories:
        memory.close()


def branch_alone(chain: Chain, path: list[int]) -> NDArray[np.float32]:
    """Scores after each token of a path, with a session of its own."""
    memories = chain.open()
    [scores] = chain.compute(Frame(memories, range(1, len(path) + 1), range(len(path)), path))
    close(memories)
    return scores


def test_split_spans_give_the_unsplit_models_logits_bit_for_bit(whole: Chain, chain: Chain) -> None:
    of_whole, of_chain = whole.open(), chain.open()
    for start, stop in ((0, 24), (24, 25), (25, 28), (28, 29)):
        [expected], [found] = whole.compute(run_on(of_whole, start, stop)), chain.compute(run_on(of_chain, start, stop))
        assert expected.shape == (stop - start, VOCABULARY)
        np.testing.assert_array_equal(found, expected)
    close(of_whole)
    close(of_chain)


TREE = Frame([], range(4, 12), [3, 3, 3, 4, 4, 5, 7, 7], [10, 20, 30, 40, 50, 60, 70, 80])
"""Hangs off the third of three tokens."""


@pytest.mark.parametrize("sequences", [64, 2])
def test_a_tree_gives_the_logits_of_its_branches_computed_separately(
    whole: Chain, sequences: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With two sequences, branches are evicted from the KV cache and recomputed."""
    monkeypatch.setattr("dsd_engine.llama_cpp.sizing.full_attention.Sizing.initial_sequences", sequences)
    whole.spans[0].resizer._allocate_empty()
    assert whole.spans[0].context.size.sequences == sequences
    memories = whole.open()
    whole.compute(run_on(memories, 0, 3))
    [scores] = whole.compute(Frame(memories, TREE.nodes, TREE.parents, TREE.tokens))
    [later] = whole.compute(Frame(memories, [12, 13], [6, 10], [90, 91], freed=[8]))
    for leaf, path in ((10, [3, 10, 40, 70]), (11, [3, 10, 40, 80]), (9, [3, 20, 60]), (6, [3, 30])):
        alone = branch_alone(whole, [*TOKENS[:3], *path[1:]])
        np.testing.assert_allclose(scores[leaf - 4], alone[-1], atol=NEARLY)
    np.testing.assert_allclose(later[0], branch_alone(whole, [*TOKENS[:3], 30, 90])[-1], atol=NEARLY)
    np.testing.assert_allclose(later[1], branch_alone(whole, [*TOKENS[:3], 10, 40, 70, 91])[-1], atol=NEARLY)
    close(memories)


def test_sessions_of_a_batch_do_not_disturb_each_other(chain: Chain) -> None:
    paths = [TOKENS[:7], TOKENS[50:90], TOKENS[200:203]]
    sessions = [chain.open() for _ in paths]
    frames = [Frame(each, range(1, len(path) + 1), range(len(path)), path) for each, path in zip(sessions, paths, strict=True)]
    for found, path in zip(chain.compute(*frames), paths, strict=True):
        np.testing.assert_allclose(found, branch_alone(chain, path), atol=NEARLY)
    for memories in sessions:
        close(memories)


def test_only_requested_rows_get_logits(whole: Chain) -> None:
    memories = whole.open()
    frame = Frame(memories, range(1, 9), range(8), TOKENS[:8], asked=[7, 2])
    [scores] = whole.compute(frame)
    np.testing.assert_allclose(scores, branch_alone(whole, TOKENS[:8])[[7, 2]], atol=NEARLY)
    [none] = whole.compute(Frame(memories, [9], [8], [1], asked=[]))
    assert none.shape == (0, VOCABULARY)
    close(memories)


def test_the_environment_sets_the_thread_count(whole: Chain) -> None:
    assert whole.spans[0].context.threads == int(os.environ["OMP_NUM_THREADS"]) == 1


def test_a_long_prompt_takes_several_passes(whole: Chain, chain: Chain) -> None:
    of_whole, of_chain = whole.open(1200), chain.open(1200)
    prompt = Frame(of_whole, range(1, 1101), range(1100), TOKENS[:1100], asked=[1099])
    short = whole.open()
    results = list(whole.spans[0].compute([rows_of(run_on(short, 0, 5), 0, None), rows_of(prompt, 0, None)]))
    assert [len(part) for part in results] == [1, 1], "who is done first does not wait for the others"
    [expected] = chain.compute(Frame(of_chain, prompt.nodes, prompt.parents, prompt.tokens, asked=[1099]))
    np.testing.assert_allclose(results[1][0].scores, expected, atol=NEARLY)  # type: ignore[union-attr]
    for memories in (of_whole, of_chain, short):
        close(memories)


def test_rejected_drafts_leave_sliding_window_layers_intact(sliding: Chain) -> None:
    """llama.cpp reuses cells outside the window of a sequence's last token, although an earlier token still needs them."""
    expected = branch_alone(sliding, TOKENS[:50])
    first, session = sliding.open(), sliding.open()
    sliding.compute(run_on(first, 0, 30))
    sliding.compute(run_on(session, 0, 40))
    close(first)  # from its cells on the library looks for free ones
    drafts = range(1001, 1007)
    sliding.compute(Frame(session, drafts, [40, *drafts[:-1]], [1, 2, 3, 4, 5, 6]))
    other = sliding.open()
    sliding.compute(run_on(other, 0, 80))
    nodes = range(2001, 2011)
    [found] = sliding.compute(Frame(session, nodes, [40, *nodes[:-1]], TOKENS[40:50], freed=drafts))
    np.testing.assert_allclose(found, expected[40:], atol=NEARLY)
    close(session)
    close(other)


def test_the_kv_cache_grows_and_shrinks_with_reservations_without_changing_logits(
    llama: Path, whole: Chain, chain: Chain
) -> None:
    span, steady = whole.spans[0], chain.open()
    memories = whole.open()
    np.testing.assert_array_equal(*whole.compute(run_on(memories, 0, 30)), *chain.compute(run_on(steady, 0, 30)))
    others = [span.reserve(INITIAL_CELLS), span.reserve(3 * INITIAL_CELLS)]
    assert span.context.size.cells >= 4 * INITIAL_CELLS + 200
    assert others[0].nbytes == span.kv_bytes(INITIAL_CELLS) == INITIAL_CELLS * 4 * 2 * 2 * 16 * 2
    np.testing.assert_array_equal(*whole.compute(run_on(memories, 30, 40)), *chain.compute(run_on(steady, 30, 40)))
    close([*memories, *others, *steady])
    assert span.context.size.cells == INITIAL_CELLS
    assert [memory.nbytes for memory in others] == [0, 0]


def test_up_to_127_sessions_run_in_one_batch_and_one_more_is_refused(whole: Chain) -> None:
    sessions = [whole.open(20) for _ in range(127)]
    with pytest.raises(OutOfCapacity, match="127 sessions are open"):
        whole.open(20)
    scores = whole.compute(*(Frame(memories, [1, 2, 3], [0, 1, 1], [5, 6, 7]) for memories in sessions))
    for found in scores:
        np.testing.assert_allclose(found, scores[0], atol=NEARLY)
    for memories in sessions:
        close(memories)


def test_a_reservation_beyond_free_memory_is_refused(whole: Chain) -> None:
    span = whole.spans[0]
    room = span.free_bytes()
    assert room is not None
    with pytest.raises(OutOfCapacity, match="more than is left"):
        span.reserve(4 * room // span.kv_bytes(1))


def test_invalid_rows_fail_only_their_own_session(chain: Chain) -> None:
    sound, wrong = chain.open(), chain.open(5)
    first, second, _ = chain.spans
    good = run_on(sound, 0, 3)
    [[output, error]] = first.compute([rows_of(good, 0, None), rows_of(Frame(wrong, [1], [0], [VOCABULARY]), 0, None)])
    assert isinstance(error, ProtocolError)
    [[refused, more]] = first.compute([rows_of(run_on(wrong, 0, 6), 0, None), rows_of(run_on(sound, 3, 4), 0, None)])
    assert isinstance(refused, OutOfCapacity)
    assert isinstance(more, Output)
    assert isinstance(output, Output)
    bad = [rows_of(Frame(wrong, [1], [0], [0]), 1, states_of(value)) for value in (np.nan, np.inf, 3e38)]
    [[*errors, result]] = second.compute([*bad, rows_of(good, 1, output.hidden)])
    assert [type(error) for error in errors] == [ProtocolError] * 3
    assert isinstance(result, Output)
    close([*sound, *wrong])


def states_of(value: float) -> HiddenStates:
    return HiddenStates(DType.FLOAT32, 1, WIDTH, np.full(WIDTH, value, np.float32).tobytes())


def test_a_killed_worker_fails_its_sessions_and_new_sessions_work(llama: Path, whole: Chain) -> None:
    span = whole.spans[0]
    [memory] = whole.open()
    [before] = whole.compute(run_on([memory], 0, 9))
    os.kill(span.context.worker.pid, signal.SIGKILL)
    with pytest.raises(PeerLost, match=r"llama\.cpp ended"):
        whole.compute(run_on([memory], 9, 10))
    assert memory.closed
    [[error]] = span.compute([rows_of(run_on([memory], 9, 10), 0, None)])
    assert isinstance(error, PeerLost)
    memory.close()
    anew = whole.open()
    np.testing.assert_array_equal(*whole.compute(run_on(anew, 0, 9)), before)
    close(anew)


def test_a_span_that_crashes_llama_cpp_on_load_is_refused(tmp_path: Path) -> None:
    """llama.cpp aborts if a model has a sliding window but no sliding-window layer."""
    path = write_model(tmp_path / "tiny.gguf", "gemma3", [False] * LAYERS)
    file = SpanFile(path, range(LAYERS), LAYERS, WIDTH, VOCABULARY, 512, 1, 1, "", "")
    with pytest.raises(UnsupportedModel, match=r"layers 0:4 cannot be served: llama\.cpp ended \(llama-model\.cpp"):
        LlamaSpan(file)


@pytest.mark.faults("gguf")
def test_layers_that_do_not_fit_are_refused_before_they_are_read(tmp_path: Path) -> None:
    file = SpanFile(tmp_path / "nothing.gguf", range(LAYERS), LAYERS, WIDTH, VOCABULARY, 512, 1, 1 << 60, "", "")
    file.path.touch()
    with pytest.raises(OutOfCapacity, match=r"layers 0:4 need 1152921504606846976 bytes and \d+ are free; serve fewer layers"):
        LlamaSpan(file)
