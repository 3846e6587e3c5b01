"""A head's catch-up pass ends after its last write to the KV cache. `test_head_families.py` compares all heads' drafts."""

from contextlib import closing
from itertools import pairwise

import numpy as np
import pytest

from dsd_engine.model.memory_options import MemoryOptions
from testbed.emulation.virtual_gpu.card import CardSpec
from testbed.emulation.virtual_gpu.counts import Role
from testbed.emulation.virtual_gpu.machine import MachineSpec
from tests.engine.llama_cpp.heads.tiny_heads import LAYERS, TEXT, all_logits, feed, headed_model, inputs_of

WHOLE_CATCH_UP = """
from dsd_engine.llama_cpp.worker.heads.catch_up import CatchUpPasses
CatchUpPasses.compute = lambda _, split: split.finish()
"""
"""Makes a worker compute all of a catch-up pass."""
HEADS_EXPERTS_ON_HOST = """
from dsd_engine.llama_cpp.worker.tensor_placement import TensorPlacement
def place(own, calls, devices, fields, place=TensorPlacement.__init__):
    place(own, calls, devices, {**fields, "host_experts": 99})
TensorPlacement.__init__ = place
"""
"""Divides the head's graph among the devices, as an operation would that the GPU lacks."""


def drafts_in_rounds(span, inputs):
    """Return the head's logits for two steps after a prompt of 35 inputs, and after each of two rounds."""
    logits = []
    with closing(span.reserve(len(inputs) + 1)) as kv_cache:
        for start, stop in pairwise((0, 35, 37, len(inputs))):
            feed(span.draft_head, kv_cache, inputs[start:stop])
            first = all_logits(span.draft_head, kv_cache)
            logits += [first, all_logits(span.draft_head, kv_cache, int(first.argmax()))]
    assert np.isfinite(np.max(logits, axis=1)).all()
    return np.array(logits)


@pytest.mark.parametrize(("case", "cpu_moe"), [("mtp-qwen35", False), ("mtp-qwen35moe", True)])
def test_a_gpu_gets_neither_the_attention_nor_the_experts_of_a_catch_up_pass(rig, tmp_path, case, cpu_moe):
    machine = rig.machine(MachineSpec((CardSpec(4, computes=True),)))

    def run(in_worker):
        machine.patch_workers(HEADS_EXPERTS_ON_HOST + in_worker)
        with machine.entered():
            runtime = model.source.runtime("auto").with_head(model.head).with_memory(MemoryOptions(cpu_moe=cpu_moe))
            with closing(runtime.load(range(LAYERS))) as span:
                machine.card.reset_counts()
                drafts, counts = drafts_in_rounds(span, inputs), machine.card.counts()
        return drafts, [each for each in counts.passes_of(Role.HEAD) if not each.logits], counts.up.weights.nbytes

    with headed_model(case, tmp_path) as model:
        inputs = inputs_of(model.whole, model.whole.reserve(40), TEXT[:40])
        drafts, passes, uploaded = run("")
        whole_drafts, whole_passes, whole_uploaded = run(WHOLE_CATCH_UP)
    np.testing.assert_array_equal(drafts, whole_drafts)
    assert [(each.cells, each.graphs) for each in passes] == [(0, 1)] * 3
    assert all(each.cells for each in whole_passes)
    assert (uploaded, bool(whole_uploaded)) == (0, cpu_moe)
