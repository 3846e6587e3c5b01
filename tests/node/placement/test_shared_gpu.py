"""A node and its drafter on one mocked card. The planner, the spans and the growth of their KV caches are real."""

from contextlib import suppress
from dataclasses import astuple, replace
from functools import partial

import pytest

from dsd_core.errors import OutOfCapacity
from dsd_engine.llama_cpp.context import LlamaContext
from dsd_engine.llama_cpp.ipc import replies
from dsd_engine.llama_cpp.ipc.messages import Message, error_fields
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.planning import offload
from dsd_engine.llama_cpp.planning.machine import MachineMemory
from dsd_engine.llama_cpp.source import find
from dsd_engine.loader.siblings import BUFFER_BYTES, RESERVED_TOKENS, DrafterSize, drafter_cache_bytes
from dsd_engine.model.memory_options import MemoryOptions
from dsd_node.placement import serving_plan
from dsd_node.sizing import Sizing
from tests.engine.weights.gguf.real_sizes import gemma3_27b, qwen3_30b_a3b
from tests.node.placement.home_models import qwen3_8b, qwen3_drafter
from tests.node.placement.test_homes import CARD_12, CARD_24, GIB, pc, plan_of

QWEN3_DRAFTER_BYTES = 660_000_000 + RESERVED_TOKENS * 114_688 + BUFFER_BYTES


def mock_workers(monkeypatch, new_handler):
    start = WorkerProcess.start
    monkeypatch.setattr(WorkerProcess, "start", lambda *_, **__: start(own_handler=lambda _: new_handler()))


def mocked_reply(request, devices, free, window=0):
    by_kind = {
        "ready": replies.Ready({}, ""),
        "devices": replies.Devices(list(map(astuple, devices))),
        "dry run": replies.DryRun(has_state=False),
        "load": replies.Loaded(window, has_indexer=False, free_bytes=free),
        "resize": replies.Resized(512, 64, snapshots=0, has_kv_rows=False, free_bytes=free),
        "ask free": replies.FreeMemory(free),
    }
    return replies.reply_with(by_kind.get(request.kind, replies.Done()))


class Card:
    """Answers for llama.cpp's workers, and refuses what exceeds its memory. `per_process` hides the other workers' use."""

    def __init__(self, card, monkeypatch, *, per_process):
        self.machine, self.per_process, self.used = pc(60, card), per_process, {}
        mock_workers(monkeypatch, self.new_worker)
        monkeypatch.setattr(MachineMemory, "probe", lambda wanted: self.machine)
        monkeypatch.setattr(offload, "available_bytes", lambda: 60 * GIB)
        monkeypatch.setattr(serving_plan, "drafter_size", lambda model, choice: DrafterSize(memory=QWEN3_DRAFTER_BYTES))

    def free(self, worker=None):
        return self.machine.devices[0].total_bytes - (self.used.get(worker, 0) if worker else sum(self.used.values()))

    def new_worker(self):
        path = None

        def answer(request):
            nonlocal path
            path = request.fields.get("path", path)
            if request.kind == "resize":
                size = find(path).runtime().size(request.fields["cells"])
                nbytes = size.span_bytes(range(len(size.layers)))
                if nbytes > self.free() + self.used.get(answer, 0):
                    return Message("error", error_fields(OutOfCapacity("there is no memory for a KV cache", "close programs")))
                self.used[answer] = nbytes
            free = self.free(answer if self.per_process else None)
            return mocked_reply(request, [replace(self.machine.devices[0], free_bytes=free), self.machine.cpu], [free])

        return answer


def grow_to(span, tokens):
    kv_cache = span.reserve(1000)
    for capacity in (*range(2000, tokens, 3000), tokens):
        span.grow(kv_cache, capacity)


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize("per_process", [False, True], ids=["Linux", "per process"])
@pytest.mark.parametrize("drafter_first", [False, True], ids=["node first", "drafter first"])
@pytest.mark.parametrize(("model", "memory"), [(qwen3_30b_a3b, CARD_24), (qwen3_8b, CARD_12)], ids=["30B", "8B"])
def test_the_promised_context_holds_with_both_at_their_peak(model, memory, drafter_first, per_process, tmp_path, monkeypatch):
    card = Card(memory, monkeypatch, per_process=per_process)
    plan = plan_of(model(tmp_path), card.machine, Sizing(drafter="auto"))
    node = plan.runtime.load(plan.all_layers)
    promised, left = (plan.summary(node)[name] for name in ("context_tokens", "drafter_bytes"))
    (tmp_path / "drafter").mkdir()
    small = find(str(qwen3_drafter(tmp_path / "drafter")))
    limit = drafter_cache_bytes(small, small.runtime(), left)
    drafter = small.runtime().with_memory(MemoryOptions(cache_limit=limit)).load(range(28))
    for span in (drafter, node) if drafter_first else (node, drafter):
        grow_to(span, promised if span is node else RESERVED_TOKENS)
        with suppress(OutOfCapacity):
            grow_to(span, 200_000)
    assert promised > 20_000
    assert card.free() > GIB // 2


@pytest.mark.parametrize("per_process", [False, True], ids=["Linux", "per process"])
def test_a_game_leaves_a_request_what_is_free_and_then_one_line(per_process, tmp_path, monkeypatch):
    card = Card(CARD_12, monkeypatch, per_process=per_process)
    plan = plan_of(qwen3_8b(tmp_path), card.machine)
    node = plan.runtime.load(plan.all_layers)
    kv_cache = node.reserve(11_000)
    assert node.context.size.cells == 16_384
    card.used["game"] = card.free() - GIB
    node.grow(kv_cache, 18_000)
    with pytest.raises(OutOfCapacity, match=r"^[^\n]*close [^\n]*programs[^\n]*$"):
        node.grow(kv_cache, 30_000)
    del card.used["game"]
    node.grow(kv_cache, 30_000)


@pytest.mark.parametrize("cards", [[CARD_12], [("cuda", 7.5, 200), ("cuda:1", 15, 600)]], ids=["one card", "two cards"])
def test_the_plans_limit_admits_the_promised_context_of_sliding_layers(cards, tmp_path, monkeypatch):
    machine = pc(28, *cards)
    answer = partial(mocked_reply, devices=machine.devices, free=[60 * GIB] * len(cards), window=1024)
    mock_workers(monkeypatch, lambda: answer)
    monkeypatch.setattr(MachineMemory, "probe", lambda wanted: machine)
    monkeypatch.setattr(offload, "available_bytes", lambda: 60 * GIB)
    monkeypatch.setattr(LlamaContext, "run", lambda *_: None)
    plan = plan_of(gemma3_27b(tmp_path), machine)
    node = plan.runtime.load(plan.all_layers)
    assert node.layout.tokens == plan.summary(node)["context_tokens"] > 10_000
    kv_cache = node.reserve(node.layout.tokens)
    with pytest.raises(OutOfCapacity):
        node.grow(kv_cache, int(1.25 * node.layout.tokens))
