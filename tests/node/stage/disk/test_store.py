"""The directory of the prefix cache on disk: its format, budget and lifetime."""

import hashlib
import os
import random
import shutil
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from dsd_core.errors import InvalidWeights, StorageFull
from dsd_core.speculation.prefix_hashes import HashedTokens, PrefixHashes
from dsd_engine.model.block_files import Background, read_blocks, write_blocks
from dsd_engine.model.prefix_archive import Block, SavedPrefix, block_ranges
from dsd_node.stage.disk import entry as entries
from dsd_node.stage.disk.directory import DIRECTORY
from dsd_node.stage.disk.store import MAX_AGE_SECONDS, MAX_SIMILAR_ENTRIES, PrefixStore, expire_prefixes, forget_chats

pytestmark = pytest.mark.quick

TOKEN_BYTES = 128
BLOCK_BYTES = 128 * TOKEN_BYTES
CHECKED_FROM = len(entries.MAGIC) + entries.DIGEST_BYTES
FROZEN = Path(__file__).with_name("format_5")


def text(length, first=1):
    return [first, *range(2, length + 1)]


def save(store, tokens, key=b"a", *, commits=True, kind="kv", origin=entries.NO_ORIGIN, min_length=1):
    """Save a prefix whose every byte is its block's number, and return the number of blocks written."""
    blocks = tuple(Block(kind, start, stop, TOKEN_BYTES * (stop - start)) for start, stop in block_ranges(len(tokens)))
    pending = store.begin(key, HashedTokens(np.array(tokens)), SavedPrefix(len(tokens), blocks, min_length), origin=origin)
    if pending is None:
        return 0
    data = [(path, np.full(block.nbytes, blocks.index(block), np.uint8)) for block, path in pending.paths.items()]
    writing = Background(lambda: write_blocks(data))
    while (files := writing.poll()) is None:
        time.sleep(0.001)
    if commits:
        store.commit(pending, files)
    return len(data)


def found(store, tokens, key=b"a"):
    store.unlock(key)
    return store.match(key, PrefixHashes.of(tokens))[1]


def files_of(store, tokens):
    assert found(store, tokens) == len(tokens)
    return store.files_of(*store.match(b"a", PrefixHashes.of(tokens)))[1]


def with_new_checksum(content):
    return entries.MAGIC + hashlib.sha256(content[CHECKED_FROM:]).digest() + content[CHECKED_FROM:]


def used_bytes(data_dir):
    return sum(path.stat().st_size for path in (data_dir / DIRECTORY).iterdir())


def test_a_growing_conversation_writes_only_its_new_blocks_and_leaves_one_entry(tmp_path):
    store = PrefixStore(tmp_path, 1 << 30, "span")
    assert [save(store, text(length)) for length in (300, 300, 200, 400, 640)] == [3, 0, 0, 2, 2]
    assert sorted(path.suffix for path in (tmp_path / DIRECTORY).iterdir()) == [".block"] * 5 + [".prefix"]


def test_entries_are_found_only_by_their_span_and_caller(tmp_path):
    save(PrefixStore(tmp_path, 1 << 30, "span"), text(300))
    assert found(PrefixStore(tmp_path, 1 << 30, "other span"), text(300)) == 0
    store = PrefixStore(tmp_path, 1 << 30, "span")
    assert (found(store, text(300)), found(store, text(300), b"b")) == (300, 0)
    assert save(store, text(300), b"b") == 3


@pytest.mark.skipif(sys.platform == "win32", reason="it has ACLs instead of modes")
def test_only_the_nodes_user_can_read_the_files(tmp_path):
    (tmp_path / DIRECTORY).mkdir(mode=0o755)
    save(PrefixStore(tmp_path, 1 << 30, "span"), text(300))
    assert not any(path.stat().st_mode & 0o077 for path in [tmp_path / DIRECTORY, *(tmp_path / DIRECTORY).iterdir()])


def test_the_caller_that_holds_the_most_loses_its_oldest_entry(tmp_path):
    budget = 8 * BLOCK_BYTES
    store = PrefixStore(tmp_path, budget, "span")
    save(store, text(256), b"b")
    for first in (1, 2, 3):
        save(store, text(256, first))
        assert used_bytes(tmp_path) <= store.nbytes <= budget
    assert [found(store, text(256), b"b"), *(found(store, text(256, first)) for first in (1, 2, 3))] == [256, 0, 256, 256]
    PrefixStore(tmp_path, 3 * BLOCK_BYTES, "span")
    assert 0 < used_bytes(tmp_path) <= 3 * BLOCK_BYTES


