"""The prefix cache on disk as a stage uses it: prefixes are written in the background, and loaded on a hit.

A prefix is written soon after its last change, while it stays in use. Only the blocks that the disk lacks are copied from the
device, a few at a time between passes. The next turn may take the prefix over meanwhile, so each copy is made from whichever
KV cache then holds those tokens.

A long prefill is written as it advances. It pauses for each copy, since its next pass would overwrite a recurrent state or
slide a window. Its copies are large: the scheduler runs one of them between two passes, so small ones would fall behind.

Nothing here fails a request. Whatever goes wrong with a file, the prompt is prefilled again.

Sliding-window models write each block twice. A hybrid rewrites its recurrent states on every turn, and also its whole KV cache
if it has a sparse-attention indexer or a sliding window.

A conversation that fills the whole disk budget has no copy there during a write.
"""

import asyncio
import hashlib
import hmac
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TypeVar
from weakref import WeakSet

import numpy as np

from dsd_core.errors import DsdError, InvalidWeights
from dsd_core.prefix_cache.eviction import Reuse
from dsd_core.speculation.prefix_hashes import BLOCK, HashedTokens, PrefixHashes
from dsd_core.speculation.prefix_tree import Tokens
from dsd_core.system.tasks import TaskSet, cancel_all
from dsd_engine.model.block_files import BlockFile
from dsd_engine.model.interface import Model, SessionKvCache
from dsd_engine.model.prefix_archive import Block, Poll, PrefixArchive, SavedPrefix, open_archive
from dsd_node.stage.disk.directory import delete_all
from dsd_node.stage.disk.entry import PrefixEntry, PrefixOrigin
from dsd_node.stage.disk.store import PrefixStore
from dsd_node.stage.prefix_cache import CachedPrefix, Caller
from dsd_node.stage.scheduler import Scheduler
from dsd_node.stage.swaps import swap_out

log = logging.getLogger(__name__)

Result = TypeVar("Result")

DISK_KEY_BYTES = 32
MIN_TOKENS = BLOCK
"""The shortest prefix that is written, and the least that a load must add to what is cached in memory."""
SAVE_AFTER_SECONDS = 3.0
"""How long a prefix is unchanged before it is written. A tool call's quick next turn then goes first, and saves a write."""
MAX_UNSAVED_SECONDS = 30.0
"""The time after which a caller's prefixes are written although they keep changing."""
MAX_COPY_BYTES = 16 << 20
"""The most that is copied from the device between two passes, unless one block is larger: a few milliseconds over PCIe."""
MAX_STEP_BYTES = 512 << 20
"""A prefix is committed in steps of this size, so a kill loses at most one. It is also the largest copy during a prefill,
which has to hold what a few passes add: 56 MB for 512 tokens in a third of a 70B."""
MIN_PREFILL_TOKENS = 256
"""The fewest new tokens that are written while their prefill goes on. Each write repeats a block, or a recurrent state."""
PAUSE_SECONDS = 1.0
"""A prompt that does not pause within this time after the running pass is waiting for its turn, and so is still anyway."""
COPY_ATTEMPTS, COPY_RETRY_SECONDS = 5, 0.25
"""A prefix is briefly out of sight while a session opens or closes on it."""
FIRST_POLL_SECONDS, MAX_POLL_SECONDS = 0.005, 0.1
"""The pause before asking whether files are written or read, which doubles up to the second value."""
MIN_DISK_BYTES_PER_SECOND, DISK_PATIENCE_SECONDS = 5e6, 60.0
"""A write or a read is given up when it takes this much longer than on the slowest disk."""
BACKLOG_SECONDS = 2.0
"""How long an evicted prefix, and so the request that evicts it, waits for earlier writes if it does not fit in host memory."""
UNLOCK_SECONDS = 2.0
"""How long a request waits for its caller's entries to be decrypted. Behind a stalled disk it then counts as a miss."""
FLUSH_SECONDS = 60.0
"""How long a stage that closes waits for its prefixes to be written."""


