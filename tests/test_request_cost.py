"""A row of a batch costs each cache and queue about the same work when it holds ten times as much. Work is lines of Python."""

import math
from itertools import count

import numpy as np
import pytest

from dsd_client.__main__ import cli
from dsd_client.gateway.openai_responses.store import ResponseStore
from dsd_client.swarm.session import prefix_index
from dsd_core.membership.ids import PeerId, peer_id_of, public_bytes_of
from dsd_core.speculation.prefix_hashes import HashedTokens, PrefixHashes
from dsd_engine.model.block_files import BlockFile
from dsd_engine.model.prefix_archive import Block, SavedPrefix, block_ranges
from dsd_node.limits.admission import SessionAdmission
from dsd_node.limits.quotas import Limits, Quotas
from dsd_node.stage import prefix_cache
from dsd_node.stage.disk import store
from tests.counting import python_lines
from tests.node.stage.test_prefix_cache import Memory

SYSTEM_PROMPT = list(range(150))
FEW, MANY, MAX_GROWTH = 20, 200, 1.2


def row(number):
    return [*SYSTEM_PROMPT, 1000 + number, *range(20)]


def growth(make_request):
    """Return the cost of a request after MANY others over that after FEW. `make_request` gets that number as the capacity."""
    lines = []
    for size in (FEW, MANY):
        request = make_request(size)
        for number in range(size + 1):
            request(number)
        lines.append(python_lines(lambda: request(size + 1)))  # noqa: B023
    return lines[1] / lines[0]


@pytest.mark.parametrize("is_memory_full", [False, True])
def test_a_stages_prefix_cache(monkeypatch, is_memory_full):
    def make_request(size):
        monkeypatch.setattr(prefix_cache, "MAX_CACHED_PREFIXES", size + is_memory_full)
        cache, caller = prefix_cache.PrefixCache(600.0), prefix_cache.Caller(PeerId("gateway"), b"")

        def request(number):
            assert cache.match(caller, PrefixHashes.of(SYSTEM_PROMPT))[1] == (len(SYSTEM_PROMPT) if number else 0)
            cache.note_prompt(caller, np.array(row(number)), float(number))
            cache.insert(prefix_cache.CachedPrefix(caller, HashedTokens(np.array(row(number))), Memory(), float(number)))
            cache.evict(cache.nbytes - size * Memory().nbytes, caller.peer)
            assert len(cache) == min(size, number + 1)

        return request

    assert growth(make_request) <= MAX_GROWTH


async def test_the_clients_prefix_index(monkeypatch):
    def make_request(size):
        monkeypatch.setattr(prefix_index, "MAX_INDEXED_PREFIXES", size)
        index, pipeline = prefix_index.PrefixIndex(b"secret"), ("stage",)

        def request(number):
            assert index.known(row(number)) == ({pipeline: len(SYSTEM_PROMPT)} if number else {})
            assert not index.follows_prompt(pipeline, row(number))
            index.remember(pipeline, row(number))
            index.answered([*row(number), 7], (), 0, math.inf)
            index.remember(pipeline, [*row(number), 7])

        return request

    assert growth(make_request) <= MAX_GROWTH


@pytest.mark.faults("sessions")
def test_a_full_prefix_cache_on_disk(tmp_path, monkeypatch):
    def make_request(size):
        monkeypatch.setattr(store, "MAX_ENTRIES", size)
        disk = store.PrefixStore(tmp_path / str(size), 1 << 30, "span")

        def request(number):
            assert disk.match(b"a", PrefixHashes.of(SYSTEM_PROMPT))[1] == (len(SYSTEM_PROMPT) if number else 0)
            text = HashedTokens(np.array(row(number)))
            assert not disk.holds(b"a", text)
            saved = SavedPrefix(len(text), tuple(Block("kv", start, stop, 1) for start, stop in block_ranges(len(text))))
            pending = disk.begin(b"a", text, saved)
            disk.commit(pending, [BlockFile(path, 1, "") for path in pending.paths.values()])

        return request

    assert growth(make_request) <= MAX_GROWTH


def test_the_stored_responses_of_many_callers():
    def make_request(_):
        responses = ResponseStore()
        return lambda number: responses.put(f"caller {number}", {"id": "one"}, [])

    assert growth(make_request) <= MAX_GROWTH


def test_a_stages_queue_checks_its_places_once_in_a_while_and_not_after_each_event(monkeypatch):
    quotas = Quotas(Limits(kv_bytes=1000, peer_share=1.0, is_private=True))
    admission, checks, max_reservation = SessionAdmission(quotas), count(), quotas.max_reservation
    monkeypatch.setattr(quotas, "max_reservation", lambda peer: (next(checks), max_reservation(peer))[1])
    for number in range(MANY):
        admission.join(bytes([number]), PeerId("client"), 600, number / MANY)
        admission.schedule(number / MANY)
    assert (len(admission.queue.waiting), next(checks) < 5) == (MANY - 1, True)


def test_a_peers_key_and_a_programs_options_are_derived_once():
    peer = peer_id_of(key := bytes(range(32)))
    assert (public_bytes_of(peer), "drafter" in cli.options) == (key, True)
    assert python_lines(lambda: (public_bytes_of(peer), cli.options)) == python_lines(lambda: None)
