"""A node's speed test beside a program that keeps its core busy."""

import os
import sys
from contextlib import closing

import pytest

from dsd_engine.model.interface import core_times
from dsd_node.stage import synthetic_pass
from testbed.processes import spawn
from tests.engine.llama_cpp.tiny_models import Chain
from tests.engine.weights.gguf import tiny_models

pytestmark = pytest.mark.skipif(not os.path.exists("/proc/self/schedstat"), reason="not applicable: Linux's scheduler")

PASSES, ROWS = 200, 32


def test_synthetic_passes_leave_out_the_time_that_another_program_had_the_core(tmp_path, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    elapsed, uncontended_seconds = [], synthetic_pass.uncontended_seconds

    def noting_elapsed(seconds, before, after):
        elapsed.append(seconds)
        return uncontended_seconds(seconds, before, after)

    monkeypatch.setattr(synthetic_pass, "uncontended_seconds", noting_elapsed)
    chain = Chain(tiny_models.write("qwen3", tmp_path / "model.gguf"))
    with closing(chain), spawn([sys.executable, "-c", "while True: pass"]) as busy:
        (span,) = chain.spans
        for pid in (busy.pid, span.context.worker.pid):
            os.sched_setaffinity(pid, {min(os.sched_getaffinity(0))})
        before = core_times(span)
        reported = sum(synthetic_pass.time_synthetic_pass(span, ROWS) for _ in range(PASSES))
        waited = core_times(span).waiting - before.waiting
    assert waited > 0
    assert 0 < sum(elapsed) - reported <= waited + 1e-6