class DiskPrefixCache:
    """Writes one prefix at a time, and loads one at a time."""

    def __init__(self, scheduler: Scheduler, archive: PrefixArchive, store: PrefixStore) -> None:
        self._scheduler = scheduler
        self._archive = archive
        self._store = store
        self._tasks = TaskSet()
        self.in_use: Callable[[], Sequence[CachedPrefix]] = tuple
        """Returns the prefixes in the prefix cache, and the prompts of open sessions."""
        self.on_recalled: Callable[[Caller, Tokens, float, Reuse], None] = lambda *_: None
        """Gets the prompt of each entry that is loaded, the time, and the entry's reuse."""
        self._unwritten: dict[CachedPrefix, tuple[asyncio.Task[None], int]] = {}
        """The evicted prefixes that wait for the disk, each with the task that writes it and its bytes."""
        self._settled: WeakSet[CachedPrefix] = WeakSet()
        """The prefixes in use that were written, loaded or given up."""
        self._unsaved_since: dict[Caller, float] = {}
        self._saving: asyncio.Task[None] | None = None
        self._writing, self._loading = asyncio.Lock(), asyncio.Lock()
        self._pending_tokens = 0
        """The tokens that the write under way has yet to copy."""
        self._has_warned = False

    @classmethod
    async def open(cls, scheduler: Scheduler, source: Model, data_dir: Path | None, nbytes: int) -> "DiskPrefixCache | None":
        """Open the cache of a span that has had no session, with a budget of `nbytes`. With 0, delete it and return None."""
        if data_dir is None:
            return None
        if not nbytes:
            return await asyncio.to_thread(delete_all, data_dir)
        span, shape = scheduler.span, source.shape
        if (archive := await scheduler.run(partial(open_archive, span))) is None:
            return None
        identity = f"{shape.manifest_hash} {shape.fingerprint} {source.weights_id} {span.layers} {archive.layout}"
        try:
            store = await asyncio.to_thread(PrefixStore, data_dir, nbytes, hashlib.sha256(identity.encode()).hexdigest())
        except OSError as error:
            log.warning("the prefix cache stays in memory, since %s is unusable: %s", error.filename, error.strerror)
            return None
        return cls(scheduler, archive, store)

    async def unlock(self, caller: Caller, prefix: PrefixHashes) -> None:
        """Make the best entry for `prefix` that a caller has left before this start available to `match` and `load`."""
        if caller.allows_disk and len(prefix) >= MIN_TOKENS and self._store.has_locked(key := _key_of(caller)):
            await asyncio.wait([self._tasks.start(asyncio.to_thread(self._store.unlock, key, prefix))], timeout=UNLOCK_SECONDS)

    def match(self, caller: Caller, prefix: PrefixHashes) -> int:
        """Return how many tokens of `prefix` are on the disk, or on their way there."""
        if not caller.allows_disk:
            return 0
        _, stored = self._store.match(_key_of(caller), prefix)
        return max([stored, *(length for length, _ in self._on_the_way(caller, prefix))])

    def used_within(self, seconds: float) -> tuple[list[HashedTokens], int]:
        """Return the texts of the entries that were used lately, and the number of tokens in those that are still locked."""
        entries = self._store.used_within(seconds)
        texts = [entry.text for entry in entries if isinstance(entry, PrefixEntry)]
        return texts, sum(entry.length for entry in entries if not isinstance(entry, PrefixEntry))

    def save_due(self, now: float, *, is_urgent: bool = False) -> None:
        """Start writing the prefixes in use whose time has come, or all if it `is_urgent`. They stay where they are."""
        if self._saving is not None and not self._saving.done():
            return
        unsaved = list(filter(self.is_unsaved, self.in_use()))
        since = self._unsaved_since = {prefix.caller: self._unsaved_since.get(prefix.caller, now) for prefix in unsaved}

        def is_due(prefix: CachedPrefix) -> bool:
            waited = now - since[prefix.caller]
            if is_urgent or now - prefix.since >= SAVE_AFTER_SECONDS or waited >= MAX_UNSAVED_SECONDS:
                return True
            is_prefill = prefix.prefilling is not None and waited >= SAVE_AFTER_SECONDS
            return is_prefill and len(prefix.text) - self._stored_tokens(prefix) >= MIN_PREFILL_TOKENS

        if due := list(filter(is_due, unsaved)):
            self._saving = self._tasks.start(self._save_all(due))

    def is_unsaved(self, prefix: CachedPrefix) -> bool:
        return _may_be_written(prefix) and prefix not in self._settled

    async def save_now(self, prefixes: Sequence[CachedPrefix]) -> None:
        """Write prefixes in use, and return when they are on the disk."""
        await asyncio.shield(self._tasks.start(self._save_all(prefixes)))

    def save_evicted(self, prefixes: Sequence[CachedPrefix], max_unwritten_bytes: float) -> Awaitable[object]:
        """Take over evicted prefixes and free them. The result can be awaited until they have left the device.

        A prefix is dropped if `max_unwritten_bytes` already wait in host memory, and are not written within BACKLOG_SECONDS.
        """
        events = []
        for prefix in sorted(prefixes, key=_by_importance):
            has_room = sum(nbytes for _, nbytes in self._unwritten.values()) < max_unwritten_bytes
            is_stored = prefix in self._settled and self._store.holds(_key_of(prefix.caller), prefix.text)
            is_wanted = _may_be_written(prefix) and not is_stored and not self._adds_little(prefix)
            backlog = [task for task, _ in self._unwritten.values()] if is_wanted and not has_room else []
            events.append(has_left := asyncio.Event())
            task = self._tasks.start(self._save_and_free(prefix, has_left, backlog, is_wanted=is_wanted))
            if is_wanted:
                self._unwritten[prefix] = task, prefix.kv_cache.nbytes

        async def until_all_have_left() -> None:  # A gather that nobody awaits any more would log its cancellation.
            for event in events:
                await event.wait()

        return until_all_have_left()

    async def load(
        self, caller: Caller, prefix: PrefixHashes, in_memory: Callable[[], int], on_loaded: Callable[[CachedPrefix], None]
    ) -> None:
        """Load the best match if it is longer than `in_memory`, and give it to `on_loaded`, even after a cancellation."""
        await asyncio.shield(self._tasks.start(self._load(caller, prefix, in_memory, on_loaded)))

    async def close(self) -> None:
        """Wait for what is being written or loaded, but at most FLUSH_SECONDS."""
        if self._tasks and (late := (await asyncio.wait(self._tasks, timeout=FLUSH_SECONDS))[1]):
            log.warning("%d cached prefixes were not written within %.0f s", len(self._unwritten), FLUSH_SECONDS)
            await cancel_all(late)

    def _on_the_way(self, caller: Caller, prefix: PrefixHashes) -> list[tuple[int, asyncio.Task[None]]]:
        """Return the match length and the task of each of the caller's unwritten prefixes."""
        key = _key_of(caller)  # The caller's other chats have other keys.
        own = {each: task for each, (task, _) in self._unwritten.items() if _key_of(each.caller) == key}
        return [(each.text.match_length(prefix), task) for each, task in own.items()]

    def _stored_tokens(self, prefix: CachedPrefix) -> int:
        return self._store.match(_key_of(prefix.caller), PrefixHashes(prefix.text.blocks))[1]

    def _adds_little(self, prefix: CachedPrefix) -> bool:
        """Return whether a prefix is one of many that differ by less than a load is worth. They would evict conversations."""
        if prefix.reuse is Reuse.CONTINUED:
            return False
        return self._store.has_many_like(_key_of(prefix.caller), prefix.text, len(prefix.text) - MIN_TOKENS + 1)

    async def _save_all(self, prefixes: Sequence[CachedPrefix]) -> None:
        for due in sorted(prefixes, key=_by_importance):
            if self._adds_little(due):
                self._settled.add(due)
                continue
            async with self._writing:
                with ExitStack() as pause:
                    prefix = await self._pause_prefill(due, pause) or due
                    if not self.is_unsaved(prefix) or prefix not in self.in_use():  # Its tree tokens may have new ids by now.
                        continue
                    is_settled = True
                    with self._logging_failure():
                        is_settled = await self._write(prefix, pause.close)
                if is_settled:
                    self._settled.add(prefix)
                    self._unsaved_since.pop(prefix.caller, None)

    async def _pause_prefill(self, prefix: CachedPrefix, pause: ExitStack) -> CachedPrefix | None:
        """Stop an open session's prefill until `pause` is closed, and return its prompt as it is then."""
        if (lock := prefix.prefilling) is None:
            return None
        with suppress(TimeoutError):
            async with asyncio.timeout(PAUSE_SECONDS + 2 * self._scheduler.prefill_seconds):
                await lock.acquire()
                pause.callback(lock.release)
        return next((each for each in self.in_use() if each.prefilling is lock), None)

    async def _save_and_free(
        self, prefix: CachedPrefix, has_left: asyncio.Event, backlog: Sequence[asyncio.Task[None]], *, is_wanted: bool
    ) -> None:
        try:
            if backlog and (await asyncio.wait(backlog, timeout=BACKLOG_SECONDS))[1]:
                return
            if is_wanted:
                with self._logging_failure():
                    # It stays on the device until it is written if that will be soon, or if host memory is short.
                    if 2 * (self._stored_tokens(prefix) - self._pending_tokens) < len(prefix.text):
                        await swap_out(self._scheduler, prefix.kv_cache)
                        if await self._scheduler.run(partial(self._archive.move_to_host, prefix.kv_cache)):
                            has_left.set()
                    async with self._writing:
                        if not self._adds_little(prefix):  # Its like may have been evicted with it, and written first.
                            await self._write(prefix)
        finally:
            self._unwritten.pop(prefix, None)
            try:
                await self._scheduler.release(prefix.kv_cache)
            finally:
                has_left.set()

    @contextmanager
    def _logging_failure(self) -> Iterator[None]:
        try:
            yield
        except (DsdError, OSError, TimeoutError) as error:
            log.log(logging.DEBUG if self._has_warned else logging.WARNING, "a cached prefix was not saved: %s", error)
            self._has_warned = True

    async def _write(self, prefix: CachedPrefix, on_copied: Callable[[], None] = lambda: None) -> bool:
        """Write what the disk lacks of a prefix. Return False if it changed meanwhile, so that another attempt may succeed."""
        is_growing = prefix.prefilling is not None and asyncio.get_running_loop().time() - prefix.since < SAVE_AFTER_SECONDS
        saved = await self._scheduler.run(partial(self._archive.describe, prefix.kv_cache, prefix.line))
        if saved is None or saved.length > len(prefix.text):  # A cancelled takeover has shortened only its text.
            return True
        for step in _in_steps(saved, self._stored_tokens(prefix)):
            if not await self._write_step(prefix, step, MAX_STEP_BYTES if is_growing else MAX_COPY_BYTES, on_copied):
                return False
        return True

    async def _write_step(
        self, prefix: CachedPrefix, saved: SavedPrefix, copy_bytes: int, on_copied: Callable[[], None]
    ) -> bool:
        key, prompt_tokens = _key_of(prefix.caller), min(prefix.prompt_tokens, saved.length)
        if prefix.caller.has_deleted_chat:
            return True
        origin = _origin_of(prefix.caller)
        pending = await asyncio.to_thread(self._store.begin, key, prefix.text, saved, prompt_tokens, prefix.reuse, origin)
        if pending is None:
            return True
        files: list[BlockFile] = []
        try:
            first = min((block.start for block in pending.paths if block.start), default=0)
            for paths in _in_copies(pending.paths, copy_bytes):
                self._pending_tokens = max(block.stop for block in paths) - first
                poll = await self._copy(prefix, paths)
                on_copied()
                if poll is None:
                    await asyncio.to_thread(self._store.abort, pending)
                    return False
                files += await self._until_done(poll, sum(block.nbytes for block in paths))
            await asyncio.to_thread(self._store.commit, pending, files)
        except (DsdError, TimeoutError):
            await asyncio.to_thread(self._store.abort, pending)
            raise
        finally:
            self._pending_tokens = 0
            if prefix.caller.has_deleted_chat:  # The deletion may have come before the commit.
                await asyncio.to_thread(self._store.forget, {origin.chat})
        nbytes = sum(file.nbytes for file in files)
        log.info("saved a prefix of %d tokens to the disk, with %d new bytes", pending.entry.saved.length, nbytes)
        return True

    async def _copy(self, prefix: CachedPrefix, paths: Mapping[Block, str]) -> Poll[list[BlockFile]] | None:
        """Start writing some blocks of a prefix from any KV cache that holds their tokens. Return None if none does."""
        needed = prefix.text.tokens[: max(block.stop for block in paths)]
        for attempt in range(COPY_ATTEMPTS):
            await asyncio.sleep(COPY_RETRY_SECONDS if attempt else 0)
            await self._scheduler.after_late_inputs()
            own = [each for each in (*self._unwritten, *self.in_use()) if each.caller == prefix.caller]
            holders = [each for each in own if np.array_equal(each.text.tokens[: len(needed)], needed)]
            if not holders:
                continue
            # Jobs run in order, so this one precedes any that renumbers the holder's tree tokens.
            holder = prefix if prefix in holders else max(holders, key=lambda each: each.since)
            if poll := await self._scheduler.run(partial(self._archive.write, holder.kv_cache, holder.line, paths)):
                return poll
            if holder is prefix:
                break
        return None

    async def _load(
        self, caller: Caller, prefix: PrefixHashes, in_memory: Callable[[], int], on_loaded: Callable[[CachedPrefix], None]
    ) -> None:
        length, writing = max(self._on_the_way(caller, prefix), key=lambda each: each[0], default=(0, None))
        if writing is not None and length > self._store.match(_key_of(caller), prefix)[1]:
            await asyncio.wait([writing])
        async with self._loading:
            entry, length = self._store.match(_key_of(caller), prefix)
            if entry is None or not is_worth_loading(length, in_memory(), prefix):
                return
            saved, files = await asyncio.to_thread(self._store.files_of, entry, length)
            try:
                nbytes = sum(file.nbytes for file in files)
                poll = await self._scheduler.run(partial(self._archive.read, saved, files))
                kv_cache: SessionKvCache = await self._until_done(poll, nbytes)
            except (DsdError, TimeoutError) as error:
                log.warning("a cached prefix was not loaded: %s", error)
                if isinstance(error, InvalidWeights):
                    await asyncio.to_thread(self._store.discard, entry)
                return
            now = asyncio.get_running_loop().time()
            self.on_recalled(caller, entry.text.tokens[: entry.prompt_tokens or len(entry.text)], now, entry.reuse)
            reuse = entry.reuse if saved.length >= entry.stem else Reuse.NONE
            self._settled.add(loaded := CachedPrefix(caller, entry.text.head(saved.length), kv_cache, now, reuse=reuse))
            on_loaded(loaded)
            log.info("loaded a prefix of %d tokens from the disk", saved.length)

    async def _until_done(self, poll: Poll[Result], nbytes: int) -> Result:
        """Poll a job on the compute thread. Raises its DsdError, or TimeoutError."""
        now, pause = asyncio.get_running_loop().time, FIRST_POLL_SECONDS
        deadline = now() + DISK_PATIENCE_SECONDS + nbytes / MIN_DISK_BYTES_PER_SECOND
        await self._scheduler.after_late_inputs()
        while (result := await self._scheduler.run(poll)) is None:
            if now() > deadline:
                raise TimeoutError("the disk does not answer")
            await asyncio.sleep(pause)
            await self._scheduler.after_late_inputs()
            pause = min(2 * pause, MAX_POLL_SECONDS)
        return result


