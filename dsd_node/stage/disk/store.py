"""The prefix cache on disk: its index, its budget and its evictions. Methods that change it block.

The budget covers the entries of all models and layers that the node has served, so a switch back finds them. A kill leaves at
most files that no entry names, and the next start deletes those, with the files of any other format.

After a start all entries are locked: they count against the budget and expire, but match nothing before their key comes.
Even then, only those are decrypted that a prompt can use.
"""

import os
import shutil
import sys
import threading
import time
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from itertools import chain, islice
from pathlib import Path
from weakref import WeakValueDictionary

from dsd_core.errors import StorageFull
from dsd_core.network import private_file
from dsd_core.prefix_cache.eviction import EvictionOrder, Reuse
from dsd_core.speculation.prefix_hashes import BLOCK as HASHED_TOKENS
from dsd_core.speculation.prefix_hashes import HashedTokens, PrefixHashes
from dsd_core.speculation.prefix_tree import HashedPrefixTree
from dsd_core.system import atomic_file
from dsd_engine.model.block_files import BlockFile, write_error
from dsd_engine.model.prefix_archive import Block, SavedPrefix
from dsd_node.stage.disk import directory
from dsd_node.stage.disk.directory import BLOCK, DIRECTORY, ENTRY, delete_files, entry_bytes, on_disk, read_entry
from dsd_node.stage.disk.entry import (
    NO_ORIGIN,
    Header,
    Keyring,
    Owner,
    PrefixEntry,
    PrefixOrigin,
    StoredBlock,
    block_names,
    decode,
    decode_header,
    encode,
    key_hash,
    shared_blocks,
)

MAX_AGE_SECONDS = 7 * 24 * 3600.0
"""How long an entry stays after its last use."""
MAX_ENTRIES = 1024
"""The index holds every entry's tokens in memory."""
MAX_SIMILAR_ENTRIES = 8
"""The most entries that differ only in their last tokens. Further ones are taken for the requests of a batch job."""
SPARE_DISK_BYTES, SPARE_DISK_SHARE = 2 << 30, 0.05
"""The cache leaves this much of the disk free, or this share of a small one."""

_open_stores: "WeakValueDictionary[Path, PrefixStore]" = WeakValueDictionary()
"""The latest store of each data directory, while a span uses it. Only that store knows which files are being written."""
_opening = threading.RLock()


@dataclass(frozen=True, slots=True)
class PendingWrite:
    """An entry that fits on the disk. Its `files` lack the sizes and seals of the blocks that are still to be written."""

    entry: PrefixEntry
    paths: Mapping[Block, str]
    """The path of each of those blocks."""


class _Room(Enum):
    MADE = auto()
    DISK_FULL = auto()
    PROTECTED = auto()
    """The caller would have to give up a prefix that is likelier to be reused."""


