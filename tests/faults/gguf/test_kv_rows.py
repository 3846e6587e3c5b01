"""Which KV cells the passes of several sessions read, with the pinned wheel and with llama.cpp 1.0. The weights are random.

The library of the emulated GPUs counts them in the graphs that llama.cpp computes, at a microsecond per row and cell.
"""

import asyncio
import sys
from contextlib import closing

import numpy as np
import pytest

from dsd_core.speculation import frames
from dsd_core.speculation.stage_tree import StageTree
from dsd_engine.llama_cpp.native import library
from dsd_engine.model.interface import skippable_cells
from dsd_node.stage import groups
from dsd_node.stage.scheduler import Scheduler
from testbed.emulation.device_time import Gpus
from testbed.emulation.gpu_profiles import ATTENTION_CELLS, Profile
from tests.engine.llama_cpp.tiny_models import LAYERS, VOCABULARY, Chain, Frame, load, rows_of, write_model
from tests.faults.gguf.source_build import library_1_0

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="not applicable: LD_PRELOAD")

SESSIONS, DEPTH, CELLS = 4, 240, 256
"""llama.cpp rounds a session's tokens up to so many cells."""
CHAIN, SHORT_CHAIN, TREE = (0, 1, 2, 3), (0, 1), (0, 1, 1, 2)
"""The parent of each row of a frame, counted from the prompt's last token."""
FREE = {1: 0, 2: 0}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return write_model(tmp_path_factory.mktemp("kv-rows") / "tiny.gguf", "llama")


@pytest.fixture
def on_1_0(monkeypatch):
    monkeypatch.setenv(library.VARIABLE, str(library_1_0()))


@pytest.fixture
def group_pass(model, tmp_path, monkeypatch):
    """Return a function that computes frames of two of four deep sessions. It returns the cells per row, and the logits."""
    attention = {rows: rows * ATTENTION_CELLS / 1000 for rows in (1, 2)}
    environment, log = Gpus(Profile(0, FREE, FREE), LAYERS, attention=attention).install(tmp_path)
    (tmp_path / "free-prefill").touch()

    def compute(*shapes):
        with monkeypatch.context() as patch:
            for name, value in (environment | {"DEVICE": str(tmp_path / "gpu"), "IS_STAGE": "1"}).items():
                patch.setenv(name, value)
            chain = Chain(model, deterministic=True)
        with closing(chain):
            sessions = [prefilled(chain, seed) for seed in range(SESSIONS)]
            logits = chain.compute(*(frame_of(session, shape) for session, shape in zip(sessions[1::2], shapes, strict=True)))
        last = log.since(0)[-1]
        assert last.rows == sum(map(len, shapes))
        return round(1e6 * last.device_seconds / last.rows), np.concatenate(logits)

    return compute


def prefilled(chain, seed):
    session, tokens = chain.open(CELLS), np.random.default_rng(seed).integers(VOCABULARY, size=DEPTH)
    chain.compute(Frame(session, range(1, DEPTH + 1), range(DEPTH), tokens, asked=[]))
    return session


def frame_of(session, shape):
    return Frame(session, range(DEPTH + 1, DEPTH + 1 + len(shape)), [DEPTH + row for row in shape], range(len(shape)))


def skippable(span, kv_cache):
    rows = rows_of(frame_of([kv_cache], CHAIN), 0, None)
    rows.positions += DEPTH
    return skippable_cells(span, rows)


@pytest.mark.usefixtures("on_1_0")
@pytest.mark.parametrize(("other", "sessions_read"), [(CHAIN, 1), (SHORT_CHAIN, 2), (TREE, 2)])
def test_1_0_reads_a_sessions_own_cells_for_equal_chains_and_else_the_groups(group_pass, monkeypatch, other, sessions_read):
    cells, logits = group_pass(CHAIN, other)
    monkeypatch.setenv("LLAMA_KV_ROWS_DISABLE", "1")
    all_cells, expected = group_pass(CHAIN, other)
    assert (cells, all_cells) == (sessions_read * CELLS, SESSIONS * CELLS)
    np.testing.assert_array_equal(logits, expected)


def test_the_pinned_wheel_reads_all_cells_and_offers_none_to_skip(group_pass, model, monkeypatch):
    monkeypatch.setenv(library.VARIABLE, str(library.packaged_libraries()[0]))
    assert group_pass(CHAIN, CHAIN)[0] == SESSIONS * CELLS
    with closing(Chain(model)) as chain:
        assert skippable(chain.spans[0], prefilled(chain, 0)[0]) == 0


@pytest.mark.usefixtures("on_1_0")
def test_cells_are_skippable_unless_another_running_session_shares_them(model):
    with closing(Chain(model)) as chain:
        [span], [source] = chain.spans, prefilled(chain, 0)
        assert skippable(span, source) == DEPTH
        copy = span.copy(source, range(1, 201), CELLS)
        assert skippable(span, source) == skippable(span, copy) == DEPTH - 200
        span.keep(source, range(1, DEPTH + 1))
        assert skippable(span, copy) == DEPTH


@pytest.mark.usefixtures("on_1_0")
async def test_a_stage_asks_for_chains_once_its_group_is_deep(model, monkeypatch):
    monkeypatch.setattr(groups, "MIN_SKIPPED_CELLS", 12)
    first, last = load(model, 2)
    last.close()

    async def wants_chains(scheduler, tree, kv_cache, tip):
        rows = tuple(frames.FrameRow(row + 1, row, token=1) for row in range(tip, tip + 4))
        tree.register(frame := frames.Frame(rows, tip, groups=1, wanted_rows=4))
        return (await scheduler.compute(tree, kv_cache, frame, None, None)).sharing.wants_chains

    with closing(Scheduler(first)) as scheduler:
        sessions = [(StageTree(CELLS), await scheduler.reserve(CELLS)) for _ in range(2)]
        wishes = {}
        for tip in range(0, 24, 4):  # On a busy host, free-running sessions would drift apart.
            wishes[tip] = await asyncio.gather(*(wants_chains(scheduler, *session, tip) for session in sessions))
    assert (wishes[4], wishes[16]) == ([False, False], [True, True])
