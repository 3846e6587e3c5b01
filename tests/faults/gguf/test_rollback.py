"""Recurrent states under rejected drafts, on both libraries: every hybrid's logits against those of the whole model."""

import os
from contextlib import closing
from textwrap import dedent

import numpy as np
import pytest

from dsd_core.errors import OutOfCapacity
from dsd_engine.llama_cpp.context import LlamaContext
from dsd_engine.llama_cpp.ipc.messages import RollbackRefused
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.recurrent.pool import SequencePool
from dsd_engine.model.interface import TreeRows, compute_alone
from dsd_engine.weights.gguf.families import FAMILIES
from dsd_engine.weights.gguf.recurrent import MAX_SNAPSHOTS
from tests.engine.llama_cpp.recurrent.random_trees import chain_errors, prefill
from tests.engine.llama_cpp.recurrent.tiny_hybrid import tiny_hybrid
from tests.engine.llama_cpp.test_archive import result_of
from tests.engine.weights.gguf.tiny_models import SINCE_1_0
from tests.faults.gguf.source_build import library_1_0
from tests.faults.gguf.test_architectures import ROUNDING
from tests.scale import count

HYBRIDS = [name for name, family in FAMILIES.items() if family.is_recurrent]
ROLLED_BACK = {
    "qwen35", "qwen35moe", "qwen4exp", "glm5-next", "nemotron_h", "nemotron_h_moe", "lfm2", "lfm2moe", "bailingmoe3",
    "deepseek4", "deepseek41",
}  # fmt: skip
ROUNDS = count(30, 30, 120)


@pytest.fixture
def on_1_0(monkeypatch):
    monkeypatch.setenv(library.VARIABLE, str(library_1_0()))


@pytest.fixture
def rollbacks(monkeypatch):
    """The results of all rollbacks that spans ask llama.cpp for."""
    results, trim, on_pass, run = [], SequencePool.trim, SequencePool.on_pass, LlamaContext.run

    def note(*states):
        results.extend(True for state in states if state.excess)

    def watched_run(*given):
        try:
            return run(*given)
        except RollbackRefused:
            results[-1] = False
            raise

    monkeypatch.setattr(SequencePool, "trim", lambda pool, state: note(state) or trim(pool, state))
    monkeypatch.setattr(SequencePool, "on_pass", lambda pool, states: note(*states) or on_pass(pool, states))
    monkeypatch.setattr(LlamaContext, "run", watched_run)
    return results


@pytest.fixture
def fail_next_pass(tmp_path, monkeypatch):
    """Return a function that stops a worker's next pass after llama.cpp has assigned its cells, as a lack of memory does."""
    flag = tmp_path / "fail"
    code = f"""
        import ctypes as C, os
        from dsd_engine.llama_cpp.worker.graph_runner import GraphRunner
        decode, abort = GraphRunner.decode, C.CFUNCTYPE(C.c_bool, C.c_void_p)(lambda _: True)

        def failing(runner, context, *given):
            if not os.path.exists({str(flag)!r}):
                return decode(runner, context, *given)
            os.remove({str(flag)!r})
            runner._calls.declare(dict(llama_set_abort_callback=(None, C.c_void_p, type(abort), C.c_void_p)))
            runner._calls.llama_set_abort_callback(context, abort, None)
            assert decode(runner, context, *given) == 2
            return -2

        GraphRunner.decode = failing
    """
    (tmp_path / "sitecustomize.py").write_text(dedent(code))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    return flag.touch


def worst_error(family, folder, rounds=ROUNDS):
    """Rounding can flip the choice of an expert or of sparse attention's tokens. A wrong state spoils a whole frame or more."""
    with tiny_hybrid(family, folder) as model, model.chain() as chain:
        errors = chain_errors(chain, model.whole, rounds)
        return np.quantile(errors, 0.98 if "expert_count" in model.source.cutter.model.values else 1.0)


