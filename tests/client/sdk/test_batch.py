"""Batches are lazy, ordered and bounded, and follow the swarm's queue."""

import asyncio
import itertools
import threading
import tracemalloc
from dataclasses import replace

import pytest

from dsd_client import Client, ModelNotFound, NoPeers, OutOfCapacity, PeerLost, SyncClient, UsageError
from dsd_client.chat.messages import InvalidRequest
from dsd_client.sdk.batch import READ_AHEAD, map_in_order
from dsd_client.sdk.concurrency_limit import INITIAL_CONCURRENCY, MAX_CONCURRENCY, ConcurrencyLimit
from tests.client.sdk.stand_in import RESULT, forever


class Inputs:
    """An async iterable, which a SyncClient reads without waiting for the caller's thread."""

    def __init__(self, texts):
        self._texts = texts

    async def __aiter__(self):
        for text in self._texts:
            yield text


def test_outputs_keep_the_order_of_the_inputs_and_a_failure_is_a_value(client, swarm):
    lost = PeerLost("gone")
    client.connect()
    swarm.script = [[lambda: asyncio.sleep(0.02), "slow"], [lost]]
    slow, failed, wrong, last = client.chat_many(["a", "b", 7, [{"role": "user", "content": "d"}]], system="Be brief.")
    assert (slow.text, failed, type(wrong), last.text) == ("slow", lost, UsageError, "d")
    assert list(client.generate_many(["a"])) == [replace(RESULT, stats=replace(RESULT.stats, prompt_tokens=1, new_tokens=1))]
    assert list(client.chat_many([])) == []


def test_an_endless_input_is_read_only_a_little_ahead(client):
    numbers = itertools.count()
    with client.chat_many(map(str, numbers), concurrency=2) as answers:
        assert next(numbers) == 0
        assert [answer.text for answer in itertools.islice(answers, 20)] == list(map(str, range(1, 21)))
    assert next(numbers) <= 21 + 2 * READ_AHEAD


def test_leaving_a_batch_cancels_its_requests(client, swarm):
    client.connect()
    swarm.script = [[lambda: asyncio.sleep(0.02), "a"], *[[forever]] * 99]
    with client.chat_many(["a"] * 100) as answers:
        next(answers)
        assert swarm.running > 0
    client.connect()  # A SyncClient's next call waits for the cancellation.
    assert swarm.running == 0


@pytest.mark.parametrize(("system", "first"), [("Be brief.", 3), ("Be brief. " * 100, 1)], ids=["short", "long"])
def test_the_first_request_caches_a_long_system_prompt_for_the_others(client, swarm, system, first):
    running = []

    async def note():
        for _ in range(50):
            await asyncio.sleep(0)
        running.append(swarm.running)

    swarm.script = [[note]] * 3
    list(client.chat_many(Inputs("abc"), system=system))
    assert running[:2] == [first, 2]


def test_an_exception_of_the_input_comes_after_the_earlier_answers(client):
    def inputs():
        yield from "ab"
        raise OSError("the disk is gone")

    answers = client.chat_many(inputs())
    assert [next(answers).text, next(answers).text] == ["a", "b"]
    with pytest.raises(OSError, match="disk"):
        next(answers)


@pytest.mark.parametrize(
    ("inputs", "options", "cause"),
    [
        ("abc", {}, "inputs is of type str"),
        (None, {}, "inputs is of type NoneType"),
        (["a"], {"concurrency": 0}, "concurrency is 0"),
        (["a"], {"temprature": 1}, "did you mean temperature"),
        (["a"], {"speculation": "of"}, "no speculation 'of'"),
        (["a"], {"schedule": "trees"}, "no schedule 'trees'"),
        (["a"], {"acceptance": "adaptiv"}, "no acceptance 'adaptiv'"),
        (["a"], {"history": []}, "cannot share a history"),
    ],
)
def test_a_wrong_argument_is_raised_instead_of_failing_every_record(client, inputs, options, cause):
    with pytest.raises(UsageError, match=cause):
        list(client.chat_many(inputs, **options))


