"""Eviction from the prefix cache on disk, and its record of a prefix's reuse."""

import os
import time
from pathlib import Path

import numpy as np
import pytest

from dsd_core.prefix_cache.eviction import LIFETIME_SECONDS, Reuse
from dsd_core.speculation.prefix_hashes import HashedTokens, PrefixHashes
from dsd_engine.model.block_files import BlockFile
from dsd_engine.model.prefix_archive import Block, SavedPrefix, block_ranges
from dsd_node.stage.disk import store as stores
from dsd_node.stage.disk.directory import DIRECTORY
from dsd_node.stage.disk.entry import decode, decode_header
from dsd_node.stage.disk.store import MAX_AGE_SECONDS, PrefixStore
from tests.node.stage.disk.test_store import BLOCK_BYTES, FROZEN, TOKEN_BYTES, found, text, with_new_checksum

pytestmark = pytest.mark.quick


def save(store, tokens, reuse=Reuse.NONE, caller=b"a"):
    """Save a prefix of zeros, and return whether the store has taken it."""
    blocks = tuple(Block("kv", start, stop, TOKEN_BYTES * (stop - start)) for start, stop in block_ranges(len(tokens)))
    pending = store.begin(caller, HashedTokens(np.array(tokens)), SavedPrefix(len(tokens), blocks), len(tokens), reuse)
    if pending is not None:
        sizes = {path: Path(path).write_bytes(bytes(block.nbytes)) for block, path in pending.paths.items()}
        store.commit(pending, [BlockFile(path, nbytes, "") for path, nbytes in sizes.items()])
    return pending is not None


def age(data_dir, seconds):
    for path in (data_dir / DIRECTORY).glob("*.prefix"):
        os.utime(path, (0, time.time() - seconds))


@pytest.mark.parametrize("batch", [b"a", b"b"], ids=["its own caller", "another caller"])
def test_at_the_limit_on_entries_short_rows_leave_long_prefixes(tmp_path, monkeypatch, batch):
    monkeypatch.setattr(stores, "MAX_ENTRIES", 5)
    store = PrefixStore(tmp_path, 1 << 30, "span")
    for first in (1, 2):
        save(store, text(600, first))
    for row in range(10, 18):
        save(store, text(70, row), caller=batch)
    assert [found(store, text(600, first)) for first in (1, 2)] == [600, 600]
    assert len(list(tmp_path.rglob("*.prefix"))) == 5


@pytest.mark.parametrize(("idle_seconds", "kept"), [(LIFETIME_SECONDS, 256), (3 * LIFETIME_SECONDS, 0)])
def test_reuse_protects_a_prefix_after_a_restart_until_it_is_stale(tmp_path, idle_seconds, kept):
    save(PrefixStore(tmp_path, 8 * BLOCK_BYTES, "span"), text(256), Reuse.CONTINUED)
    age(tmp_path, idle_seconds)
    store = PrefixStore(tmp_path, 8 * BLOCK_BYTES, "span")
    for row in range(10, 14):
        save(store, text(256, row))
    assert found(store, text(256)) == kept


def test_a_document_is_not_written_in_place_of_its_callers_conversation(tmp_path):
    store = PrefixStore(tmp_path, 8 * BLOCK_BYTES, "span")
    save(store, text(640), Reuse.CONTINUED)
    files = set(tmp_path.rglob("*"))
    assert not save(store, text(512, 2))
    assert set(tmp_path.rglob("*")) == files
    assert save(store, text(512, 2), Reuse.CONTINUED), "but a later conversation is"


def test_reuse_is_stored_if_the_text_is_already_there_and_passes_to_the_next_turn(tmp_path):
    store = PrefixStore(tmp_path, 1 << 30, "span")
    for length, reuse in (200, Reuse.NONE), (200, Reuse.CONTINUED), (300, Reuse.NONE):
        save(store, text(length), reuse)
        store = PrefixStore(tmp_path, 1 << 30, "span")
    store.unlock(b"a")
    entry, length = store.match(b"a", PrefixHashes.of(text(300)))
    assert (length, entry.reuse) == (300, Reuse.CONTINUED)


def test_reuse_does_not_delay_the_expiry(tmp_path):
    save(PrefixStore(tmp_path, 1 << 30, "span"), text(256), Reuse.CONTINUED)
    age(tmp_path, MAX_AGE_SECONDS + 1)
    PrefixStore(tmp_path, 1 << 30, "span")
    assert not any((tmp_path / DIRECTORY).iterdir())


def test_a_frozen_entry_keeps_its_reuse():
    entry = decode(next(FROZEN.glob("*.prefix")).read_bytes(), b"a")
    assert (entry.reuse, entry.prompt_tokens) == (Reuse.CONTINUED, 120)


@pytest.mark.parametrize("value", [b"3", b"-1", b'"2"', b"null", b"[]", b"1e999"])
def test_an_entry_with_an_impossible_reuse_is_damaged(value):
    content = next(FROZEN.glob("*.prefix")).read_bytes()
    assert decode_header(with_new_checksum(content.replace(b'"reuse": 2', b'"reuse": ' + value))) is None
