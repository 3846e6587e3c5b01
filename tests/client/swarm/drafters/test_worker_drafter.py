"""A GGUF draft model drafts inside its worker process, and takes one request per proposal."""

import asyncio
import os
import signal
import sys
import time
from contextlib import closing
from dataclasses import replace

import psutil
import pytest

from dsd_core.errors import OutOfCapacity, UsageError
from dsd_core.speculation.drafting.contexts import Contexts, compute_seconds
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_engine.drafters.local import DraftModelSource, load_drafter
from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.llama_cpp.native.linked_stream import can_stream
from dsd_engine.llama_cpp.passes.sampling import sampler_fields
from dsd_engine.llama_cpp.worker.draft_server import DraftServer
from dsd_engine.loader.find import find_model
from dsd_engine.model import drafter_memory
from dsd_engine.model.compute_thread import ComputeThread
from dsd_engine.model.drafter import ModelDrafter
from dsd_engine.model.drafter_memory import DrafterMemory
from dsd_engine.model.sampler import Sampler
from dsd_engine.weights.disk.stored_models import remove_model
from dsd_engine.weights.gguf import span_files
from tests.conftest import LAYERS
from tests.engine.weights.gguf.twin import Twin

pytest.importorskip("xllamacpp")

GREEDY = ChoiceRule(SamplingParams(seed=0))
SAMPLED = ChoiceRule(SamplingParams(temperature=0.9, top_p=0.95, repetition_penalty=1.3, seed=3))
TRUNK = (5, 6, 7, 8, 9, 5, 6)
REQUESTS = (
    Contexts(TRUNK, ((),)),
    Contexts(TRUNK, ((3,), (4,), (3, 9, 1))),
    Contexts((*TRUNK, 3, 9), ((), (2,))),
    Contexts((*TRUNK[:3], 1), ((),)),
)


@pytest.fixture(scope="module")
def twin(drafter, tmp_path_factory):
    return Twin.of(drafter, tmp_path_factory.mktemp("twin") / "drafter.gguf")


def load(twin, thread, **options):
    return closing(load_drafter(str(twin), twin.source.tokenizer(), twin.source.shape.vocab_size, thread, **options))


@pytest.fixture(scope="module")
def source(twin):
    with closing(ComputeThread("worker drafter")) as thread, load(twin, thread) as loaded:
        yield loaded


@pytest.fixture
def requests(source, monkeypatch):
    """The requests that the worker gets, with those of a batch one by one."""
    sent, process = [], source._span.process
    send = process._send

    def record(message, patience):
        sent.extend(Message(message.kind, fields) for fields in message.fields.get("requests", [message.fields]))
        send(message, patience)

    monkeypatch.setattr(process, "_send", record)
    return sent


def tokens_of(proposals):
    """Leave out the confidences, which depend on what the model's earlier sessions have learnt."""

    def described(drafts):
        return [(draft.token, draft.kind, described(draft.siblings or ())) for draft in drafts]

    return [list(map(described, proposal)) for proposal in proposals]


async def test_the_worker_drafts_what_the_same_model_drafts_through_its_span(twin, source):
    with closing(twin.runtime().load(range(LAYERS))) as span:
        reference = DraftModelSource(twin.source, span, ComputeThread("unused"))
        for rule in (GREEDY, SAMPLED):
            drafter = await source.open(rule, 100)
            with closing(reference.make(rule, 100)) as expected:
                for contexts in REQUESTS:
                    proposals = await drafter.propose(contexts, steps=3, candidates=2)
                    assert all(len(proposal[0]) == 3 for proposal in proposals)
                    assert tokens_of(proposals) == tokens_of(expected.propose(contexts, steps=3, candidates=2))
            await drafter.close()


async def test_several_levels_take_one_request_and_no_further_process(source, requests):
    drafter = await source.open(GREEDY, 100)
    await drafter.propose(Contexts(TRUNK, ((),)), steps=1, candidates=1)
    requests.clear()
    [[branch]] = await drafter.propose(Contexts((*TRUNK, 3), ((),)), steps=6, candidates=1)
    assert len(branch) == 6
    assert [request.fields["added"] for request in requests] == [(3,)]
    assert psutil.Process(source._span.process.pid).children() == []
    await drafter.close()