def test_a_callers_chats_have_one_share_of_the_budget(tmp_path):
    store = PrefixStore(tmp_path, 8 * BLOCK_BYTES, "span")
    save(store, text(256), b"other")
    for key in (b"1", b"2", b"3"):
        save(store, text(256), key, origin=entries.PrefixOrigin("caller", key.decode()))
    assert [found(store, text(256), key) for key in (b"other", b"1", b"2", b"3")] == [256, 0, 256, 256]


@pytest.mark.parametrize("is_open", [True, False], ids=["with a span", "paused"])
def test_a_deleted_chat_loses_its_files_of_all_spans_and_other_chats_keep_theirs(tmp_path, is_open):
    save(PrefixStore(tmp_path, 1 << 30, "span"), text(300), b"kept", origin=entries.PrefixOrigin("caller", "kept"))
    kept = set((tmp_path / DIRECTORY).iterdir())
    for span in ("earlier span", "span"):
        save(store := PrefixStore(tmp_path, 1 << 30, span), text(300), origin=entries.PrefixOrigin("caller", "deleted"))
    if not is_open:
        del store
    forget_chats(tmp_path, {"deleted"})
    assert set((tmp_path / DIRECTORY).iterdir()) == kept
    assert found(PrefixStore(tmp_path, 1 << 30, "span"), text(300), b"kept") == 300


def test_a_start_deletes_the_entries_of_format_4_which_name_no_chat(tmp_path):
    shutil.copytree(FROZEN.with_name("format_4"), tmp_path / DIRECTORY, copy_function=shutil.copyfile)
    expire_prefixes(tmp_path)
    assert used_bytes(tmp_path) == 0


def test_of_a_prefix_beyond_the_budget_the_beginning_is_saved(tmp_path):
    store = PrefixStore(tmp_path, 4 * BLOCK_BYTES, "span")
    save(store, text(1000))
    assert found(store, text(1000)) == 384


def test_the_checkpoint_of_a_sliding_window_counts_towards_the_part_that_fits(tmp_path):
    store, tokens = PrefixStore(tmp_path, 6 * BLOCK_BYTES + 8192, "span"), HashedTokens(np.array(text(1024)))
    cells = [Block("kv", start, stop, BLOCK_BYTES) for start, stop in block_ranges(len(tokens))]
    window = Block("window", 128, 256, BLOCK_BYTES)
    pending = store.begin(b"a", tokens, SavedPrefix(len(tokens), (*cells, window), min_length=300))
    assert pending.entry.saved.blocks == (*cells[:5], window)


def test_nothing_is_written_to_a_nearly_full_disk(tmp_path, monkeypatch):
    store = PrefixStore(tmp_path, 1 << 30, "span")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1 << 40, free=1 << 30))
    with pytest.raises(StorageFull, match="nearly full"):
        save(store, text(300))
    assert used_bytes(tmp_path) == 0


def test_a_failed_entry_leaves_the_one_that_it_would_have_replaced(tmp_path, monkeypatch):
    store = PrefixStore(tmp_path, 1 << 30, "span")
    save(store, text(300))
    with monkeypatch.context() as patch:
        patch.setattr("dsd_node.stage.disk.store.encode", lambda _: sys.exit("a power cut"))
        with pytest.raises(SystemExit):
            save(store, text(600))
    assert found(PrefixStore(tmp_path, 1 << 30, "span"), text(600)) == 256


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize("next_turn", [text(1400), text(900) + [7] * 500], ids=["continued", "regenerated"])
@pytest.mark.parametrize("other_caller", [b"a", b"b"])
def test_an_interrupted_write_to_a_full_cache_leaves_the_previous_turn(tmp_path, next_turn, other_caller):
    store = PrefixStore(tmp_path, 14 * BLOCK_BYTES, "span")
    save(store, text(1024))
    save(store, text(512, first=2), other_caller)
    assert save(store, next_turn, commits=False)
    assert found(PrefixStore(tmp_path, 14 * BLOCK_BYTES, "span"), text(1024)) == 1024


def test_a_turn_that_cannot_fit_the_disk_evicts_nothing(tmp_path, monkeypatch):
    store = PrefixStore(tmp_path, 1 << 30, "span")
    save(store, text(1024))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=0, free=BLOCK_BYTES))
    with pytest.raises(StorageFull):
        save(store, text(1400))
    assert found(store, text(1024)) == 1024