def test_a_schema_that_cannot_be_enforced_ends_the_batch(client, swarm):
    swarm.script = [[InvalidRequest("uniqueItems cannot be enforced", "response_format")]]
    with pytest.raises(UsageError, match="uniqueItems"):
        list(client.chat_many(["a", "b"]))


def test_a_wrong_model_ends_the_batch_and_an_outage_fails_only_its_records(client, swarm):
    swarm.outages = [NoPeers("down"), ModelNotFound("there is no smolm2")]
    answers = client.chat_many([7, "a", "b", "c"], concurrency=1)
    assert [type(next(answers)), type(next(answers))] == [UsageError, NoPeers]
    with pytest.raises(ModelNotFound):
        next(answers)


def test_a_sync_batch_reads_its_input_on_the_callers_thread_so_batches_chain(swarm):
    threads = set()

    def inputs():
        for answer in client.chat_many(list("abc")):
            threads.add(threading.current_thread())
            yield answer.text * 2

    with SyncClient() as client:
        assert [answer.text for answer in client.chat_many(inputs())] == ["aa", "bb", "cc"]
    assert threads == {threading.current_thread()}


async def test_an_input_that_waits_for_the_last_answer_does_not_block_it(swarm):
    answered = asyncio.Event()

    async def inputs():
        yield "a"
        await answered.wait()
        yield "b"

    async with Client() as client:
        assert [answered.set() or answer.text async for answer in client.chat_many(inputs())] == ["a", "b"]


async def test_closing_the_client_ends_a_batch(swarm):
    client = Client()
    answers = client.chat_many(itertools.repeat("a"))
    await anext(answers)
    await client.close()
    with pytest.raises(UsageError, match="is closed"):
        [answer async for answer in answers]


@pytest.mark.parametrize("places", [0, 2])
def test_a_full_queue_fails_records_only_if_other_users_fill_it(client, swarm, places):
    async def compute():
        if swarm.running > places:
            raise OutOfCapacity("the queue is full", retry_after=3600)
        await asyncio.sleep(0.001)

    swarm.script = [[compute]] * 1000
    failed = [isinstance(answer, OutOfCapacity) for answer in client.chat_many(Inputs(["a"] * 40))]
    assert failed == [places == 0] * 40
    assert len(swarm.requests) < 100


@pytest.mark.parametrize(("slots", "concurrency"), [(1, None), (3, None), (40, None), (500, None), (3, 10)])
async def test_the_concurrency_settles_at_what_the_swarm_admits(slots, concurrency):
    admitted, present, seen = asyncio.Semaphore(slots), set(), []

    async def request(index, slot):
        present.add(index)
        seen.append(len(present))
        if admitted.locked():
            slot.on_queue(1)
        async with admitted:
            slot.on_queue(None)
            for _ in range(min(4 * slots, 500) + index % 7):  # A request takes far longer than starting one.
                await asyncio.sleep(0)
        present.remove(index)

    count = 60 + 3 * min(slots, MAX_CONCURRENCY)
    assert len([output async for output in map_in_order(request, range(count), ConcurrencyLimit(concurrency))]) == count
    settled = seen[-count // 4 :]
    expected = concurrency or min(slots, MAX_CONCURRENCY)
    assert expected <= max(settled) <= expected + 2
    assert max(seen) <= max(INITIAL_CONCURRENCY, expected + 2)


@pytest.mark.faults("sessions")
async def test_a_hundred_thousand_inputs_take_no_more_memory_than_a_thousand():
    async def request(text, slot):
        await asyncio.sleep(0)
        return text

    async def peak_bytes(count):
        tracemalloc.start()
        try:
            async for _ in map_in_order(request, (f"{number:1000}" for number in range(count)), ConcurrencyLimit()):
                pass
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    # The peak is some 12 kB, and other threads' allocations count too. One byte per input would be 99 kB more.
    few = await peak_bytes(1_000)
    assert await peak_bytes(100_000) - few < 99_000
