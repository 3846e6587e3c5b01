"""The graphs, launches and copies of decode passes on llama.cpp 1.0, mostly on a virtual GPU. The weights are random."""

import json
import sys
from contextlib import closing, contextmanager
from textwrap import dedent

import numpy as np
import pytest

from dsd_core.wire.hidden import DType, HiddenStates
from dsd_engine.llama_cpp.ipc.bfloat16 import from_bfloat16
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.source import find
from dsd_engine.model.interface import Taps, TreeRows, compute_alone
from dsd_engine.model.output_error import values_of
from testbed.emulation.virtual_gpu.card import CardSpec
from testbed.emulation.virtual_gpu.machine import Machine, MachineSpec, build_backend
from tests.engine.weights.gguf.tiny_models import write
from tests.faults.gguf.test_newer_release import _on_1_0, python  # noqa: F401  # a fixture

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="not applicable: the virtual GPU")

ROOMY, FULL = CardSpec(4, computes=True), CardSpec(0.45, computes=True, driver_bytes=0)
NEVER_REUSED = {"llama4", "mistral-large4"}
"""llama.cpp reuses no graph that scales attention by the position."""


@pytest.fixture(scope="module")
def backend(tmp_path_factory):
    return build_backend(tmp_path_factory.mktemp("backend"), library.find())


@pytest.fixture
def spans(backend, tmp_path):
    """Return a context manager that yields a card, a span on it, and the same span on the CPU."""

    @contextmanager
    def load(family, layers=None, card=ROOMY, in_worker=""):
        machine = Machine(tmp_path / "machine", MachineSpec((card,)), backend)
        if in_worker:
            (tmp_path / "sitecustomize.py").write_text(dedent(in_worker))
            machine.environment["PYTHONPATH"] = f"{tmp_path}:{machine.environment['PYTHONPATH']}"
        source = find(str(write(family, tmp_path / "tiny.gguf")))
        layers = layers or range(source.shape.num_layers)
        with (
            machine.entered(),
            closing(source.runtime("auto").load(layers)) as gpu,
            closing(source.runtime("cpu").load(layers)) as cpu,
        ):
            for span in (gpu, cpu):
                span.preallocate(1 << 24)
            yield machine.card, gpu, cpu

    return load


class Rounds:
    """A session after its prompt, of whose frames the tip and one draft are committed."""

    def __init__(self, span, capacity=100):
        self._span, self._kv_cache = span, span.reserve(capacity)
        steps = np.arange(12)
        compute_alone(span, TreeRows(self._kv_cache, steps + 1, steps, steps, (), steps, None, [11]))
        self._frame, self._depth = [12], 11

    def frame(self, rows, taps=None):
        accepted, freed, steps = self._frame[:2], self._frame[2:], np.arange(rows)
        ids = self._frame[-1] + 1 + steps
        self._frame, self._depth = ids.tolist(), self._depth + len(accepted)
        parents, positions = np.array([accepted[-1], *ids[:-1]]), self._depth + steps
        return TreeRows(self._kv_cache, ids, parents, positions, freed, ids % 90, None, range(rows), taps, keep=self._frame[0])

    def compute(self, rows, taps=None):
        return compute_alone(self._span, self.frame(rows, taps))


def assert_close(found, expected):
    np.testing.assert_allclose(found, expected, atol=0.01 * abs(expected).max())


def test_every_family_reuses_its_graph_and_has_kv_rows_if_it_can_use_them(tmp_path):
    found = json.loads(python("-m", "tests.faults.gguf.reuse_process", tmp_path).stdout)
    assert {family for family, work in found.items() if work["new_graphs"] > 1} == NEVER_REUSED
    assert not [family for family, work in found.items() if work["has_kv_rows"] != work["can_use_kv_rows"]]


def test_a_hybrids_group_reuses_its_graph_once_its_states_are_neighbours(spans):
    with spans("qwen35") as (_, gpu, cpu):
        groups = {span: [Rounds(span) for _ in range(3)][::2] for span in (gpu, cpu)}
        before = gpu.graph_counts()
        for _ in range(10):
            [together] = gpu.compute([session.frame(3) for session in groups[gpu]])
            for output, session in zip(together, groups[cpu], strict=True):
                assert_close(output.scores, session.compute(3).scores)
        after = gpu.graph_counts()
    assert (after.passes - before.passes, after.reused - before.reused) == (10, 8)


