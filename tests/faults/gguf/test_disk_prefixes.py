"""The prefix cache on disk with recurrent states."""

import numpy as np
import pytest

from dsd_core.backends.llama_cpp.span import LlamaSpan
from tests.core.backends.llama_cpp.recurrent.tiny_hybrid import tiny_hybrid
from tests.node.stage.disk.restarts import Machines

FAMILIES = ("qwen35", "nemotron_h", "lfm2", "mamba2", "kimi-linear", "glm5-next", "deepseek4", "qwen4exp")
TEXT = np.random.default_rng(0).integers(32, 127, 720).tolist()


@pytest.mark.parametrize("family", FAMILIES)
async def test_a_hybrid_continues_from_the_disk_without_a_replay_and_writes_only_new_blocks(family, tmp_path, monkeypatch):
    positions, run = [], LlamaSpan._run

    def recorded(span, planned, frames):
        positions.extend(row.position for row in planned.rows)
        run(span, planned, frames)

    monkeypatch.setattr(LlamaSpan, "_run", recorded)
    with tiny_hybrid(family, tmp_path) as model:
        machines = Machines(model, model.halves, tmp_path)
        await machines.ask(TEXT[:600])
        written_at = {path: path.stat().st_mtime_ns for path in machines.files("*.block")}
        positions.clear()
        result = await machines.ask(TEXT)
        first_computed = min(positions)
        errors = model.log_prob_errors(TEXT, result)
        can_restore = model.source.cutter.family.can_restore
    assert np.median(errors) < 0.02, errors
    assert (result.stats.cached_tokens, first_computed) == ((576, 576) if can_restore else (0, 0))
    assert all(path.stat().st_mtime_ns == mtime for path, mtime in written_at.items() if path.exists())