class PrefixStore:
    """The entries of one data directory, as the span with the hash `span` uses them. One write may be pending at a time."""

    def __init__(self, data_dir: Path, budget_bytes: int, span: str) -> None:
        """Create the directory, index it, and delete what is damaged, expired or over budget. Raises OSError."""
        self._directory = data_dir / DIRECTORY
        self._budget_bytes = budget_bytes
        self._span = span
        self._lock = threading.Lock()
        self._index_lock = threading.Lock()
        """Guards `_trees`, `_locked` and `_order`. The event loop takes it, so it is never held during I/O."""
        self._trees: dict[Keyring, HashedPrefixTree[PrefixEntry]] = {}
        """The unlocked entries of each span and key."""
        self._locked: dict[Keyring, dict[Header, None]] = {}
        """The other entries, the least recently used first."""
        self._order = EvictionOrder[Owner, Header]()
        self._held = Counter[Owner]()
        """The disk space of their entries and blocks."""
        self._blocks: dict[str, StoredBlock] = {}
        self._users = Counter[str]()
        """How many entries, including a pending one, name each block."""
        private_file.make_directory(self._directory)
        if sys.platform != "win32":
            self._directory.chmod(0o700)
        with _opening:
            self._scan()
            _open_stores[data_dir] = self
        self.expire()
        with self._lock:
            self._make_room(0)

    @property
    def nbytes(self) -> int:
        """The disk space of all entries and blocks."""
        return self._held.total()

    @property
    def _entries(self) -> list[Header]:
        with self._index_lock:
            return list(chain(*self._trees.values(), *self._locked.values()))

    def has_locked(self, key: bytes) -> bool:
        return (self._span, key_hash(key)) in self._locked

    def unlock(self, key: bytes, prefix: PrefixHashes | None = None) -> None:
        """Decrypt the entries with this key, so that they match. Delete those that are damaged.

        With a `prefix`, only its best match is decrypted, and a few others that may have some more of its last tokens.
        """
        if prefix is None:
            for header in self._locked_with(key):
                self._unlock_entry(header, key)
            return
        shared = shared_blocks(key, prefix.blocks)
        most = {header: _most_usable(header, prefix, shared(header)) for header in self._locked_with(key)}
        near_misses = 0
        for header in sorted(most, key=most.__getitem__, reverse=True):
            gain = most[header] - self.match(key, prefix)[1]
            near_misses += gain < HASHED_TOKENS
            if gain <= 0 or near_misses > MAX_SIMILAR_ENTRIES:
                break
            self._unlock_entry(header, key)

    def match(self, key: bytes, prefix: PrefixHashes) -> tuple[PrefixEntry | None, int]:
        """Return the entry with this key from which a session can take the most of `prefix`, and that number of tokens."""
        best, longest = None, 0
        with self._index_lock:
            own = self._own(key_hash(key))
            found = ((entry, length) for length, each in own.matches_hashes(prefix) for entry in reversed(each))
            for entry, length in found:
                if (usable := entry.saved.usable_length(length)) > longest:
                    best, longest = entry, usable
                if longest >= length:
                    break
        return best, longest

    def holds(self, key: bytes, text: HashedTokens) -> bool:
        with self._index_lock:
            return bool(self._own(key_hash(key)).starting_with(text.tokens))

    def has_many_like(self, key: bytes, text: HashedTokens, shared: int) -> bool:
        """Return whether MAX_SIMILAR_ENTRIES can provide the first `shared` tokens of a text that continues no entry."""
        with self._index_lock:
            own = self._own(key_hash(key))
            newest = islice(reversed(own.starting_with(text.tokens[:shared])), MAX_SIMILAR_ENTRIES)
            usable = sum(entry.saved.min_length <= shared for entry in newest)
            return usable == MAX_SIMILAR_ENTRIES and not own.continued_by(text.tokens)

    def used_within(self, seconds: float) -> list[Header]:
        """Return the span's entries that were used lately."""
        return [entry for entry in self._entries if entry.span == self._span and time.time() - entry.used_at < seconds]

    def files_of(self, entry: PrefixEntry, length: int) -> tuple[SavedPrefix, list[BlockFile]]:
        """Return the part of an entry that holds its first `length` tokens, with its files, and mark the entry as used."""
        self._touch(entry)
        saved = entry.saved.covering(length)
        files = dict(zip(entry.saved.blocks, entry.files, strict=True))
        needed = (files[block] for block in saved.blocks)
        return saved, [BlockFile(str(self._path(file.name, BLOCK)), file.nbytes, file.seal) for file in needed]

    def begin(
        self, key: bytes, text: HashedTokens, saved: SavedPrefix, prompt_tokens: int = 0, reuse: Reuse = Reuse.NONE,
        origin: PrefixOrigin = NO_ORIGIN,
    ) -> PendingWrite | None:  # fmt: skip
        """Free disk space for a prefix, or for as much of it as fits. Return None if nothing is to be written.

        Nothing is written in place of the caller's prefixes that are likelier to be reused. Otherwise `commit` or `abort` must
        follow. Raises a DsdError, such as StorageFull if the disk is too full.
        """
        if (fitting := self._within_budget(saved)) is None:
            return None
        text = text.head(fitting.length)
        names = list(block_names(self._span, key, text.tokens, fitting.blocks))
        self._unlock_related(key, text, set(names))
        with self._lock:
            with self._index_lock:
                longer = reversed(self._own(key_hash(key)).starting_with(text.tokens))
                older = next((each for each in longer if _serves_as(each.saved, fitting)), None)
            if older is not None:
                if reuse > older.reuse and len(text) >= older.stem:
                    older.reuse = reuse
                    self._write_entry(older)
                self._touch(older)
                return None
            new = {name: index for index, name in enumerate(names) if name not in self._blocks}
            unwritten = (StoredBlock(name, block.nbytes) for name, block in zip(names, fitting.blocks, strict=True))
            entry = PrefixEntry.of(
                self._span, key, text, fitting, tuple(self._blocks.get(file.name, file) for file in unwritten)
            )
            entry.origin, entry.prompt_tokens, entry.used_at = origin, prompt_tokens, time.time()
            entry.reuse = max([reuse, *(older.reuse for older in self._superseded_by(entry))])
            self._users.update(set(names))
            needed = entry_bytes(entry) + sum(on_disk(fitting.blocks[index].nbytes) for index in new.values())
            room = self._make_room(needed, entry)
            if room is not _Room.MADE:
                delete_files(self._release_blocks(entry), "no prefix uses it")
            if room is _Room.DISK_FULL:
                raise StorageFull(f"the disk of {self._directory} is nearly full", "make room", "set --prefix-cache-disk 0")
            if room is _Room.PROTECTED:
                return None
            return PendingWrite(entry, {fitting.blocks[index]: str(self._path(name, BLOCK)) for name, index in new.items()})

    def commit(self, pending: PendingWrite, new: Collection[BlockFile]) -> None:
        """Add an entry whose new blocks are these files, in place of those that it extends. Raises a DsdError.

        Those are deleted only once it is durable, so a power cut leaves one or the other.
        """
        written = {(name := Path(file.path).stem): StoredBlock(name, file.nbytes, file.seal) for file in new}
        files = tuple(written.get(file.name, file) for file in pending.entry.files)
        saved = pending.entry.saved
        blocks = tuple(replace(block, nbytes=file.nbytes) for block, file in zip(saved.blocks, files, strict=True))
        entry = replace(pending.entry, saved=replace(saved, blocks=blocks), files=files, used_at=time.time())
        with self._lock:
            directory.sync(self._directory)  # The entry may replace one of the same name, so its blocks must come first.
            self._write_entry(entry)
            directory.sync(self._directory)
            superseded = self._superseded_by(entry)
            self._add(entry)
            for older in superseded:
                self._forget(older)
                own = [self._path(older.name, ENTRY)] if older.name != entry.name else []
                delete_files([*own, *self._release_blocks(older)], "a longer prefix has replaced it")

    def abort(self, pending: PendingWrite) -> None:
        with self._lock:
            delete_files(self._release_blocks(pending.entry), "its prefix was not saved")

    def discard(self, entry: PrefixEntry) -> None:
        """Delete an entry that has failed to load, and the others that share its blocks, any of which may be damaged."""
        names = {file.name for file in entry.files}
        with self._lock:
            for other in self._entries:
                if not names.isdisjoint(file.name for file in other.files):
                    self._remove(other, "the prefix is damaged")

    def expire(self) -> None:
        with self._lock:
            for entry in self._entries:
                if abs(time.time() - entry.used_at) > MAX_AGE_SECONDS:
                    self._remove(entry, "the prefix has expired")

    def forget(self, chat_ids: Collection[str]) -> None:
        """Delete all entries of these chats, whatever their span, and whether or not they are locked."""
        with self._lock:
            for entry in self._entries:
                if entry.origin.chat in chat_ids:
                    self._remove(entry, "its chat has been deleted")

    def _locked_with(self, key: bytes) -> list[Header]:
        """Return the locked entries with this key, the newest first."""
        with self._index_lock:
            return list(reversed(self._locked.get((self._span, key_hash(key)), {})))

    def _unlock_related(self, key: bytes, text: HashedTokens, names: set[str]) -> None:
        """Decrypt the entries that a new one may replace or repeat, and for each block that it reuses, one with the seal."""
        shared = shared_blocks(key, text.blocks)
        for header in sorted(self._locked_with(key), key=shared, reverse=True):
            may_contain = shared(header) >= min(header.stem, len(text)) // HASHED_TOKENS
            reused = (self._blocks.get(file.name) for file in header.files if file.name in names)
            if may_contain or any(block and not block.seal for block in reused):
                self._unlock_entry(header, key)

    def _unlock_entry(self, header: Header, key: bytes) -> None:
        """Only the change of the index takes the lock, so a request does not wait while a write unlocks all entries."""
        if header not in self._locked.get(header.keyring, ()):
            return
        entry = decode(read_entry(self._path(header.name, ENTRY)), key)
        with self._lock:
            if header not in self._locked.get(header.keyring, ()):
                return
            if entry is None or _summary(entry) != _summary(header):
                self._remove(header, "the prefix is damaged")
                return
            entry.used_at = header.used_at
            self._blocks.update((file.name, file) for file in entry.files)
            self._add(entry)
            self._forget(header)

    def _write_entry(self, entry: PrefixEntry) -> None:
        path = self._path(entry.name, ENTRY)
        try:
            with atomic_file.writing(path, is_private=True, sweeps=False) as file:
                file.write(encode(entry))
        except OSError as error:
            raise write_error(path, error) from None

    def _scan(self) -> None:
        found = []
        for path in self._directory.glob(f"*{ENTRY}"):
            with suppress(OSError):
                entry = decode_header(read_entry(path))
                if entry is not None and entry.name == path.stem and all(map(self._is_present, entry.files)):
                    entry.used_at = path.stat().st_mtime
                    found.append(entry)
        for entry in sorted(found, key=lambda entry: entry.used_at):
            self._users.update({file.name for file in entry.files})
            self._add(entry)
        known = {entry.name + ENTRY for entry in self._entries} | {name + BLOCK for name in self._blocks}
        delete_files([path for path in self._directory.iterdir() if path.name not in known], "no intact prefix uses it")

    def _is_present(self, file: StoredBlock) -> bool:
        return self._path(file.name, BLOCK).stat().st_size == file.nbytes

    def _own(self, hashed_key: str) -> HashedPrefixTree[PrefixEntry]:
        return self._trees.get((self._span, hashed_key)) or HashedPrefixTree()

    def _superseded_by(self, entry: PrefixEntry) -> list[PrefixEntry]:
        """Return the entries with its key whose text `entry` continues. A conversation does not return to them."""
        with self._index_lock:
            continued = self._own(entry.key_hash).continued_by(entry.text.tokens)
        return [older for older in continued if older.is_superseded_by(entry.text)]

    def _within_budget(self, saved: SavedPrefix) -> SavedPrefix | None:
        """Return the longest usable part of a prefix that the whole budget can hold."""
        nbytes = directory.entry_file_bytes(saved.length, len(saved.blocks))
        for block in sorted(saved.blocks, key=lambda block: block.start):  # A window comes last, but lies near the start.
            nbytes += on_disk(block.nbytes)
            if nbytes > self._budget_bytes:
                return saved.covering(block.start) if saved.is_divisible and block.start >= max(1, saved.min_length) else None
        return saved

    def _make_room(self, nbytes: int, new: PrefixEntry | None = None) -> _Room:
        """Evict entries until `nbytes` more fit, or none if they never would.

        The entry that `new` continues goes last, since it is all that its conversation has if the write is interrupted.
        """
        shared = {file.name for file in new.files if file.name in self._blocks} if new else set()
        continued = self._closest(new) if new and shared else None
        disk = shutil.disk_usage(self._directory)
        limit = min(self._budget_bytes, self.nbytes + disk.free - min(SPARE_DISK_BYTES, int(SPARE_DISK_SHARE * disk.total)))
        if nbytes + sum(on_disk(self._blocks[name].nbytes) for name in shared) > max(0, limit):
            return _Room.DISK_FULL
        requester, now = (new.owner if new else None), time.time()
        while self._order and (self.nbytes + nbytes > limit or len(self._order) + bool(nbytes) > MAX_ENTRIES):
            with self._index_lock:
                if self.nbytes + nbytes > limit:
                    victim = self._order.victim_for_bytes(self._held, now, requester, continued) or continued
                else:
                    victim = self._order.victim_for_entry(now, requester, continued) or continued
            assert victim is not None, "there is an entry"
            if new and victim.owner == new.owner and _is_likelier_reused(victim, new):
                return _Room.PROTECTED
            self._remove(victim, "the prefix cache is full")
        return _Room.MADE if self.nbytes + nbytes <= limit else _Room.DISK_FULL

    def _closest(self, new: PrefixEntry) -> PrefixEntry | None:
        """Return the newest of the entries that have the most tokens in common with `new`."""
        with self._index_lock:
            closest = next((entries for _, entries in self._own(new.key_hash).matches(new.text.tokens)), ())
            return max(reversed(closest), key=lambda entry: entry.used_at, default=None)

    def _add(self, entry: Header) -> None:
        new = {file.name: file for file in entry.files if file.name not in self._blocks}
        self._blocks.update(new)
        self._held[entry.owner] += entry_bytes(entry) + sum(on_disk(file.nbytes) for file in new.values())
        with self._index_lock:
            if isinstance(entry, PrefixEntry):
                self._trees.setdefault(entry.keyring, HashedPrefixTree()).add_text(entry, entry.text, entry.stem)
            else:
                self._locked.setdefault(entry.keyring, {})[entry] = None
            self._order.add(entry.owner, entry, entry.usage)

    def _forget(self, entry: Header) -> None:
        self._held[entry.owner] -= entry_bytes(entry)
        keyring = entry.keyring
        with self._index_lock:
            self._order.remove(entry)
            if isinstance(entry, PrefixEntry):
                self._trees[keyring].remove(entry)
                if not self._trees[keyring]:
                    del self._trees[keyring]
            else:
                del self._locked[keyring][entry]
                if not self._locked[keyring]:
                    del self._locked[keyring]

    def _remove(self, entry: Header, reason: str) -> None:
        self._forget(entry)
        delete_files([self._path(entry.name, ENTRY), *self._release_blocks(entry)], reason)

    def _release_blocks(self, entry: Header) -> list[Path]:
        """Return the files of an entry's blocks that no other entry uses."""
        unused, owner = [], entry.owner
        for name in {file.name for file in entry.files}:
            self._users[name] -= 1
            if not self._users[name]:
                del self._users[name]
                if block := self._blocks.pop(name, None):
                    self._held[owner] -= on_disk(block.nbytes)
                unused.append(self._path(name, BLOCK))
        if not self._held[owner]:
            del self._held[owner]
        return unused

    def _touch(self, entry: PrefixEntry) -> None:
        entry.used_at = time.time()
        with self._index_lock:
            if entry in (own := self._own(entry.key_hash)):  # A write may have evicted it since its match.
                own.remove(entry)
                own.add_text(entry, entry.text, entry.stem)
                self._order.add(entry.owner, entry, entry.usage)
        with suppress(OSError):
            os.utime(self._path(entry.name, ENTRY))

    def _path(self, name: str, suffix: str) -> Path:
        return self._directory / (name + suffix)


