"""A batch job of a conversation's own caller leaves that conversation whole: in memory, on the disk and in the client's index.

`tests/faults/gguf/test_scans.py` runs the tests with stages on both releases of llama.cpp.
"""

import numpy as np
import pytest

from dsd_client.swarm.session import prefix_index, prefix_lookup
from dsd_core.membership.ids import PeerId
from dsd_core.prefix_cache import history
from dsd_core.prefix_cache.eviction import Reuse
from dsd_core.speculation.prefix_hashes import HashedTokens, PrefixHashes
from dsd_engine.model.block_files import BlockFile
from dsd_engine.model.prefix_archive import Block, SavedPrefix, block_ranges
from dsd_node.stage import prefix_cache
from dsd_node.stage.disk import cache, directory, store
from tests.conftest import eventually, swarm_of
from tests.node.stage.disk.restarts import Machines
from tests.node.stage.test_prefix_cache import Memory
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.faults("sessions")

ANSWER, CACHE_TOKENS, DOCUMENT_TOKENS = 4, 1000, 200
ROWS = 5000
SCALE = 64
"""Real stages get this many times fewer rows, and limits on entries that are as many times lower."""


def text(length, seed):
    return np.random.default_rng(seed).integers(1, 300, length).tolist()


class Chat:
    def __init__(self, model):
        self.model, self.tokens = model, text(150, 0)

    async def turn(self, client):
        """Ask a further question, check the answer, and return the earlier tokens that were prefilled again."""
        computed = len(self.tokens) - 1
        self.tokens += text(20, len(self.tokens))
        result = await client.generate(self.tokens, max_new_tokens=ANSWER)
        self.model.greedy(self.tokens, ANSWER).assert_same(result.token_ids)
        self.tokens += result.token_ids
        return computed - result.stats.cached_tokens

    async def begin(self, client):
        assert [await self.turn(client) for _ in range(2)] == [149, 0]