def test_a_start_deletes_expired_entries_and_what_a_kill_has_left(tmp_path):
    store = PrefixStore(tmp_path, 1 << 30, "span")
    save(store, text(300))
    [entry] = (tmp_path / DIRECTORY).glob("*.prefix")
    os.utime(entry, (0, time.time() - MAX_AGE_SECONDS - 1))
    save(store, text(300, 2), commits=False)
    for name in (".new-0123", "notes.txt"):
        (tmp_path / DIRECTORY / name).write_text("half")
    PrefixStore(tmp_path, 1 << 30, "span")
    assert [path.name for path in (tmp_path / DIRECTORY).iterdir()] == ["notes.txt"]


def test_expiry_spares_the_blocks_that_a_span_is_writing_until_that_span_is_gone(tmp_path):
    store = PrefixStore(tmp_path, 1 << 30, "span")
    save(store, text(256), commits=False)
    expire_prefixes(tmp_path)
    assert used_bytes(tmp_path) == 2 * BLOCK_BYTES
    del store
    expire_prefixes(tmp_path)
    assert used_bytes(tmp_path) == 0


def test_no_change_to_an_entry_goes_unnoticed():
    [content], chance = [path.read_bytes() for path in FROZEN.glob("*.prefix")], random.Random(0)
    assert entries.decode(content, b"a").text.tokens.tolist() == text(130)
    for _ in range(300):
        at = chance.randrange(len(content))
        flipped = content[:at] + bytes([content[at] ^ 1 << chance.randrange(8)]) + content[at + 1 :]
        changes = flipped, content[:at], content + flipped[:at] + b"0"
        assert [entries.decode_header(changed) for changed in changes] == [None] * 3
        assert at < CHECKED_FROM or entries.decode(with_new_checksum(flipped), b"a") is None


def test_no_file_shows_a_token_or_a_block_and_no_name_follows_from_the_prompt(tmp_path):
    for key in (b"a", b"b"):
        save(PrefixStore(tmp_path, 1 << 30, "span"), text(300), key)
    contents = [path.read_bytes() for path in (tmp_path / DIRECTORY).iterdir()]
    assert len(set(contents)) == 2 * 4, "the two callers share no name and no ciphertext"
    plain = [np.array([7, 8, 9], "<u4").tobytes(), b"7, 8, 9", *(bytes([number]) * 8 for number in range(3))]
    assert not [part for part in plain for content in contents if part in content]


def test_after_a_start_only_the_right_key_unlocks_an_entry_and_a_wrong_one_destroys_nothing(tmp_path):
    save(first := PrefixStore(tmp_path, 1 << 30, "span"), text(300))
    store = PrefixStore(tmp_path, 1 << 30, "span")
    assert store.match(b"a", PrefixHashes.of(text(300))) == (None, 0)
    assert store.nbytes == first.nbytes
    assert [found(store, text(300), key) for key in (b"", b"wrong", b"a")] == [0, 0, 300]
    assert store.nbytes == first.nbytes


def conversation(number, length=700):
    """All start with the same 400 tokens, as with one system prompt."""
    return [*text(400), *range(1000 * (number + 1), 1000 * (number + 1) + length - 400)]


def restarted(data_dir, texts, **options):
    """Return a new store of these texts, of which the last is the newest."""
    store, known = PrefixStore(data_dir, 1 << 30, "span"), set()
    for age, tokens in zip(range(len(texts), 0, -1), texts, strict=True):
        save(store, tokens, **options)
        [path] = set((data_dir / DIRECTORY).glob("*.prefix")) - known
        known.add(path)
        os.utime(path, (time.time() - age,) * 2)
    return PrefixStore(data_dir, 1 << 30, "span")


@pytest.fixture
def decoded(monkeypatch):
    calls = []
    monkeypatch.setattr("dsd_node.stage.disk.store.decode", lambda *given: calls.append(1) or entries.decode(*given))
    return calls


@pytest.mark.parametrize(
    ("prompt", "min_length", "matched", "decrypted"),
    [
        (text(900, first=5), 1, 0, 0),
        (conversation(99), 1, 384, 1),
        (conversation(99, 410), 1, 400, 1 + MAX_SIMILAR_ENTRIES),
        (conversation(99), 700, 0, 0),
        (conversation(3), 700, 700, 1),
    ],
    ids=["unrelated", "the same system prompt", "and a short question", "a hybrid that cannot rewind", "a hybrid's own"],
)
def test_a_first_request_decrypts_only_what_it_can_use(tmp_path, decoded, prompt, min_length, matched, decrypted):
    store = restarted(tmp_path, [*map(conversation, range(12))], min_length=min_length)
    store.unlock(b"a", hashes := PrefixHashes.of(prompt))
    assert (store.match(b"a", hashes)[1], len(decoded)) == (matched, decrypted)


