"""The memory cost of Gemma 4 26B's draft head. Only headers exist, with the published dimensions."""

import numpy as np
import pytest

from dsd_core.planning.memory.memory_plan import CONVERSATIONS_SHARE
from dsd_core.planning.memory.objective import TARGET_CONTEXT
from dsd_engine.weights.gguf.draft_heads import MASK_TOKEN, plan_head
from dsd_engine.weights.gguf.format import TensorShape, encode, lay_out
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Weights
from tests.engine.weights.gguf.real_sizes import attention, mlp
from tests.node.placement.home_models import Q8_0, gemma4_26b
from tests.node.placement.test_homes import pc, plan_of


def dflash_head(plan, path):
    """Four of its five layers slide over 2,048 tokens."""
    settings, shapes = attention(2816, 32, 8, 128)
    settings |= {"block_count": 5, "block_size": 16, "target_layers": np.array([2, 7, 12, 18, 23, 28], np.int32)}
    settings |= {"attention.sliding_window": 2048, "attention.sliding_window_pattern": np.arange(5) < 4}
    metadata = {f"dflash.{key}": value for key, value in settings.items()} | {"general.architecture": "dflash", MASK_TOKEN: 4}
    layers = {f"blk.{layer}.{name}": shape for layer in range(5) for name, shape in (shapes | mlp(2816, 5632)).items()}
    tensors = {f"{name}.weight": TensorShape(Q8_0, shape) for name, shape in (layers | {"fc": (6 * 2816, 2816)}).items()}
    layout = lay_out({key: encode(value) for key, value in metadata.items()}, tensors)
    with path.open("wb") as file:
        file.write(layout.header)
        file.truncate(layout.nbytes)
    return plan_head(Weights.of([LocalFile.open(path)]), plan.source.weights, plan.source.cutter)


def test_the_heads_memory_does_not_grow_with_the_context(tmp_path):
    plan = plan_of(gemma4_26b(tmp_path), pc(60))
    runtimes = plan.runtime.with_head(dflash_head(plan, tmp_path / "head.gguf")), plan.runtime
    short, long = (-np.diff([each.size(tokens).span_bytes(plan.all_layers) for each in runtimes]) for tokens in (8192, 262_144))
    assert short == long < 0.8e9


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize(("gib", "start"), [(23.2, 0), (15.2, 15), (11.2, 18), (19.2, 0)])
def test_the_head_comes_before_a_context_that_no_agent_needs(gib, start, tmp_path):
    plan, span = plan_of(gemma4_26b(tmp_path), pc(28, ("cuda", gib, 800))), range(start, 30)
    stage = plan.expecting_head(plan.runtime.with_head(dflash_head(plan, tmp_path / "head.gguf"))).stage_planner.plan(span)
    assert stage.has_head
    assert TARGET_CONTEXT <= stage.context <= plan.estimate(span).context / (1 - CONVERSATIONS_SHARE)
