"""A deleted chat's prefixes leave every node that is on, and are unreadable on the others. Other chats stay cached."""

import asyncio

import pytest

from dsd_client.chat_store.chat_keys import ChatKeys
from dsd_client.chat_store.sealing import OWNER
from dsd_client.swarm.peers import forgetting
from dsd_client.swarm.session import prefix_index, prefix_lookup
from dsd_node.stage import known_chats
from dsd_node.stage.disk import cache
from dsd_node.stage.disk.store import PrefixStore
from tests.conftest import eventually
from tests.node.stage.disk.restarts import Machines
from tests.swarm_client import swarm_client

SYSTEM = [1 + 7 * index % 300 for index in range(128)]
PROMPTS = {"secret": [*SYSTEM, *[5] * 172], "other": [*SYSTEM, *[9] * 172]}
WHOLE = 299


@pytest.fixture
def machines(target, tmp_path, monkeypatch):
    monkeypatch.setattr(prefix_lookup, "CACHE_LOOKUP_MIN_TOKENS", 100)
    monkeypatch.setattr(cache, "SAVE_AFTER_SECONDS", 0.0)
    return Machines(target, [range(2), range(2, 4)], tmp_path)


@pytest.fixture
def keys(tmp_path):
    return ChatKeys(tmp_path / "client", OWNER)


async def cached(client, keys, chat, prompt=None):
    result = await client.generate(PROMPTS[prompt or chat], max_new_tokens=4, chat_key=keys.of(chat))
    assert result.stats.reroutes == 0
    return result.stats.cached_tokens


async def delete(client, keys, chat):
    keys.on_deleted = (names := []).append
    keys.destroy(chat)
    await client.forget_chats(names)


def in_memory(machines):
    """Return the number of prefixes and of remembered prompts on each node."""
    caches = [node.service._kv_allocator.kept for node in machines.swarm.nodes]
    return [(len(each), len(each._history)) for each in caches]


async def until_settled(machines, prefixes):
    """Wait until each node has so many prefixes, and has written them."""
    for allocator in [node.service._kv_allocator for node in machines.swarm.nodes]:
        await eventually(lambda a=allocator: len(a.kept) == prefixes and not any(map(a.disk.is_unsaved, a.kept)))


async def test_a_deletion_frees_memory_and_disks_and_spares_the_chat_that_shares_its_system_prompt(machines, keys):
    async with machines.running() as client:
        assert await cached(client, keys, "other") == 0
        await until_settled(machines, 1)
        others = machines.files()
        assert await cached(client, keys, "secret") == len(SYSTEM)
        await until_settled(machines, 2)
        assert len(machines.files("*.prefix")) == 4
        await delete(client, keys, "secret")
        assert machines.files() == others
        await eventually(lambda: in_memory(machines) == [(1, 1)] * 2)
        assert await cached(client, keys, "other") == WHOLE
        assert await cached(client, keys, "new", prompt="secret") == len(SYSTEM)


@pytest.mark.faults("sessions")
async def test_a_node_that_was_off_keeps_only_files_that_no_key_opens(machines, keys):
    async with machines.running() as client:
        await cached(client, keys, "secret"), await cached(client, keys, "other")
    keys.destroy("secret")
    async with machines.running() as client:
        assert await cached(client, keys, "secret") == 0
    async with machines.running() as client:
        assert await cached(client, keys, "other") == WHOLE


@pytest.mark.faults("sessions")
async def test_a_silent_node_delays_no_other(machines, keys, monkeypatch):
    monkeypatch.setattr(forgetting, "PATIENCE_SECONDS", 2.0)
    async with machines.running() as client:
        await cached(client, keys, "secret")
        await until_settled(machines, 1)
        await machines.swarm.nodes[0].kill()
        await delete(client, keys, "secret")
        assert (bool(machines.files(node=0)), machines.files(node=1)) == (True, [])


@pytest.mark.faults("sessions")
async def test_neither_an_open_session_nor_a_late_one_caches_a_deleted_chat(machines, keys, monkeypatch):
    async with machines.running() as client:
        key = keys.of("secret")
        async with client.conversation(positions=400, chat_key=key) as conversation:
            async for _ in conversation.ask(PROMPTS["secret"], max_new_tokens=2):
                pass
            await delete(client, keys, "secret")
        await client.generate(PROMPTS["secret"], max_new_tokens=2, chat_key=key)
        await machines.swarm.is_free()
        await eventually(lambda: not machines.files())
        monkeypatch.setattr(known_chats, "REFUSED_SECONDS", 0.0)  # The store has failed to delete it.
        result = await client.generate(PROMPTS["secret"], max_new_tokens=4, chat_key=keys.of("secret"))
        assert (result.stats.cached_tokens, await cached(client, keys, "secret")) == (0, WHOLE)


@pytest.mark.faults("sessions")
async def test_a_deletion_during_a_write_leaves_no_file(machines, keys, monkeypatch):
    loop, commit, deletions = asyncio.get_running_loop(), PrefixStore.commit, []

    def commit_after_deletion(*arguments):
        deletions.append(asyncio.run_coroutine_threadsafe(delete(client, keys, "secret"), loop))
        deletions[-1].result(30)
        commit(*arguments)

    monkeypatch.setattr(PrefixStore, "commit", commit_after_deletion)
    async with machines.running() as client:
        await cached(client, keys, "secret")
        await eventually(lambda: deletions and all(each.done() for each in deletions))
    assert machines.files() == []


@pytest.mark.faults("sessions")
async def test_another_client_cannot_remove_a_chat_by_its_name(machines, keys):
    async with machines.running() as client:
        await cached(client, keys, "secret")
        async with swarm_client(machines.swarm.addresses, str(machines.model), "none", audit=None) as stranger:
            await stranger.forget_chats([keys.of("secret").name])
        assert await cached(client, keys, "secret") == WHOLE


@pytest.mark.faults("sessions")
async def test_a_chat_without_a_secret_stays_in_memory_and_is_removed_from_there(machines, keys):
    async with machines.running() as client:
        await client.generate(PROMPTS["secret"], max_new_tokens=4, chat_key=keys.of("secret", creates=False))
        await eventually(lambda: in_memory(machines) == [(1, 1)] * 2)
        await client.generate(PROMPTS["other"], max_new_tokens=4, chat_key=keys.of("other", creates=False))
        await delete(client, keys, "secret")
        assert await cached(client, keys, "new", prompt="secret") == len(SYSTEM)
        await delete(client, keys, "new")
    assert machines.files() == []


async def test_the_client_expects_another_chats_prefix_only_while_memory_may_have_it(keys, monkeypatch):
    index, pipeline, now = prefix_index.PrefixIndex(b"secret"), ("stage",), asyncio.get_running_loop().time()
    first, second = index.of("", keys.of("first")), index.of("", keys.of("second"))
    first.remember(pipeline, PROMPTS["secret"], on_disk=True)
    assert second.known(PROMPTS["other"]) == {pipeline: len(SYSTEM)}
    monkeypatch.setattr(prefix_index, "loop_time", lambda: now + prefix_index.PREFIX_TTL_SECONDS + 60)
    assert (first.known(PROMPTS["secret"]), second.known(PROMPTS["other"])) == ({pipeline: WHOLE}, {})
    index.forget_chats({keys.of("first").name})
    assert first.known(PROMPTS["secret"]) == {}
