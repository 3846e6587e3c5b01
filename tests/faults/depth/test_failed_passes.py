"""No value of a failed pass or copy leaves a worker. The virtual GPU fails as Metal does: it only logs an error."""


import numpy as np
import pytest

from dsd_core.errors import PeerLost, UsageError
from dsd_engine.llama_cpp.head_source import find_head
from dsd_engine.loader.find import find_model
from dsd_engine.model.interface import TreeRows, compute_alone
from dsd_engine.weights import toy_model
from testbed.emulation.virtual_gpu.card import CardSpec
from testbed.emulation.virtual_gpu.machine import MachineSpec
from tests.engine.weights.gguf import tiny_models
from tests.swarm_client import swarm_client
from tests.virtual_gpu import span_on

METAL = MachineSpec((CardSpec(4, "MTL", computes=True),))
QUESTION = "Question: Mia has 12 shells. She finds 7 more. How many shells does Mia have?\nAnswer:"
DRAFTS = {"speculation": "blocking", "lookahead": 3}
FAILED = "the GPU failed a pass"


class Toy:
    """The toy model on the machine's GPU, for `InProcessSwarm.start`."""

    def __init__(self, *, has_head):
        self.source = find_model(f"{toy_model.TARGET_NAME}:Q8_0")
        self._has_head = has_head

    def __str__(self):
        return self.source.name

    def runtime(self, device="auto"):
        runtime = self.source.runtime("metal")
        return runtime.with_head(find_head(toy_model.HEAD_NAME, self.source, runtime.cutter)) if self._has_head else runtime


@pytest.fixture
def machine(rig):
    machine = rig.machine(METAL)
    machine.card.set_time_scale(0)
    with machine.entered():
        yield machine


def rows_of(kv_cache, start, stop):
    places = np.arange(start, stop)
    return TreeRows(kv_cache, places + 1, places, places, (), places, None, [len(places) - 1])


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("has_head", "drafter", "options", "graphs"),
    [
        (False, "none", {"speculation": "off"}, (1, 14, 19, 20)),
        (True, "none", {**DRAFTS, "head_drafts": "only"}, range(8, 20, 2)),
        (False, f"{toy_model.DRAFTER_NAME}:Q8_0", DRAFTS, (2, 3)),
    ],
    ids=["stages", "head", "drafter"],
)
async def test_the_answer_is_exact_whichever_graph_fails(machine, new_swarm, has_head, drafter, options, graphs):
    model = Toy(has_head=has_head)
    for layers in (range(4), range(4, 8)):
        await new_swarm.start(model, layers)

    async def answer(failing_graph):
        async with swarm_client(new_swarm.addresses, str(model), drafter, audit=None, memory_of_answers=False) as client:
            machine.card.fail_graph(failing_graph)
            return (await client.generate(QUESTION, max_new_tokens=24, temperature=0, **options)).text

    expected = await answer(0)
    assert "12 + 7 = 19" in expected
    for number in graphs:
        assert await answer(number) == expected
        assert not machine.card.has_pending_failure


def test_no_graph_of_a_hybrids_pass_hides_the_failure_of_the_one_before(machine, tmp_path):
    """llama.cpp cuts unequal frames into several graphs, and Metal remembers only the latest one's failure."""
    with span_on(machine, tiny_models.write("qwen35", tmp_path / "hybrid.gguf"), range(8), context=256, sessions=2) as span:
        for number in (1, 2):
            batch = [rows_of(span.reserve(16), 0, length) for length in (3, 9)]
            machine.card.fail_graph(number)
            with pytest.raises(PeerLost, match=FAILED):
                list(span.compute(batch))


@pytest.mark.parametrize(
    ("patch", "message"),
    [
        ("calls.llama_state_seq_get_data_ext = lambda *_: 0", "could not be copied from its device"),
        ("batched_copies.memory_at = lambda *_: 1 / 0", "a hook in llama.cpp failed: ZeroDivisionError"),
    ],
    ids=["caught by llama.cpp", "raised in a hook"],
)
def test_a_failed_copy_is_never_taken_for_a_saved_prefix(machine, tmp_path, patch, message):
    machine.patch_workers(
        "from dsd_engine.llama_cpp.worker import batched_copies, context\n"
        "def load(span, request, load=context._Span.load):\n"
        f"    calls = span._calls\n    {patch}\n    return load(span, request)\n"
        "context._Span.load = load"
    )
    with span_on(machine, tiny_models.write("llama", tmp_path / "llama.gguf"), range(5), context=256) as span:
        compute_alone(span, rows_of(kv_cache := span.reserve(16), 0, 12))
        span.keep(kv_cache, range(1, 13))
        with pytest.raises(PeerLost, match=message):
            span.pool.swap_out(kv_cache)
        assert kv_cache.closed


def test_a_card_that_has_disappeared_is_named_and_the_node_learns_that_it_cannot_serve(machine, tmp_path):
    with span_on(machine, tiny_models.write("llama", tmp_path / "llama.gguf"), range(5), context=256) as span:
        machine.patch_workers(
            "from dsd_engine.llama_cpp.worker import devices\n"
            "listed = devices.devices_of\n"
            "devices.devices_of = lambda *given: [each for each in listed(*given) if each.kind == devices.CPU]"
        )
        span.context.worker.end("the card has failed")
        assert span.failure is None
        with pytest.raises(UsageError, match="the GPU 'metal' has disappeared; check the card and its driver") as raised:
            span.reserve(16)
        assert span.failure is raised.value