def documents():
    return [text(DOCUMENT_TOKENS, 1000 + row) for row in range(10 * CACHE_TOKENS // DOCUMENT_TOKENS)]


def short_rows(monkeypatch):
    for module, limit in (
        (prefix_cache, "MAX_CACHED_PREFIXES"),
        (prefix_index, "MAX_INDEXED_PREFIXES"),
        (store, "MAX_ENTRIES"),
        (history, "MAX_PROMPTS"),
    ):
        monkeypatch.setattr(module, limit, getattr(module, limit) // SCALE)
    return [[*text(20, 1), *text(70, 1000 + row)] for row in range(ROWS // SCALE + 1)]


async def send(client, prompts):
    for prompt in prompts:
        await client.generate(prompt, max_new_tokens=1)


def limit_memory(swarm):
    for node in swarm.nodes:
        node.service._quotas.grant(node.engine.span.kv_bytes(CACHE_TOKENS))


@pytest.mark.parametrize("limit", ["bytes", "entries"])
async def test_a_conversation_stays_in_the_memory_of_two_stages(target, limit, monkeypatch):
    batch, chat = documents() if limit == "bytes" else short_rows(monkeypatch), Chat(target)
    async with swarm_of(target, 2, keep_seconds=600.0) as swarm, swarm_client(swarm.addresses, str(target), "none") as client:
        await chat.begin(client)
        if limit == "bytes":
            limit_memory(swarm)
        await send(client, batch)
        assert await chat.turn(client) == 0
        assert (await client.generate(batch[1], max_new_tokens=1)).stats.cached_tokens <= 25, "the batch has overflowed"


@pytest.mark.parametrize("caller", ["", "another key"])
async def test_a_conversation_outlasts_documents_that_share_a_system_prompt(target, caller):
    """One document fits beside the conversation, but two do not."""
    chat, system_prompt = Chat(target), text(70, 1)
    async with swarm_of(target, 2, keep_seconds=600.0) as swarm, swarm_client(swarm.addresses, str(target), "none") as client:
        await chat.begin(client)
        limit_memory(swarm)
        for row in range(3):
            prompt = system_prompt + text(380, 1000 + row)
            result = await client.generate(prompt, max_new_tokens=ANSWER, caller=caller)
            target.greedy(prompt, ANSWER).assert_same(result.token_ids)
            assert result.stats.cached_tokens >= 64 * bool(row), "the system prompt is still reused"
        assert await chat.turn(client) == 0


@pytest.mark.parametrize("limit", ["bytes", "entries"])
async def test_a_conversation_stays_on_the_disks_of_two_stages_across_restarts(target, limit, tmp_path, monkeypatch):
    monkeypatch.setattr(prefix_lookup, "CACHE_LOOKUP_MIN_TOKENS", 80)
    monkeypatch.setattr(cache, "SAVE_AFTER_SECONDS", 0.0)
    batch, chat = documents() if limit == "bytes" else short_rows(monkeypatch), Chat(target)
    machines = Machines(target, [range(2), range(2, 4)], tmp_path)
    async with machines.running() as client:
        await chat.begin(client)
        budget = machines.swarm.nodes[0].engine.span.kv_bytes(CACHE_TOKENS) if limit == "bytes" else 1 << 30
    async with machines.running(budget) as client:
        await send(client, batch)
    assert 1 < len(machines.files("*.prefix", node=0)) < len(batch) / 4, "the batch has overflowed"
    async with machines.running(budget) as client:
        assert await chat.turn(client) == 0


async def test_a_document_that_gives_way_to_the_next_is_written_to_the_disk(target, tmp_path):
    chat, batch = Chat(target), [text(70, 1) + text(380, 1000 + row) for row in range(2)]
    machines = Machines(target, [range(2), range(2, 4)], tmp_path)
    async with machines.running() as client:
        await chat.begin(client)
        limit_memory(machines.swarm)
        await send(client, batch)
        assert (await client.generate(batch[0], max_new_tokens=1)).stats.cached_tokens >= 448


async def test_a_conversation_that_begins_during_a_batch_misses_once(target):
    batch, chat, again = documents(), Chat(target), []
    async with swarm_of(target, 2, keep_seconds=600.0) as swarm, swarm_client(swarm.addresses, str(target), "none") as client:
        await send(client, batch[:1])
        limit_memory(swarm)
        for turn in range(3):
            again.append(await chat.turn(client))
            await send(client, batch[1 + 7 * turn :][:7])
    assert (again[1] > 150, again[2]) == (True, 0)


async def test_a_chat_that_kept_its_session_open_counts_as_a_conversation(target):
    async with swarm_of(target, 2, keep_seconds=600.0) as swarm, swarm_client(swarm.addresses, str(target), "none") as client:
        for turns in (1, 2):
            async with client.conversation(positions=200) as answers:
                for turn in range(turns):
                    async for _ in answers.ask(text(100, turns)[: 50 + 30 * turn], max_new_tokens=ANSWER):
                        pass
        for node in swarm.nodes:
            await eventually(lambda: len(node.service._kv_allocator.kept) == 2)  # noqa: B023
            assert [prefix.reuse for prefix in node.service._kv_allocator.kept] == [Reuse.NONE, Reuse.CONTINUED]


async def test_a_conversation_outlasts_5000_rows_at_the_real_limits_of_all_three_stores(tmp_path, monkeypatch):
    """The conversation is no longer than a row, so only its reuse can save it."""
    monkeypatch.setattr(directory, "sync", lambda _: None)
    monkeypatch.setattr("os.fsync", lambda _: None)
    memory, caller = prefix_cache.PrefixCache(1800.0), prefix_cache.Caller(PeerId("gateway"), b"")
    disk, index = store.PrefixStore(tmp_path, 20 << 30, "span"), prefix_index.PrefixIndex(b"secret")

    def request(tokens, at):
        hashed = HashedTokens(np.array(tokens))
        reuse = memory.note_prompt(caller, hashed.tokens, at)
        memory.insert(prefix_cache.CachedPrefix(caller, hashed, Memory(), at, reuse=reuse))
        blocks = tuple(Block("kv", start, stop, 1) for start, stop in block_ranges(len(tokens)))
        pending = disk.begin(b"caller", hashed, SavedPrefix(len(tokens), blocks), len(tokens), reuse)
        disk.commit(pending, [BlockFile(path, 1, "") for path in pending.paths.values()])
        index.answered([*tokens, 0], (), len(tokens), at)
        index.remember(("stage",), tokens)

    def found(tokens):
        hashes = PrefixHashes.of(tokens)
        return memory.match(caller, hashes)[1], disk.match(b"caller", hashes)[1], index.known([*tokens, 0])[("stage",)]

    conversation, rows = list(range(1, 151)), [[*range(128), *[1000 + row] * 30] for row in range(ROWS)]
    request(conversation[:100], 0.0)
    request(conversation, 0.0)
    for number, row in enumerate(rows):
        request(row, number / 3)
    assert found(conversation) == (150,) * 3
    assert (found(rows[100]), found(rows[-1])) == ((128,) * 3, (158,) * 3)
