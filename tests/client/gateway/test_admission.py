"""The gateway's queue: its bound, the turns of its senders, and the positions that it reports."""

import asyncio

import pytest

from dsd_client.gateway.config import AdmissionConfig
from dsd_client.gateway.engine.admission import MAX_LENT_SLOTS, SLOTS_PER_SENDER, Admission
from dsd_core.errors import OutOfCapacity
from dsd_core.system.tasks import cancel_all
from testbed.simulation.world import simulated


@simulated
async def test_a_waiting_completion_holds_up_no_other_and_counts_as_queued():
    admission = Admission(AdmissionConfig(running=1, waiting=1))

    async def other():
        async with admission.turn():
            with pytest.raises(OutOfCapacity, match="1 completions are running and 1 are waiting"), admission.admitted(1):
                pass

    with admission.admitted(2):
        async with admission.turn() as turn:
            second = asyncio.create_task(other())
            await asyncio.sleep(5)
            assert not second.done()
            turn.on_wait("laptop does not answer")
            await asyncio.wait_for(second, 1)
            turn.on_wait(None)
            assert admission.running == 1
    assert (admission.running, admission.waiting) == (0, 0)


async def complete(admission, sender, on_position=lambda position: None):
    """Take a slot for a second, and return the time at which that began."""
    with admission.admitted(1, sender):
        async with admission.turn(on_position, sender):
            began = asyncio.get_running_loop().time()
            await asyncio.sleep(1)
    return began


@simulated
async def test_a_chat_starts_within_two_turns_although_a_batch_has_filled_the_queue():
    admission, now = Admission(AdmissionConfig(running=1, waiting=100)), asyncio.get_running_loop().time
    batch = [asyncio.create_task(complete(admission, "script")) for _ in range(101)]
    await asyncio.sleep(0.5)
    with pytest.raises(OutOfCapacity):
        admission.require_room(1, "script")
    asked_at, chat = now(), asyncio.create_task(complete(admission, "page"))
    await asyncio.sleep(0)
    with pytest.raises(OutOfCapacity):  # Further senders cannot stretch the bound without end.
        admission.require_room(1, "third")
    assert await chat - asked_at < 2
    assert (starts := await asyncio.gather(*batch)) == sorted(starts)


@simulated
async def test_a_queue_ten_times_as_long_wakes_each_request_only_a_little_more_often():
    reports = {}
    for length in (50, 500):
        admission, positions = Admission(AdmissionConfig(running=1)), []
        ahead = [complete(admission, "script") for _ in range(length)]
        await asyncio.gather(*ahead, complete(admission, "script", positions.append))
        assert positions[0] >= length - 1
        assert positions[-4:] == [3, 2, 1, None]
        reports[length] = len(positions)
    assert reports[500] <= 2 * reports[50]


@simulated
async def test_a_cancelled_request_leaves_the_queue():
    admission = Admission(AdmissionConfig(running=1))
    first, cancelled, last = (asyncio.create_task(complete(admission, sender)) for sender in "abc")
    await asyncio.sleep(0.5)
    cancelled.cancel()
    assert await last - await first == pytest.approx(1, abs=0.01)
    assert (admission.running, admission.waiting) == (0, 0)


@simulated
async def test_a_batch_that_waits_for_a_machine_leaves_a_few_slots_to_every_other_sender():
    admission, begun = Admission(AdmissionConfig(running=2)), []

    async def wait_for_a_machine(sender):
        async with admission.turn(sender=sender) as turn:
            begun.append(sender)
            turn.on_wait("laptop does not answer")
            await asyncio.Event().wait()

    waiting = [asyncio.create_task(wait_for_a_machine(sender)) for sender in ["batch"] * 100 + ["agent"]]
    await asyncio.sleep(1)
    waiting += [asyncio.create_task(wait_for_a_machine("second batch")) for _ in range(100)]
    await asyncio.sleep(1)
    assert (begun.count("agent"), begun.count("second batch")) == (1, SLOTS_PER_SENDER)
    assert begun.count("batch") <= 2 + MAX_LENT_SLOTS
    async with asyncio.timeout(5):
        starts = await asyncio.gather(*(complete(admission, sender) for sender in ("chat", "agent", "page")))
    assert [round(each - starts[0]) for each in starts] == [0, 0, 1], "only two run at a time"
    await cancel_all(waiting)