def test_the_piece_before_an_exit_keeps_its_id_as_long_as_its_graph(spans):
    with spans("qwen35", range(4)) as (card, gpu, _):
        session = Rounds(gpu)
        card.reset_counts()
        for rows in (3, 3, 3, 2, 2, 3):
            session.compute(rows)
        assert [each.has_known_ids for each in card.counts().passes] == [False, True, True, False, True, False]


@pytest.mark.parametrize("family", ["qwen35", "qwen4exp", "glm5-next"])
def test_a_later_stage_does_not_pause_for_the_views_before_its_entry(spans, family):
    with spans(family, range(4, 8)) as (card, gpu, cpu):
        steps, noise = np.arange(3), np.random.default_rng(0).standard_normal((3, gpu.hidden_size), np.float32)
        hidden = HiddenStates(DType.FLOAT32, 3, gpu.hidden_size, noise.tobytes())
        launches = card._log.read_text().count("graph ")  # A model without RoPE has no counted passes.
        frames = {span: TreeRows(span.reserve(3), steps + 1, steps, steps, (), steps, hidden, range(3)) for span in (gpu, cpu)}
        assert_close(*(values_of(compute_alone(span, rows)) for span, rows in frames.items()))
        assert card._log.read_text().count("graph ") == launches + 1


@pytest.mark.parametrize(
    ("family", "layers", "spec", "launches"),
    [("llama", None, ROOMY, 1), ("qwen35", range(4), ROOMY, 1), ("gemma4", range(4), ROOMY, 1), ("llama", None, FULL, 4)],
)
def test_taps_do_not_pause_a_gpu_that_has_memory_for_them(spans, family, layers, spec, launches):
    with spans(family, layers, spec) as (card, gpu, cpu):
        sessions = Rounds(gpu), Rounds(cpu)
        card.reset_counts()
        for taps in ((1, 2, 3), (1, 2, 3), (2,)):
            assert_close(*(from_bfloat16(session.compute(3, Taps(taps)).taps.data) for session in sessions))
        assert [each.graphs for each in card.counts().passes] == [launches, launches, min(launches, 2)]


@pytest.mark.parametrize(
    ("family", "spec"), [*((family, ROOMY) for family in ("qwen35", "qwen4exp", "glm5-next", "nemotron_h")), ("qwen35", FULL)]
)
def test_a_long_frame_after_a_rollback_leaves_the_state_on_a_gpu_that_has_memory_for_it(spans, family, spec):
    with spans(family, card=spec) as (card, gpu, cpu):
        sessions = Rounds(gpu), Rounds(cpu)
        card.reset_counts()
        for rows in (4, 12) * 4:
            assert_close(*(session.compute(rows).scores for session in sessions))
        counts = card.counts()
    assert bool(counts.down.states.count) == bool(counts.up.states.count) == (spec is FULL)


def test_a_stage_with_an_exit_searches_nothing_in_a_reused_graph_and_works_during_its_pass(spans, tmp_path):
    log = tmp_path / "calls"
    code = f"""
        import sys
        from dsd_engine.llama_cpp.worker.context import _Span
        compute, create = _Span.compute, _Span.__init__

        def during_pass():
            pass

        def logged(*given):
            calls = []
            sys.setprofile(lambda frame, event, _: event == "call" and calls.append(frame.f_code.co_name))
            reply = compute(*given)
            sys.setprofile(None)
            with open({str(log)!r}, "w") as file:
                print(*calls, file=file)
            return reply

        _Span.compute, _Span.__init__ = logged, lambda span, library, *_: create(span, library, during_pass)
    """
    with spans("qwen35", range(4), in_worker=code) as (_, gpu, _):
        session = Rounds(gpu)
        for _ in range(2):
            session.compute(3)
        calls = log.read_text().split()
    steps = [call for call in calls if call in ("_search", "_cut", "launch", "wait", "during_pass", "_download")]
    assert steps == ["launch", "launch", "during_pass", "_download"], "the first launch is the CPU's embedding"
    assert len(calls) <= 45
