"""A new session waits for closing ones only as long as that gives it a longer prefix."""

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest

from dsd_core.membership.ids import PeerId
from dsd_core.speculation.prefix_hashes import HashedTokens, PrefixHashes
from dsd_node.rpc.session_opener import SessionOpener
from dsd_node.stage.kv_allocator import KvRequest
from dsd_node.stage.prefix_cache import CachedPrefix, Caller, PrefixCache
from tests.node.stage.test_prefix_cache import Memory

CALLER = Caller(PeerId("gateway"), b"")


class Table:
    """Sessions with these prompts, which close one after another once `close_next` is called."""

    def __init__(self, *prompts):
        prefixes = [CachedPrefix(CALLER, HashedTokens(np.array(tokens)), Memory(), 0.0) for tokens in prompts]
        self.running = {each: SimpleNamespace(caller=CALLER, prompt=lambda each=each: each) for each in prefixes}
        self.closing, self.allocator = {}, SimpleNamespace(kept=PrefixCache(600.0))

    def close_next(self):
        if prefix := next(iter(self.running), None):
            self.closing[prefix] = self.running.pop(prefix), asyncio.create_task(self._cache(prefix))

    async def _cache(self, prefix):
        await asyncio.sleep(0.01)
        self.allocator.kept.insert(prefix)
        del self.closing[prefix]
        self.close_next()


@pytest.mark.parametrize(("system_tokens", "awaited_closes"), [(70, 0), (2000, 2)])
async def test_a_prefix_is_not_missed_because_its_session_begins_to_close(system_tokens, awaited_closes):
    system_prompt = list(range(system_tokens))
    table = Table([*system_prompt, 1, 1, 1], [*system_prompt, 2, 2, 2])
    scheduler = SimpleNamespace(span=SimpleNamespace(vocab_size=system_tokens))
    opener = SessionOpener(SimpleNamespace(tokenizer=None), scheduler, table, None, None, None, None, None)
    wanted = KvRequest(CALLER.peer, 0, 0, CALLER, PrefixHashes.of([*system_prompt, 2, 2]), is_expected=True)
    table.close_next()

    await opener._await_cached_prefix(wanted)

    assert (opener._claimable(wanted)[1], len(table.allocator.kept)) == (len(wanted.prefix), awaited_closes)
    while table.closing:
        await asyncio.wait([task for _, task in table.closing.values()])
