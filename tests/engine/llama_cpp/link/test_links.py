"""Messages on a link, and all that ends a wait for one."""

import asyncio
import random
import struct
import time
from itertools import pairwise

import numpy as np
import pytest

from dsd_engine.llama_cpp.worker.link import control, stream
from dsd_engine.model.worker_link import MAX_MESSAGE_BYTES
from tests.conftest import eventually
from tests.engine.llama_cpp.link.linked import link, two_workers

PATIENCE = 60.0


@pytest.fixture
async def pair():
    async with two_workers() as workers:
        yield workers


def receive(worker, wait=1, seconds=PATIENCE, number=1):
    message = worker.links.receive(number, wait, time.monotonic() + seconds)
    return None if message is None else bytes(message)


async def waiting(worker, wait=1):
    """Return the task of a `receive` that has begun, and that no deadline will end."""
    task = asyncio.create_task(asyncio.to_thread(receive, worker, wait, 10 * PATIENCE))
    await eventually(worker.links._links[1].in_use.locked)
    return task


def write_raw(worker, content):
    connection = worker.links._links[1].stream.socket
    connection.settimeout(PATIENCE)
    connection.sendall(content)


def framed(message):
    return struct.pack("<I", len(message)) + message


async def test_a_link_carries_whole_messages_both_ways_over_tls_1_3(pair):
    one, other = pair
    states = np.arange(6, dtype=np.float32).reshape(2, 3)
    assert one.links.send(1, b"tag", states, np.empty((0, 3)))
    assert other.links.send(1, b"")
    assert receive(other) == b"tag" + states.tobytes()
    assert receive(one) == b""
    assert one.links._links[1].stream.socket.version() == "TLSv1.3"


async def test_the_largest_message_arrives_and_a_larger_one_is_not_sent(pair, monkeypatch):
    monkeypatch.setattr(stream, "SEND_SECONDS", PATIENCE)
    one, other = pair
    largest, received = random.Random(0).randbytes(MAX_MESSAGE_BYTES), await waiting(other)
    assert not one.links.send(1, largest, b"x")
    assert one.links.send(1, largest)
    assert await received == largest


@pytest.mark.parametrize("seed", range(8))
async def test_messages_cut_anywhere_arrive_whole_although_every_wait_ends_early(pair, seed):
    one, other = pair
    chance = random.Random(seed)
    messages = [chance.randbytes(chance.choice([0, 1, 3, 4, 5, 100, 16_380, 16_384, 20_000])) for _ in range(12)]
    content, ends = b"".join(map(framed, messages)), np.cumsum([4 + len(each) for each in messages]).tolist()
    in_headers = [end + chance.randrange(4) for end in ends[:-1]]
    cuts, received = sorted({0, *in_headers, *chance.sample(range(len(content)), 20), len(content)}), []
    for start, stop in pairwise(cuts):
        write_raw(one, content[start:stop])
        while len(received) < sum(end <= stop for end in ends):
            received.append(receive(other))
        assert receive(other, seconds=0) is None
    assert received == messages


@pytest.mark.parametrize("seed", range(8))
async def test_random_bytes_give_only_the_messages_that_they_spell(pair, seed):
    one, other = pair
    chance = random.Random(seed)
    content = bytes(chance.choice([0, 0, 0, 0, 0, 0, 0, 1, 7, 255]) for _ in range(400))
    write_raw(one, content)
    one.links.drop(1)
    spelt = b"".join(map(framed, iter(lambda: receive(other), None)))
    assert content.startswith(spelt)
    rest = content[len(spelt) :]
    assert len(rest) < 4 + int.from_bytes(rest[:4], "little")
    assert not other.links.is_up(1)


async def test_an_oversized_length_breaks_the_link_at_both_ends(pair):
    one, other = pair
    write_raw(one, struct.pack("<I", MAX_MESSAGE_BYTES + 1))
    assert receive(other) is None
    assert receive(one) is None
    await eventually(lambda: not one.handle.is_up(1) and not other.handle.is_up(1))