async def test_the_reported_time_leaves_out_the_wait_for_the_worker(source):
    drafter, worker = await source.open(GREEDY, 100), psutil.Process(source._span.process.pid)
    await drafter.propose(REQUESTS[0], steps=1, candidates=1)
    worker.suspend()
    asked_at, request = time.perf_counter(), asyncio.create_task(drafter.propose(REQUESTS[1], steps=2, candidates=1))
    await asyncio.sleep(0.1)
    waited = time.perf_counter() - asked_at
    worker.resume()
    assert 0 < compute_seconds(await request) <= time.perf_counter() - asked_at - waited
    await drafter.close()


async def test_a_group_is_drafted_for_in_one_message_and_gets_the_same_drafts_as_alone(source, monkeypatch):
    alone, group = [[await source.open(rule, 100) for rule in (GREEDY, SAMPLED)] for _ in range(2)]
    for each in (*alone, *group):
        await each.propose(REQUESTS[0], steps=1, candidates=1)
    expected = [await each.propose(asked, steps=3, candidates=2) for each, asked in zip(alone, REQUESTS[1:3], strict=True)]
    sent, send = [], source._span.process._send
    monkeypatch.setattr(source._span.process, "_send", lambda *request: (sent.append(request), send(*request)))
    source._span._queue._pass_seconds = 60.0
    pairs = zip(group, [replace(asked, group_size=2) for asked in REQUESTS[1:3]], strict=True)
    drafted = await asyncio.gather(*(each.propose(asked, steps=3, candidates=2) for each, asked in pairs))
    assert len(sent) == 1
    assert list(map(tokens_of, drafted)) == list(map(tokens_of, expected))
    for each in (*alone, *group):
        await each.close()


async def test_a_session_drafts_although_the_rest_of_its_group_never_asks(source):
    one, stalled = await source.open(GREEDY, 100), await source.open(GREEDY, 100)
    for each in (one, stalled):
        await each.propose(REQUESTS[0], steps=1, candidates=1)
    assert all(await asyncio.wait_for(one.propose(replace(REQUESTS[1], group_size=2), steps=1, candidates=1), 10))
    for each in (one, stalled):
        await each.close()


@pytest.fixture
def server(twin):
    """A worker's side, with the sessions 0 to 3 open."""
    server = DraftServer(str(twin), "cpu", 1 << 24)
    settings = {"sampler": sampler_fields(Sampler(GREEDY)), "capacity": 100, "caller": None, "continues": None}
    with closing(server._span):
        for session in range(4):
            server.answers()["drafter open"](Message("drafter open", {"session": session, **settings}))
        yield server


def serve(server, *requests):
    """Return each reply's number of drafts, or else its error or None, and the passes that the batch took."""
    usual = {"kept": 0, "added": TRUNK, "tails": [[]], "steps": 3, "candidates": 1, "least": 0.0}
    fields = {"requests": [{"session": session, **usual, **request} for session, request in enumerate(requests)]}
    before = server._span.graph_counts().passes
    replies = server.answers()["drafter propose"](Message("drafter propose", fields)).fields["replies"]
    outcomes = [len(reply["proposals"][0][0]) if "proposals" in reply else reply.get("error") for reply in replies]
    return outcomes, server._span.graph_counts().passes - before


@pytest.mark.faults("sessions")
def test_a_batch_takes_one_pass_per_level_and_one_sessions_failure_spares_the_others(server):
    def fail(*_):
        raise OutOfCapacity("no memory")

    assert serve(server, {}, {}, {}, {}) == ([3] * 4, 3)
    server._sessions[1].model._record_logits = fail
    assert serve(server, *[{"added": (*TRUNK, 1, 2)}] * 4) == ([3, None, 3, 3], 3)
    assert serve(server, {"session": 1}) == (["no memory"], 1)


@pytest.mark.faults("sessions")
def test_a_batch_waits_for_no_chunk_of_a_prompt(server, monkeypatch):
    monkeypatch.setattr("dsd_core.speculation.drafting.draft_tree.CHUNK", 8)
    assert serve(server, {"added": TRUNK * 6}, {}, {"added": TRUNK * 6}) == ([None, 3, None], 3)


@pytest.mark.faults("sessions")
def test_a_session_that_another_of_its_batch_evicts_prefills_later(server, monkeypatch):
    serve(server, {"added": TRUNK * 6})
    monkeypatch.setattr("dsd_core.speculation.drafting.draft_tree.CHUNK", 8)
    monkeypatch.setattr(server._memory, "make_room", lambda *_: server._sessions[0].model.evict())
    assert serve(server, {"added": TRUNK * 6}, {}) == ([None, 3], 3)


