"""Each shape of a pass keeps its own graph on a virtual GPU, which knows graphs as CUDA does. The weights are random."""

from dataclasses import replace

import pytest

from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.ipc.requests import UseGraphKeys
from dsd_engine.llama_cpp.worker.graph_keys import MAX_SHAPES
from dsd_engine.model.load_attempt import LoadAbandoned, LoadAttempt
from tests.faults.gguf.test_decode_work import FULL, ROOMY, Rounds, assert_close, backend, pytestmark, spans  # noqa: F401
from tests.faults.gguf.test_newer_release import _on_1_0  # noqa: F401

FAULTY_WORKER = """
import os
from dsd_engine.llama_cpp.worker import graph_keys
from dsd_engine.llama_cpp.worker.graph_runner import GraphSplit
{}
"""
FAULTS = {
    "failed (llama.cpp ended": "graph_keys.ShapeKeys.node_for = lambda *_: os.abort()",
    "differ from plain ones": (
        "GraphSplit._cut = lambda own, start, stop, cut=GraphSplit._cut: cut(own, start, stop // 2 if own._keys else stop)"
    ),
}


def replays_in_turns(card, gpu, cpu, rounds=4):
    """Let two sessions take turns, compare them with the CPU, and return whether each pass was replayed."""
    pairs = [(Rounds(gpu), Rounds(cpu)) for _ in range(2)]
    card.reset_counts()
    for pair in pairs * rounds:
        assert_close(*(session.compute(3).scores for session in pair))
    return [each.is_replayed for each in card.counts().passes]


def test_two_sessions_in_turn_replay_from_their_third_round(spans):  # noqa: F811
    with spans("qwen35") as (card, gpu, cpu):
        assert replays_in_turns(card, gpu, cpu) == [False] * 4 + [True] * 4
        assert not gpu.graph_fault


@pytest.mark.parametrize(("family", "layers"), [("llama", None), ("qwen35", None), ("qwen35", range(4))])
def test_each_size_of_a_frame_replays_from_its_third_pass(spans, family, layers):  # noqa: F811
    with spans(family, layers) as (card, gpu, _):
        session = Rounds(gpu)
        card.reset_counts()
        for rows in (3, 4) * 4:
            session.compute(rows)
        assert [each.is_replayed for each in card.counts().passes] == [False] * 4 + [True] * 4


@pytest.mark.parametrize(("shapes", "is_replayed"), [(MAX_SHAPES, True), (MAX_SHAPES + 1, False)])
def test_only_so_many_shapes_keep_their_graphs(spans, shapes, is_replayed):  # noqa: F811
    with spans("llama") as (card, gpu, _):
        session = Rounds(gpu, capacity=200)
        for _ in range(3):
            card.reset_counts()
            for rows in range(3, 3 + shapes):
                session.compute(rows)
        assert {each.is_replayed for each in card.counts().passes} == {is_replayed}


def test_the_keys_outlast_a_resize_and_a_restart_of_the_worker(spans):  # noqa: F811
    with spans("qwen35") as (card, gpu, cpu):
        gpu.context.worker.end("a test has ended it")
        gpu.reserve(1).close()
        gpu.preallocate(1 << 24)
        assert replays_in_turns(card, gpu, cpu)[-1]


@pytest.mark.parametrize("spec", [FULL, replace(ROOMY, backend="Vulkan")], ids=["a full card", "Vulkan"])
def test_there_are_no_keys_without_cuda_or_without_memory_for_the_graphs(spans, spec):  # noqa: F811
    with spans("qwen35", card=spec) as (card, gpu, cpu):
        assert not any(replays_in_turns(card, gpu, cpu))


@pytest.mark.parametrize("cause", FAULTS)
def test_a_span_whose_keys_fail_their_self_test_warns_and_runs_without(spans, caplog, cause):  # noqa: F811
    with spans("qwen35", in_worker=FAULTY_WORKER.format(FAULTS[cause])) as (card, gpu, cpu):
        assert cause in gpu.graph_fault
        assert caplog.text.count("passes that keep their CUDA graphs") == 1
        assert not any(replays_in_turns(card, gpu, cpu))
        session = Rounds(gpu)
        for _ in range(3):
            session.compute(3)
        assert card.counts().passes[-1].is_replayed


def test_a_load_that_is_abandoned_during_the_self_test_does_not_blame_the_keys(spans, caplog, monkeypatch):  # noqa: F811
    attempt, ask = LoadAttempt(), WorkerProcess.ask

    def abandon_and_ask(worker, kind, *arrays, **fields):
        if kind == UseGraphKeys.KIND:
            attempt.abandon()
        return ask(worker, kind, *arrays, **fields)

    monkeypatch.setattr(WorkerProcess, "ask", abandon_and_ask)
    with pytest.raises(LoadAbandoned):
        attempt.run(spans("qwen35").__enter__)
    assert "self-test" not in caplog.text