async def test_a_release_in_mid_message_ends_the_wait_and_spares_the_stream(pair):
    one, other = pair
    write_raw(one, framed(b"hidden states")[:9])
    received = await waiting(other, wait=3)
    other.handle.release(3)
    assert await received is None
    write_raw(one, framed(b"hidden states")[9:])
    assert receive(other, wait=4) == b"hidden states"


async def test_a_release_covers_earlier_and_future_waits_up_to_its_number(pair):
    one, other = pair
    received = await waiting(other, wait=6)
    other.handle.release(5)
    other.handle.release(2)
    await eventually(lambda: other.links.is_released(5))
    one.links.send(1, b"first")
    one.links.send(1, b"second")
    assert await received == b"first"
    assert [receive(other, wait) for wait in (1, 5, 6)] == [None, None, b"second"]


@pytest.mark.parametrize("end", [0, 1], ids=["own", "other"])
@pytest.mark.parametrize("how", ["dropped", "hung up"])
async def test_a_wait_ends_when_either_node_drops_the_link_or_dies(pair, end, how):
    write_raw(pair[1], framed(b"half a message")[:9])
    received = await waiting(pair[0])
    pair[end].handle.drop(1) if how == "dropped" else pair[end].hang_up()
    assert await received is None
    assert not pair[0].links.send(1, b"more")
    await eventually(lambda: not pair[0].handle.is_up(1))


async def test_a_node_learns_that_an_idle_link_has_closed(monkeypatch):
    monkeypatch.setattr(control, "CHECK_SECONDS", 0.01)
    async with two_workers() as (one, other):
        other.hang_up()
        await eventually(lambda: not one.handle.is_up(1))


async def test_a_node_learns_of_an_end_behind_unread_messages(monkeypatch):
    monkeypatch.setattr(control, "CHECK_SECONDS", 0.01)
    async with two_workers() as (one, other):
        other.links.send(1, b"the tokens after an answer's last")
        other.links.drop(1)
        await eventually(lambda: not one.handle.is_up(1))


async def test_a_check_keeps_the_latest_messages_and_spares_one_that_is_in_use(pair):
    one, other = pair
    messages = [bytes([number]) * 9 for number in range(stream.MAX_UNREAD_MESSAGES + 3)]
    one.links.send(1, messages[0])
    in_use = other.links.receive(1, 1, time.monotonic() + PATIENCE)
    write_raw(one, b"".join(map(framed, [*messages[1:], b""])) + framed(b"half a message")[:9])
    unread = other.links._links[1].stream._unread
    await eventually(lambda: other.links.drop_closed() or messages[-1] in unread)
    write_raw(one, framed(b"half a message")[9:])
    expected = [*messages[-stream.MAX_UNREAD_MESSAGES :], b"half a message"]
    assert ([receive(other) for _ in expected], in_use) == (expected, messages[0])


async def test_a_probe_is_an_empty_message(pair):
    one, other = pair
    received = await waiting(other)
    one.handle.probe(1)
    assert await received == b""
    assert one.handle.is_up(1)


async def test_a_worker_links_again_after_its_control_connection_has_broken(pair):
    one, other = pair
    one.hang_up()
    await eventually(lambda: not one.handle.is_up(1))
    await link(one.handle, other.handle, number=2)
    other.links.send(2, b"again")
    assert receive(one, number=2) == b"again"


async def test_a_peer_that_does_not_read_breaks_the_link_instead_of_blocking(pair, monkeypatch):
    monkeypatch.setattr(stream, "SEND_SECONDS", 0.02)
    one, _ = pair
    assert not all(one.links.send(1, bytes(1 << 20)) for _ in range(200))
    assert not one.links.is_up(1)


async def test_links_do_not_disturb_each_other(pair):
    one, other = pair
    await link(other.handle, one.handle, number=2)
    one.links.send(2, b"two")
    assert receive(other, seconds=0) is None
    one.links.drop(1)
    assert receive(other) is None
    assert receive(other, number=2) == b"two"