@pytest.mark.faults("sessions")
def test_a_fixed_draft_length_is_not_cut_short_by_the_rest_of_its_batch(server):
    assert serve(server, {}, *[{"least": 1.0}] * 3) == ([3, 1, 1, 1], 3)


async def test_a_prefill_advances_beside_a_session_that_keeps_drafting(source):
    long, busy = await source.open(GREEDY, 400), await source.open(GREEDY, 100)
    prefill = asyncio.create_task(long.propose(Contexts(TRUNK * 42, ((),)), steps=1, candidates=1))
    for _ in range(6):
        await busy.propose(REQUESTS[0], steps=1, candidates=1)
    assert all(prefill.result())
    for each in (long, busy):
        await each.close()


async def test_a_request_that_overtakes_a_stopped_answers_prefill_leaves_the_worker_the_right_text(source):
    reused, fresh = await source.open(GREEDY, 400), await source.open(GREEDY, 400)
    stopped, edited = (Contexts(text, ((),)) for text in (TRUNK * 42, tuple(range(1, 101)) * 3))
    _, drafted = await asyncio.gather(*(reused.propose(each, steps=3, candidates=2) for each in (stopped, edited)))
    assert tokens_of(drafted) == tokens_of(await fresh.propose(edited, steps=3, candidates=2))
    for each in (reused, fresh):
        await each.close()


async def test_another_session_drafts_between_the_chunks_of_a_prompt(source, requests, monkeypatch):
    long, short, whole = [await source.open(GREEDY, 100) for _ in range(3)]
    prompt = Contexts(TRUNK * 6, ((),))
    expected = await whole.propose(prompt, steps=2, candidates=1)
    monkeypatch.setattr("dsd_engine.llama_cpp.drafter.client.MAX_ADDED_TOKENS", 4)
    requests.clear()
    chunked, _ = await asyncio.gather(
        long.propose(prompt, steps=2, candidates=1), short.propose(REQUESTS[0], steps=2, candidates=1)
    )
    assert tokens_of(chunked) == tokens_of(expected)
    sessions = [request.fields["session"] for request in requests if request.kind == "drafter propose"]
    assert sessions == sorted(sessions, reverse=True)
    for each in (long, short, whole):
        await each.close()


async def test_a_callers_next_turn_sends_the_worker_only_its_new_tokens(source, requests, monkeypatch):
    monkeypatch.setattr("dsd_engine.llama_cpp.drafter.client.MAX_ADDED_TOKENS", 16)
    prompt, drafted = TRUNK * 6, []
    for caller, end, sent in (("one", (1, 2), 44), ("two", (3, 5, 6), 45), ("one", (3, 5, 6), 3)):
        requests.clear()
        drafter = await source.open(GREEDY, 100, caller)
        drafted.append(tokens_of(await drafter.propose(Contexts(prompt + end, ((),)), steps=2, candidates=1)))
        await drafter.close()
        assert sum(len(request.fields.get("added", ())) for request in requests) == sent
    assert drafted[1] == drafted[2]


async def test_a_callers_next_turn_prefills_only_its_new_tokens(source, requests):
    """Each request of a prefill computes one chunk."""
    text, drafted = tuple(range(1, 101)) * 3, []
    for caller, trunk, chunks in (("agent", text[:280], 2), ("other", text, 2), ("agent", text, 1)):
        requests.clear()
        drafter = await source.open(GREEDY, 400, caller)
        drafted.append(tokens_of(await drafter.propose(Contexts(trunk, ((),)), steps=2, candidates=1)))
        await drafter.close()
        assert [request.kind for request in requests].count("drafter propose") == chunks
    assert drafted[1] == drafted[2]


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize(("spare_prefixes", "kept"), [(0.5, "c"), (12, "bc"), (100, "abc")])
def test_swapped_prefixes_take_only_a_share_of_the_available_host_memory(twin, monkeypatch, spare_prefixes, kept):
    with closing(twin.runtime().load(range(LAYERS))) as span:
        memory, text = DrafterMemory(span), tuple(range(1, 101))
        monkeypatch.setattr(drafter_memory, "available_bytes", lambda: spare_prefixes * span.kv_bytes(len(text)))
        for caller in "abc":
            with closing(ModelDrafter(span, GREEDY, 200, memory=memory, caller=caller)) as model:
                model.guess(Contexts(text, ((),)), 1)
        assert "".join(caller for caller in "abc" if memory.best_prefix(caller, text)) == kept


