"""Prefixes outlast a restart on the disk. Whatever happens to the files, the answer is right."""

import errno
import shutil
from pathlib import Path

import numpy as np
import pytest

from dsd_client.swarm.session import prefix_lookup
from dsd_client.swarm.session.prefix_index import PrefixIndex
from dsd_core.system import atomic_file
from dsd_node.rpc import promised_sessions
from dsd_node.stage.disk.store import MAX_SIMILAR_ENTRIES
from tests.node.stage.disk.restarts import Machines

PROMPT = [1 + 7 * index % 300 for index in range(300)]


@pytest.fixture
def machines(target, tmp_path, monkeypatch):
    monkeypatch.setattr(prefix_lookup, "CACHE_LOOKUP_MIN_TOKENS", 100)
    return Machines(target, [range(2), range(2, 4)], tmp_path)


def assert_right(machines, result, cached_tokens, prompt=PROMPT):
    assert result.stats.cached_tokens == cached_tokens
    machines.model.greedy(prompt, 4).assert_same(result.token_ids)


@pytest.mark.faults("sessions")
async def test_a_prefix_outlasts_a_restart_of_all_nodes_and_the_client_for_its_caller_only(machines):
    assert_right(machines, await machines.ask(PROMPT), 0)
    edited = [*PROMPT[:200], *[9] * 50]
    async with machines.running() as client:
        assert_right(machines, await client.generate(edited, max_new_tokens=4), 200, edited)
        assert_right(machines, await client.generate(PROMPT, max_new_tokens=4), len(PROMPT) - 1)
        assert_right(machines, await client.generate(PROMPT, max_new_tokens=4, caller="another"), 0)


async def test_a_prefix_that_the_client_expects_is_loaded_after_its_eviction(machines):
    async with machines.running() as client:
        await client.generate(PROMPT, max_new_tokens=4)
        for node in machines.swarm.nodes:
            await node.service._kv_allocator.drop_all()  # Its files are still being written.
        result = await client.generate(PROMPT, max_new_tokens=4)
    assert_right(machines, result, len(PROMPT) - 1)
    assert result.stats.reroutes == 0


@pytest.mark.faults("failover")
async def test_a_conversation_that_is_open_at_a_drain_is_saved(machines):
    async with machines.running() as client, client.conversation(positions=400) as conversation:
        async for _ in conversation.ask(PROMPT, max_new_tokens=2):
            pass
        await machines.swarm.stop()
    assert_right(machines, await machines.ask(PROMPT), len(PROMPT) - 1)


@pytest.mark.parametrize("option", ["keep", "keep_on_disk"])
async def test_nothing_is_written_without_the_clients_consent(machines, option):
    async with machines.running(**{option: False}) as client:
        await client.generate(PROMPT, max_new_tokens=4)
        assert_right(machines, await client.generate(PROMPT, max_new_tokens=4), 0 if option == "keep" else len(PROMPT) - 1)
    assert machines.files() == []


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("key", [b"", b"short", bytes(32), bytes(1000)], ids=len)
async def test_a_missing_or_wrong_key_is_a_miss_and_the_right_one_still_hits(machines, key, monkeypatch):
    await machines.ask(PROMPT)
    with monkeypatch.context() as patch:
        patch.setattr(PrefixIndex, "disk_key", lambda *_: key)
        assert_right(machines, await machines.ask(PROMPT), 0)
    assert_right(machines, await machines.ask(PROMPT), len(PROMPT) - 1)


@pytest.mark.faults("sessions")
async def test_no_file_of_a_node_has_the_prompt_or_its_key(machines, tmp_path):
    await machines.ask(PROMPT)
    keys = [PrefixIndex.load(tmp_path / "client").disk_key(node.peer) for node in machines.swarm.nodes]
    private = [np.array(PROMPT[:4], "<u4").tobytes(), *keys, *(key.hex().encode() for key in keys)]
    contents = [path.read_bytes() for path in tmp_path.glob("node-*/**/*") if path.is_file()]
    assert len(set(keys)) == len(machines.files("*.prefix")) == 2
    assert not [part for part in private for content in contents if part in content]


def flip_a_bit(path):
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)


def swap_with_other_node(path):
    others = path.parents[2].glob(f"node-0/*/*{path.suffix}")
    shutil.copyfile(next(other for other in others if other.stat().st_size == path.stat().st_size), path)


def truncate(path):
    path.write_bytes(path.read_bytes()[:-1])


@pytest.mark.faults("failover")
@pytest.mark.parametrize("is_slow", [False, True], ids=["", "after the promise"])
@pytest.mark.parametrize("suffix", ["block", "prefix"])
@pytest.mark.parametrize("damage", [flip_a_bit, swap_with_other_node, truncate, Path.unlink])
async def test_a_damaged_file_on_one_stage_means_a_new_prefill(machines, damage, suffix, is_slow, monkeypatch):
    await machines.ask(PROMPT)
    damage(machines.files(f"*.{suffix}", node=1)[0])
    with monkeypatch.context() as patch:
        if is_slow:
            patch.setattr(promised_sessions, "MAX_OPENING_WAIT_SECONDS", 0.0)
        assert_right(machines, await machines.ask(PROMPT), 0)
    assert_right(machines, await machines.ask(PROMPT), len(PROMPT) - 1)


async def test_a_full_disk_leaves_no_files_and_fails_no_request(machines, monkeypatch):
    writing, left = atomic_file.writing, iter(range(2))

    def until_full(path, **options):
        if path.parent.name == "prefix-cache" and next(left, None) is None:
            raise OSError(errno.ENOSPC, "No space left on device")
        return writing(path, **options)

    monkeypatch.setattr(atomic_file, "writing", until_full)
    async with machines.running() as client:
        await client.generate(PROMPT, max_new_tokens=4)
        await machines.evict()
        assert machines.files() == []
        assert_right(machines, await client.generate(PROMPT, max_new_tokens=4), 0)


@pytest.mark.faults("failover")
async def test_a_node_without_a_budget_deletes_its_cache(machines):
    await machines.ask(PROMPT)
    assert machines.files()
    assert_right(machines, await machines.ask(PROMPT, budget=0), 0)
    assert machines.files() == []


@pytest.mark.faults("sessions")
async def test_of_a_batch_that_differs_in_a_few_tokens_only_some_prefixes_are_written(machines):
    conversation = [*PROMPT[:100], *[9] * 150]
    async with machines.running() as client:
        await client.generate(conversation, max_new_tokens=4)
        for number in range(2 * MAX_SIMILAR_ENTRIES):
            await client.generate([*PROMPT[:100], *[10 + number] * 20], max_new_tokens=4)
    assert MAX_SIMILAR_ENTRIES <= len(machines.files("*.prefix", node=0)) <= MAX_SIMILAR_ENTRIES + 1
    assert_right(machines, await machines.ask(conversation), len(conversation) - 1, conversation)