def test_a_first_write_decrypts_only_the_turn_that_it_replaces_or_one_entry_whose_blocks_it_shares(tmp_path, decoded):
    store = restarted(tmp_path, [*map(conversation, range(4))])
    assert (save(store, conversation(9)), len(decoded)) == (3, 1)
    assert (save(store, conversation(1, 900)), len(decoded)) == (3, 2)
    assert len(list((tmp_path / DIRECTORY).glob("*.prefix"))) == 5
    assert len(read_blocks(files_of(store, conversation(9)))) == 6


def test_each_first_request_after_a_start_decrypts_its_own_entry(tmp_path, decoded):
    store = restarted(tmp_path, [*map(conversation, range(8))])
    for number, decrypted in (6, 1), (7, 2), (4, 3), (6, 3):
        store.unlock(b"a", prompt := PrefixHashes.of(conversation(number, 900)))
        assert (store.match(b"a", prompt)[1], len(decoded)) == (640, decrypted)
    assert found(store, conversation(0)) == 700


def test_a_newer_entry_that_a_prompt_seems_to_continue_does_not_hide_a_longer_one(tmp_path):
    store = restarted(tmp_path, [conversation(0), conversation(1, 410)])
    store.unlock(b"a", prompt := PrefixHashes.of(conversation(0, 900)))
    assert store.match(b"a", prompt)[1] == 640


def test_a_newer_entry_whose_sliding_window_stood_elsewhere_does_not_hide_a_longer_one(tmp_path):
    save(PrefixStore(tmp_path, 1 << 30, "span"), conversation(0), kind="kv from 384")
    [older] = (tmp_path / DIRECTORY).glob("*.prefix")
    os.utime(older, (time.time() - 60,) * 2)
    save(PrefixStore(tmp_path, 1 << 30, "span"), conversation(1, 410), kind="kv from 256")
    store = PrefixStore(tmp_path, 1 << 30, "span")
    store.unlock(b"a", prompt := PrefixHashes.of(conversation(0, 900)))
    assert store.match(b"a", prompt)[1] == 640


def test_an_entry_that_does_not_decrypt_is_a_miss_and_is_deleted(tmp_path):
    save(PrefixStore(tmp_path, 1 << 30, "span"), text(300))
    [path] = (tmp_path / DIRECTORY).glob("*.prefix")
    path.write_bytes(with_new_checksum(path.read_bytes() + b"x"))
    store = PrefixStore(tmp_path, 1 << 30, "span")
    assert store.has_locked(b"a")
    assert (found(store, text(300)), store.nbytes, used_bytes(tmp_path)) == (0, 0, 0)


def test_a_prefix_that_extends_a_locked_one_can_read_the_blocks_that_they_share(tmp_path):
    save(PrefixStore(tmp_path, 1 << 30, "span"), text(256))
    assert save(PrefixStore(tmp_path, 1 << 30, "span"), text(300)) == 1
    assert [set(block) for block in read_blocks(files_of(PrefixStore(tmp_path, 1 << 30, "span"), text(300)))] == [{0}, {1}, {2}]


@pytest.mark.parametrize("free_bytes", [None, 0], ids=["read", "mapped"])
def test_a_cache_of_format_5_is_read_and_verified(tmp_path, free_bytes, monkeypatch):
    monkeypatch.setattr("dsd_engine.model.block_files.available_bytes", lambda: free_bytes)
    monkeypatch.setattr("dsd_engine.model.block_files.CHUNK_BYTES", 50)
    shutil.copytree(FROZEN, tmp_path / DIRECTORY, copy_function=shutil.copyfile)
    store = PrefixStore(tmp_path, 1 << 30, "span")
    files = files_of(store, text(130))
    assert [block.tolist() for block in read_blocks(files)] == [[0] * 128, [1] * 2]
    assert [block.tolist() for block in read_blocks(files)[1:]] == [[1] * 2]
    assert save(store, text(140)) == 1
    Path(files[0].path).write_bytes(bytes([1] * 128))
    with pytest.raises(InvalidWeights, match="damaged"):
        read_blocks(files[:1])