def is_worth_loading(on_disk: int, in_memory: int, prefix: PrefixHashes) -> bool:
    """Return whether to load a match of `on_disk` tokens. A whole one always is: the client may expect it."""
    return on_disk >= in_memory + MIN_TOKENS or in_memory < on_disk == len(prefix)


def _by_importance(prefix: CachedPrefix) -> float:
    """Sort the prefixes that would be evicted last to the front, since time may run out for the others."""
    return -prefix.usage.protected_until


def _may_be_written(prefix: CachedPrefix) -> bool:
    return prefix.caller.allows_disk and len(prefix.text) >= MIN_TOKENS


def _in_steps(saved: SavedPrefix, stored_tokens: int) -> Iterator[SavedPrefix]:
    """Yield ever longer beginnings of a prefix, and then all of it. One with a recurrent state or a slid window has none."""
    nbytes = 0
    for block in saved.blocks if saved.is_divisible and saved.min_length == 1 else ():
        if block.stop > stored_tokens:
            if nbytes and nbytes + block.nbytes > MAX_STEP_BYTES:
                yield saved.covering(block.start)
                nbytes = 0
            nbytes += block.nbytes
    yield saved


def _in_copies(paths: Mapping[Block, str], max_bytes: int) -> Iterator[dict[Block, str]]:
    """Divide blocks into groups of `max_bytes`. The end of a prefix comes first, since the next turn may change it."""
    group: list[Block] = []
    for block in sorted(paths, key=lambda block: -block.stop):
        if group and sum(each.nbytes for each in group) + block.nbytes > max_bytes:
            yield {each: paths[each] for each in reversed(group)}
            group = []
        group.append(block)
    if group:
        yield {each: paths[each] for each in reversed(group)}


def _origin_of(caller: Caller) -> PrefixOrigin:
    return PrefixOrigin(
        hashlib.sha256(f"{caller.peer} ".encode() + caller.tag).hexdigest(), caller.chat.id if caller.chat else ""
    )


def _key_of(caller: Caller) -> bytes:
    """Return the key of a caller's entries. It depends on the peer too, so a stolen `disk_key` loads nothing."""
    return hmac.digest(caller.disk_key, f"{caller.peer} ".encode() + caller.tag, hashlib.sha256)
