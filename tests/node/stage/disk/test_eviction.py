"""What the prefix cache on disk evicts, and what it stores of a prefix's reuse."""

import hashlib
import os
import time
from pathlib import Path

import numpy as np
import pytest

from dsd_core.decoding.prefix_hashes import HashedTokens, PrefixHashes
from dsd_core.model.block_files import BlockFile
from dsd_core.model.prefix_archive import Block, SavedPrefix, block_ranges
from dsd_core.prefix_cache.eviction import LIFETIME_SECONDS, Reuse
from dsd_node.stage.disk import store as stores
from dsd_node.stage.disk.entry import DIGEST_BYTES, decode, encode
from dsd_node.stage.disk.store import DIRECTORY, MAX_AGE_SECONDS, PrefixStore
from tests.node.stage.disk.test_store import BLOCK_BYTES, TOKEN_BYTES, found, text

pytestmark = pytest.mark.quick

OF_0_8_0 = Path(__file__).with_name("format_2.prefix")
WITH_REUSE = Path(__file__).with_name("format_1_with_reuse.prefix")


def save(store, tokens, reuse=Reuse.NONE, caller="a"):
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


@pytest.mark.parametrize("batch", ["a", "b"], ids=["its own caller", "another caller"])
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
    entry, length = store.match("a", PrefixHashes.of(text(300)))
    assert (length, entry.reuse) == (300, Reuse.CONTINUED)


def test_reuse_does_not_delay_the_expiry(tmp_path):
    save(PrefixStore(tmp_path, 1 << 30, "span"), text(256), Reuse.CONTINUED)
    age(tmp_path, MAX_AGE_SECONDS + 1)
    PrefixStore(tmp_path, 1 << 30, "span")
    assert not any((tmp_path / DIRECTORY).iterdir())


def test_a_hybrids_entry_of_0_8_0_is_found_and_still_expires(tmp_path):
    frozen = decode(content := OF_0_8_0.read_bytes())
    (directory := tmp_path / DIRECTORY).mkdir()
    (directory / f"{frozen.name}.prefix").write_bytes(content)
    for file in frozen.files:
        (directory / f"{file.name}.block").write_bytes(bytes(file.nbytes))
    entry, length = PrefixStore(tmp_path, 1 << 30, frozen.span).match(frozen.caller, PrefixHashes.of(frozen.text.tokens))
    assert (length, entry.reuse, entry.saved.version) == (len(frozen.text), Reuse.NONE, 2)
    age(tmp_path, MAX_AGE_SECONDS + 1)
    PrefixStore(tmp_path, 1 << 30, frozen.span)
    assert not any(directory.iterdir())


def test_a_frozen_entry_keeps_its_reuse():
    entry = decode(content := WITH_REUSE.read_bytes())
    assert (entry.reuse, entry.prompt_tokens, encode(entry)) == (Reuse.CONTINUED, 120, content)


@pytest.mark.parametrize("value", [b"3", b"-1", b'"2"', b"null", b"[]", b"1e999"])
def test_an_entry_with_an_impossible_reuse_is_damaged(value):
    magic, _, rest = WITH_REUSE.read_bytes().partition(b"\n")
    body = rest[DIGEST_BYTES:].replace(b'"reuse": 2', b'"reuse": ' + value)
    assert decode(magic + b"\n" + hashlib.sha256(body).digest() + body) is None