@pytest.mark.parametrize("family", [name for name in HYBRIDS if name not in SINCE_1_0])
@pytest.mark.rotating
def test_the_wheel_replays_and_is_never_asked_to_roll_back(family, tmp_path, monkeypatch, rollbacks):
    monkeypatch.delenv(library.VARIABLE, raising=False)
    assert worst_error(family, tmp_path) < ROUNDING
    assert not rollbacks


@pytest.mark.parametrize("family", HYBRIDS)
def test_llama_cpp_1_0_rolls_back_where_it_can(family, tmp_path, on_1_0, rollbacks):
    assert worst_error(family, tmp_path) < ROUNDING
    assert set(rollbacks) == ({True} if family in ROLLED_BACK else set())


@pytest.mark.parametrize("family", ["qwen35", "glm5-next", "deepseek4"])
@pytest.mark.rotating
def test_a_state_whose_rollback_is_pending_continues_from_the_disk(family, tmp_path, on_1_0, rollbacks):
    with tiny_hybrid(family, tmp_path) as model:
        span, text, steps = model.whole, np.random.default_rng(0).integers(90, size=150), np.arange(4)
        archive, line = span.open_archive(), range(1, 143)
        span.preallocate(1 << 30)
        with closing(span.reserve(200)) as kv_cache:
            prefill(span, text[:140], memory=kv_cache)
            drafted = np.array([*text[140:142], 0, 0])
            compute_alone(span, TreeRows(kv_cache, 141 + steps, 140 + steps, 140 + steps, (), drafted, None, steps, keep=141))
            span.keep(kv_cache, line)
            saved = archive.describe(kv_cache, line)
            paths = {block: str(tmp_path / f"{index}.block") for index, block in enumerate(saved.blocks)}
            files = result_of(archive.write(kv_cache, line, paths))
        span.preallocate(1 << 30)
        with closing(result_of(archive.read(saved, files))) as kv_cache:
            span.resume(kv_cache, len(line), 200)
            assert not kv_cache.to_replay(len(line))
            rows = TreeRows(kv_cache, 143 + steps, 142 + steps, 142 + steps, (), text[142:146], None, range(4))
            logits = compute_alone(span, rows).scores
        assert np.median(abs(logits - prefill(span, text[:146], 4)).max(axis=1)) < ROUNDING
    assert rollbacks == [True]


def test_every_refused_rollback_is_replayed(tmp_path, on_1_0, monkeypatch, rollbacks):
    code = """
        import ctypes as C, random
        from dsd_engine.llama_cpp.worker.kv_cache import KvCache
        remove, dice = KvCache.remove, random.Random(0)

        def refusing(cache, sequence, start):
            cache._calls.declare(dict(llama_memory_seq_pos_max=(C.c_int32, C.c_void_p, C.c_int32)))
            last = cache._calls.llama_memory_seq_pos_max(cache._memory, sequence)
            is_refused = 0 < start <= last and last > 8 and dice.random() < 0.5
            remove(cache, sequence, 1 if is_refused else start)  # No snapshot lies that far back.

        KvCache.remove = refusing
    """
    (tmp_path / "sitecustomize.py").write_text(dedent(code))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    assert worst_error("qwen35", tmp_path) < ROUNDING
    assert set(rollbacks) == {False, True}


def test_copying_a_sequence_before_its_rollback_has_taken_effect_is_caught(tmp_path, on_1_0, monkeypatch):
    monkeypatch.setattr(SequencePool, "copyable", lambda _, state: state)
    assert worst_error("qwen35", tmp_path) > 4 * ROUNDING


def test_rolling_back_a_state_that_a_pass_has_displaced_is_caught(tmp_path, on_1_0, monkeypatch):
    monkeypatch.setattr(SequencePool, "displaced_by", lambda *_: set())
    assert worst_error("qwen35", tmp_path) > 4 * ROUNDING


