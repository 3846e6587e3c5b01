"""The memory that a node leaves for its machine's second node. Only the headers of the models exist."""

from dataclasses import replace

import pytest

from dsd_core.errors import ModelNotFound, OutOfCapacity, UsageError
from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.loader import embedded_gguf
from dsd_engine.model.memory_options import MemoryOptions
from dsd_node.placement.second_model import require_second_model, served_name, with_second_model
from dsd_node.sizing import SECOND_CONTEXT_TOKENS, SESSIONS, Sizing
from tests.node.placement.home_models import qwen3_8b, qwen3_drafter
from tests.node.placement.test_homes import CARD_12, GIB, pc, plan_of

MACHINES = {"GPU": pc(30, CARD_12), "CPU": pc(12)}


@pytest.fixture
def small(tmp_path, monkeypatch):
    def runtime(model, device):
        chosen = next(each for each in MACHINES["GPU"].devices if each.name == device)
        return GgufRuntime(chosen, model.shape, model.weights, model.cutter)

    monkeypatch.setattr(GgufModel, "runtime", runtime)
    (tmp_path / "small").mkdir()
    return qwen3_drafter(tmp_path / "small")


def planned(model, machine, second, memory=None):
    return plan_of(model, machine, Sizing(options=MemoryOptions(budget=memory), second_model=str(second)))


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize("memory", [None, 9 * GIB])
@pytest.mark.parametrize("machine", MACHINES.values(), ids=MACHINES)
def test_the_two_plans_share_the_memory_and_the_second_has_its_context(machine, memory, small, tmp_path):
    alone = planned(qwen3_8b(tmp_path), machine, small, memory)
    beside = with_second_model(alone)
    require_second_model(beside)
    assert beside.memory + beside.reserved == alone.memory
    assert beside.planner.hardware.fast_bytes + beside.reserved == alone.planner.hardware.fast_bytes

    sizing = Sizing(SECOND_CONTEXT_TOKENS // SESSIONS, SESSIONS, MemoryOptions(budget=beside.second.memory))
    second = plan_of(small, replace(machine, wanted=beside.second.device), sizing)
    estimate = second.estimate(second.all_layers)
    assert SECOND_CONTEXT_TOKENS <= estimate.context < 2 * SECOND_CONTEXT_TOKENS
    assert not estimate.spills


def test_a_later_plan_does_not_count_the_loaded_models_twice(small, tmp_path):
    model = qwen3_8b(tmp_path)
    first = with_second_model(planned(model, MACHINES["GPU"], small))
    card, cpu = MACHINES["GPU"].devices
    filled = replace(MACHINES["GPU"], devices=(replace(card, free_bytes=GIB // 2), cpu))
    later = with_second_model(planned(model, filled, small).with_memory_of(first))
    assert (later.memory, later.second, later.planner.hardware) == (first.memory, first.second, first.planner.hardware)


def test_a_second_model_that_is_missing_too_large_or_the_swarms_own_is_refused(small, tmp_path):
    model = qwen3_8b(tmp_path)
    for second, memory, error in ((tmp_path / "no.gguf", None, ModelNotFound), (small, GIB, OutOfCapacity)):
        alone = planned(model, MACHINES["GPU"], second, memory)
        beside = with_second_model(alone)
        assert (beside.second, beside.memory) == (None, alone.memory), "the swarm's model serves on without it"
        with pytest.raises(error):
            require_second_model(beside)
    with pytest.raises(UsageError, match="is the swarm's own model"):
        require_second_model(with_second_model(planned(small, MACHINES["GPU"], small)))


@pytest.mark.parametrize(
    ("typed", "served"),
    [
        ("smollm2", "smollm2"),
        ("qwen2.5-coder-1.5b", "ggml-org/Qwen2.5-Coder-1.5B-Q8_0-GGUF:Q8_0"),
        ("hf.co/org/coder:Q8_0", "org/coder:Q8_0"),
        ("https://huggingface.co/org/coder/blob/main/coder.gguf", "org/coder:coder.gguf"),
        ("https://ollama.com/library/coder:1.5b", "ollama:coder:1.5b"),
        ("dsd-embedded-drafter", "dsd-embedded-drafter:F32"),
    ],
)
def test_the_first_node_names_the_second_model_as_its_node_does(typed, served, monkeypatch):
    """Gateways match the two names. Otherwise the model never counts as ready, and a request may switch to it."""
    monkeypatch.setattr(embedded_gguf, "has_torch", lambda: False)
    assert served_name(typed) == served