@pytest.mark.faults("sessions")
def test_a_drafter_that_exceeds_the_nodes_plan_is_not_loaded(twin):
    with pytest.raises(OutOfCapacity, match="the node has left"):
        load(twin, None, memory=1000)


@pytest.mark.skipif(sys.platform == "win32", reason="not applicable: SIGSTOP")
async def test_a_frozen_worker_does_not_hold_up_the_end_of_a_request(source, monkeypatch):
    monkeypatch.setattr("dsd_engine.llama_cpp.drafter.client.CLOSE_SECONDS", 0.01)
    drafter = await source.open(GREEDY, 100)
    await drafter.propose(REQUESTS[0], steps=1, candidates=1)
    os.kill(source._span.process.pid, signal.SIGSTOP)
    try:
        await asyncio.wait_for(drafter.close(), 5)
    finally:
        os.kill(source._span.process.pid, signal.SIGCONT)
    await asyncio.wait(source._span.closing)


@pytest.mark.faults("sessions")
async def test_the_reply_to_a_cancelled_request_reaches_no_other_session(source):
    cancelled, other = await source.open(GREEDY, 100), await source.open(GREEDY, 100)
    for each in (cancelled, other):
        expected = await each.propose(REQUESTS[0], steps=1, candidates=1)
    request = asyncio.create_task(cancelled.propose(REQUESTS[1], steps=8, candidates=2))
    await asyncio.sleep(0)
    request.cancel()
    assert tokens_of(await other.propose(REQUESTS[0], steps=1, candidates=1)) == tokens_of(expected)
    assert request.cancelled()
    for each in (cancelled, other):
        await each.close()


@pytest.mark.faults("sessions")
async def test_a_killed_worker_gives_way_to_ngram_lookup_and_is_replaced_for_the_next_session(twin):
    with closing(ComputeThread("restarts")) as thread, load(twin, thread) as source:
        first, idle = await source.open(GREEDY, 100), await source.open(GREEDY, 100)
        for each in (first, idle):
            expected = await each.propose(REQUESTS[0], steps=2, candidates=1)
        os.kill(source._span.process.pid, signal.SIGKILL)
        second = await source.open(GREEDY, 100)
        for lost in (first, idle):
            await lost.propose(REQUESTS[0], steps=2, candidates=1)
            assert lost.name.startswith("ngram: llama.cpp ended")
            assert tokens_of(await second.propose(REQUESTS[0], steps=2, candidates=1)) == tokens_of(expected)
            await lost.close()
        await second.close()


@pytest.mark.faults("sessions")
async def test_a_worker_is_replaced_after_an_unfinished_restart_has_closed_its_pipes(twin):
    with closing(ComputeThread("restarts")) as thread, load(twin, thread) as source:
        source._span.process.close()
        drafter = await source.open(GREEDY, 100)
        assert await drafter.propose(REQUESTS[0], steps=2, candidates=1)
        assert not drafter.name.startswith("ngram")
        await drafter.close()


@pytest.mark.faults("sessions")
@pytest.mark.skipif(not can_stream(), reason="not applicable: this platform copies its spans")
async def test_a_drafter_uses_the_layers_that_are_stored_and_releases_them_when_it_is_closed(tmp_path, monkeypatch):
    model = find_model("dsd-embedded-drafter:Q8_0")
    tokenizer, layers, proposals = model.tokenizer(), model.shape.num_layers, []
    for folder, served in (("whole", ()), ("linked", (range(1), range(1, layers)))):
        monkeypatch.setattr(span_files, "root", lambda folder=folder: tmp_path / folder)
        for span in served:
            model.runtime("cpu").download(span)
        with closing(ComputeThread("drafter")) as thread:
            loaded = load_drafter(model, tokenizer, model.shape.vocab_size, thread, device="cpu")
            drafter = await loaded.open(GREEDY, 100)
            proposals.append(tokens_of(await drafter.propose(REQUESTS[0], steps=3, candidates=2)))
            names = [name for path in span_files.root().rglob("*.gguf") for name, _ in span_files.tensors_in(path)]
            assert len(names) == len(set(names)), "each tensor is stored once"
            with pytest.raises(UsageError, match="in use"):
                remove_model(model.name)
            loaded.close()
            assert remove_model(model.name)
    assert proposals[0] == proposals[1]