@pytest.mark.parametrize("is_broken", [False, True])
def test_a_device_whose_snapshots_are_wrong_falls_back_to_replays(is_broken, tmp_path, on_1_0, rollbacks, monkeypatch):
    def roll_back_wrongly(pool, states, on_pass=SequencePool.on_pass):
        """Leave the state of the frame's last row in place, as a kernel without snapshots would."""
        [state] = states
        if state.excess and pool.trim(state):
            stale = pool.take(state)
            pool.release(state)
            state.sequence = stale
        on_pass(pool, states)

    if is_broken:
        monkeypatch.setattr(SequencePool, "on_pass", roll_back_wrongly)
    with tiny_hybrid("qwen35", tmp_path) as model, model.chain() as chain:
        for span in chain:
            span.check_snapshots()
            assert span.replayer.rollback_rows == (0 if is_broken else MAX_SNAPSHOTS)
            span.context.worker.close()
            span.reserve(10).close()
            assert span.replayer.rollback_rows == (0 if is_broken else MAX_SNAPSHOTS), "a new worker has the same kernels"
    assert rollbacks == [True] * len(chain)


@pytest.mark.parametrize("has_snapshots", [False, True], ids=["wheel", "1.0, padded"])
def test_all_sessions_go_on_after_a_shared_pass_has_failed(has_snapshots, tmp_path, request, monkeypatch, fail_next_pass):
    """The pass of the outer two sessions displaces the state of the one between them."""
    if has_snapshots:
        request.getfixturevalue("on_1_0")
    else:
        monkeypatch.delenv(library.VARIABLE, raising=False)
    texts = np.random.default_rng(0).integers(90, size=(3, 40))

    def frame(session, start, stop):
        places = np.arange(start, stop)
        tokens, keep = texts[session, start:stop], start + 1 if has_snapshots else stop
        return TreeRows(sessions[session], places + 1, places, places, (), tokens, None, range(stop - start), keep=keep)

    with tiny_hybrid("qwen35", tmp_path) as model:
        (span := model.whole).preallocate(1 << 30)
        sessions = [span.reserve(40) for _ in texts]
        for session, text in enumerate(texts):
            prefill(span, text[:20], memory=sessions[session])
        for session in range(3):
            for start in (20, 21, 22):
                compute_alone(span, frame(session, start, start + 1))
        cells = span.manager.sequences.pool._cells.of_sequence
        first, _, last = sorted(range(3), key=lambda session: cells[sessions[session].branches.anchor.sequence])

        fail_next_pass()
        results = [
            each for group in span.compute([frame(first, 23, 26 - has_snapshots), frame(last, 23, 26)]) for each in group
        ]
        assert [type(result) for result in results] == [OutOfCapacity] * 2
        found = [compute_alone(span, frame(session, 23, 26)).scores for session in range(3)]
        np.testing.assert_allclose(found, [prefill(span, text[:26], 3) for text in texts], atol=ROUNDING)


def test_rounds_with_rejections_are_one_request_each_and_reuse_their_graph(tmp_path, on_1_0, monkeypatch):
    requests, ask = [], WorkerProcess.ask
    with tiny_hybrid("qwen35", tmp_path) as model:
        (span := model.whole).preallocate(1 << 30)
        with closing(span.reserve(200)) as kv_cache:
            prefill(span, [1] * 20, memory=kv_cache)
            before, parent, depth, freed, steps = span.graph_counts(), 20, 20, (), np.arange(4)
            monkeypatch.setattr(WorkerProcess, "ask", lambda *given, **fields: requests.append(given) or ask(*given, **fields))
            for number, first in enumerate(range(21, 101, 4)):
                parents = np.array([parent, *range(first, first + 3)])
                compute_alone(
                    span, TreeRows(kv_cache, first + steps, parents, depth + steps, freed, steps, None, range(4), keep=first)
                )
                parent, depth, freed = first + number % 4, depth + 1 + number % 4, range(first + number % 4 + 1, first + 4)
            assert len(requests) == 20
            after = span.graph_counts()
    assert (after.passes - before.passes, after.reused - before.reused) == (20, 19)
