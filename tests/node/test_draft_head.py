"""The choice of a node's draft head. `tests/faults/gguf/test_draft_head_option.py` starts real nodes."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from dsd_core.errors import InvalidSpan, OutOfCapacity
from dsd_engine.llama_cpp import head_source
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import find
from dsd_node.draft_head import load_with_head
from dsd_node.placement.serving_plan import ServingPlan
from tests.engine.llama_cpp.heads.tiny_heads import SPANS, eagle3_for, header_only_target
from tests.engine.llama_cpp.tiny_models import PROCESSOR

TARGET = header_only_target()


@pytest.fixture
def plan(tmp_path, monkeypatch):
    monkeypatch.setattr(head_source, "WorkerProcess", Mock())
    model = find(str(TARGET.write(tmp_path / "tiny.gguf")))
    runtime = GgufRuntime(PROCESSOR, model.shape, model.weights, model.cutter)
    return ServingPlan(model, runtime, runtime.size(512), 1 << 40)


@pytest.fixture
def eagle3(tmp_path):
    return str(eagle3_for(TARGET).write(tmp_path / "head.gguf"))


def kind_loaded(plan, layers, name):
    return load_with_head(lambda chosen, _: chosen.runtime.head and chosen.runtime.head.file.kind, plan, layers, name)


def test_only_the_last_stage_loads_a_head(plan, eagle3):
    assert [kind_loaded(plan, SPANS[-1], name) for name in ("auto", "off", eagle3)] == ["mtp", None, "eagle3"]
    assert [kind_loaded(plan, SPANS[0], name) for name in ("auto", "off", eagle3)] == [None] * 3


def test_without_memory_an_automatic_head_is_left_out_and_a_named_one_refused(plan, eagle3, caplog):
    tight = replace(plan, memory=plan.size.span_bytes(SPANS[-1]))
    assert kind_loaded(tight, SPANS[-1], "auto") is None
    [line] = caplog.messages
    assert line.startswith("serving without the draft head: the draft head needs ")
    assert line.endswith("serve fewer layers, or free some memory")
    limited = replace(tight, sizing=replace(tight.sizing, options=replace(tight.sizing.options, budget=tight.memory)))
    with pytest.raises(OutOfCapacity, match="raise --memory"):
        kind_loaded(limited, SPANS[-1], eagle3)


def test_invalid_layers_are_not_blamed_on_the_head(plan, caplog):
    with pytest.raises(InvalidSpan):
        load_with_head(lambda chosen, layers: chosen.runtime.load(layers), plan, range(6, 6), "auto")
    assert not caplog.messages
