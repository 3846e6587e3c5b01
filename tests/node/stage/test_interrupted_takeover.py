"""Before a session opens, it may be cancelled, or a cached prefix may be evicted."""

import asyncio

import pytest

from dsd_core.errors import PeerLost
from dsd_core.speculation.prefix_hashes import BLOCK, PrefixHashes
from dsd_node.stage.kv_allocator import KvRequest
from tests.conftest import LAYERS
from tests.swarm_client import swarm_client


async def node_with_prefix(swarm, target):
    """Return a node, its allocator, and a function that claims the first tokens of its one cached prefix."""
    node = await swarm.start(target, range(LAYERS), keep_seconds=600.0)
    async with swarm_client(swarm.addresses, str(target), "none") as client:
        await client.generate([5, 6, 7] * BLOCK, max_new_tokens=1)
    allocator = node.service._kv_allocator
    [prefix] = allocator.kept

    def claim(tokens, *, takes):
        allocator._may_take = lambda *_: takes
        hashes = PrefixHashes.of(prefix.text.tokens[:tokens].tolist())
        return allocator.claim(bytes(16), KvRequest(prefix.caller.peer, 256, 256, prefix.caller, hashes))

    return node, allocator, claim


async def test_a_cancelled_truncation_invalidates_planned_copies(new_swarm, target):
    node, allocator, claim = await node_with_prefix(new_swarm, target)
    copying, taking = claim(2 * BLOCK, takes=False), claim(BLOCK, takes=True)
    async with node.engine.held_up():
        opening = asyncio.create_task(allocator.open(taking))
        await asyncio.sleep(0)
        opening.cancel()
        await asyncio.wait([opening])
        allocator.cancel(taking)
    kv_cache = await allocator.open(copying)
    await allocator._scheduler.release(kv_cache)
    assert copying.cached_tokens == 0


async def test_a_session_starts_empty_if_the_backend_drops_its_claimed_prefix(new_swarm, target, monkeypatch):
    _, allocator, claim = await node_with_prefix(new_swarm, target)
    taking = claim(BLOCK, takes=True)

    def dropped(kv_cache, *_):
        kv_cache.close()
        raise PeerLost("the prefix is gone")

    monkeypatch.setattr(allocator._scheduler.span, "resume", dropped)
    kv_cache = await allocator.open(taking)
    assert (taking.cached_tokens, kv_cache.closed) == (0, False)
    await allocator._scheduler.release(kv_cache)


async def test_a_prefix_survives_a_cancellation_after_its_takeover(new_swarm, target):
    _, allocator, claim = await node_with_prefix(new_swarm, target)
    taking = claim(2 * BLOCK, takes=True)
    kv_cache = await allocator.open(taking)
    await allocator.abandon(taking, kv_cache)
    allocator.cancel(taking)
    await allocator.drop_expired(0.0)
    assert not kv_cache.closed
    assert claim(2 * BLOCK, takes=False).cached_tokens == 2 * BLOCK


@pytest.mark.parametrize(("is_full", "is_cancelled"), [(True, False), (True, True), (False, False)])
async def test_an_allocation_waits_for_an_eviction_only_if_it_needs_that_memory(
    new_swarm, target, monkeypatch, is_full, is_cancelled
):
    node, allocator, _ = await node_with_prefix(new_swarm, target)
    [prefix], span, was_freed = allocator.kept, allocator._scheduler.span, []
    reserve = span.reserve
    monkeypatch.setattr(span, "reserve", lambda tokens: was_freed.append(prefix.kv_cache.closed) or reserve(tokens))
    if is_full:
        monkeypatch.setattr(type(allocator.admission), "spare_bytes", 0)
    async with node.engine.held_up():
        evicting = asyncio.create_task(allocator.drop_all())
        opening = asyncio.create_task(allocator.open(allocator.claim(bytes(16), KvRequest(prefix.caller.peer, 256, 256))))
        await asyncio.sleep(0)
        if is_cancelled:
            evicting.cancel()
            await asyncio.wait([evicting])
    await asyncio.wait([evicting])
    await allocator._scheduler.release(await opening)
    assert was_freed == [is_full]


async def test_an_allocation_evicts_again_if_the_eviction_that_it_awaited_freed_too_little(new_swarm, target, monkeypatch):
    node, allocator, _ = await node_with_prefix(new_swarm, target)
    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        await client.generate([7, 6, 5] * BLOCK, max_new_tokens=1)
    leaving = allocator.kept.evict(1)
    [staying] = allocator.kept
    monkeypatch.setattr(type(allocator.admission), "spare_bytes", allocator.kept.nbytes)
    async with node.engine.held_up():
        evicting = asyncio.create_task(allocator._evictor.free(leaving))
        opening = asyncio.create_task(allocator.open(allocator.claim(bytes(16), KvRequest(staying.caller.peer, 256, 256))))
        await asyncio.sleep(0)
        assert list(allocator.kept) == [staying]
        monkeypatch.setattr(type(allocator.admission), "spare_bytes", 0)
    await evicting
    await allocator._scheduler.release(await opening)
    assert staying.kv_cache.closed