def expire_prefixes(data_dir: Path) -> None:
    """Delete the expired prefixes of a data directory, whether or not a span has it open. Raises OSError."""
    with _opening:
        _store_of(data_dir).expire()


def forget_chats(data_dir: Path, chat_ids: Collection[str]) -> None:
    """Delete the prefixes of these chats from a data directory, whether or not a span has it open. Raises OSError."""
    with _opening:
        if (data_dir / DIRECTORY).is_dir():
            _store_of(data_dir).forget(chat_ids)


def _store_of(data_dir: Path) -> PrefixStore:
    return _open_stores.get(data_dir) or PrefixStore(data_dir, sys.maxsize, span="")


def _most_usable(header: Header, prefix: PrefixHashes, blocks: int) -> int:
    """Return the most tokens that a session may take from a locked entry that shares so many hashed `blocks` with it."""
    tokens = blocks * HASHED_TOKENS + len(prefix.tokens_after(blocks))
    return header.outline.usable_length(min(header.length, tokens)) if blocks else 0


def _summary(entry: Header) -> tuple[object, ...]:
    """Return what the index and the budget have taken from an entry's header."""
    return entry.owner, entry.keyring, entry.name, entry.length, [(file.name, file.nbytes) for file in entry.files]


def _is_likelier_reused(stored: Header, new: PrefixEntry) -> bool:
    return stored.reuse > new.reuse and stored.usage.protected_until > new.usage.protected_until


def _serves_as(longer: SavedPrefix, shorter: SavedPrefix) -> bool:
    """Return whether a saved prefix makes it needless to save the beginning of its text. A recurrent state exists only once."""
    return longer.min_length <= shorter.min_length if longer.is_divisible else longer.length == shorter.length
