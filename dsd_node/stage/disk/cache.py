"""The prefix cache on disk as a stage uses it: evicted prefixes are written in the background, and loaded on a hit.

Nothing here fails a request. Whatever goes wrong with a file, the prompt is prefilled again.
"""

import asyncio
import hashlib
import logging
import math
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TypeVar

from dsd_core.decoding.prefix_hashes import BLOCK, HashedTokens, PrefixHashes
from dsd_core.errors import DsdError, InvalidWeights
from dsd_core.model.interface import Model, SessionKvCache
from dsd_core.model.prefix_archive import Export, Poll, PrefixArchive, open_archive
from dsd_core.tasks import TaskSet, cancel_all
from dsd_node.stage.disk.store import PrefixStore, delete_all
from dsd_node.stage.prefix_cache import CachedPrefix, Caller
from dsd_node.stage.scheduler import Scheduler

log = logging.getLogger(__name__)

Result = TypeVar("Result")

MIN_TOKENS = BLOCK
"""The shortest prefix that is written, and the least that a load must add to what is cached in memory."""
FIRST_POLL_SECONDS, MAX_POLL_SECONDS = 0.005, 0.1
"""The pause before asking whether files are written or read, which doubles up to the second value."""
MIN_DISK_BYTES_PER_SECOND, DISK_PATIENCE_SECONDS = 5e6, 60.0
"""A write or a read is given up when it takes this much longer than on the slowest disk."""
FLUSH_SECONDS = 60.0
"""How long a stage that closes waits for its prefixes to be written."""
EXPIRY_INTERVAL_SECONDS = 3600.0


class DiskPrefixCache:
    """Writes one prefix at a time, and loads one at a time."""

    def __init__(self, scheduler: Scheduler, archive: PrefixArchive, store: PrefixStore) -> None:
        self._scheduler = scheduler
        self._archive = archive
        self._store = store
        self._tasks = TaskSet()
        self._unwritten: dict[CachedPrefix, tuple[asyncio.Task[None], int]] = {}
        """The evicted prefixes that wait in host memory, each with the task that writes it and its bytes."""
        self._writing, self._loading = asyncio.Lock(), asyncio.Lock()
        self._expired_at = -math.inf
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
        # For a hub model the id is its commit, as in release 0.4.0, whose entries therefore still hit.
        identity = f"{shape.manifest_hash} {shape.fingerprint} {source.weights_id} {span.layers} {archive.layout}"
        try:
            store = await asyncio.to_thread(PrefixStore, data_dir, nbytes, hashlib.sha256(identity.encode()).hexdigest())
        except OSError as error:
            log.warning("the prefix cache stays in memory, since %s is unusable: %s", error.filename, error.strerror)
            return None
        return cls(scheduler, archive, store)

    def match(self, caller: Caller, prefix: PrefixHashes) -> int:
        """Return how many tokens of `prefix` are on the disk, or on their way there."""
        if not caller.allows_disk:
            return 0
        _, stored = self._store.match(_hash_of(caller), prefix)
        return max([stored, *(length for length, _ in self._on_the_way(caller, prefix))])

    async def save(self, prefixes: Sequence[CachedPrefix], max_unwritten_bytes: float) -> None:
        """Take over evicted prefixes, and return once they have left the device. All are freed, even after a cancellation.

        A prefix is dropped if `max_unwritten_bytes` already wait in host memory for the disk.
        """
        exports = []
        for prefix in sorted(prefixes, key=lambda prefix: -prefix.since):  # The latest matter most, if time runs out.
            has_room = sum(nbytes for _, nbytes in self._unwritten.values()) < max_unwritten_bytes
            is_wanted = has_room and prefix.caller.allows_disk and len(prefix.text) >= MIN_TOKENS
            exports.append(exported := asyncio.Event())
            task = self._tasks.start(self._save(prefix, exported, is_wanted=is_wanted))
            if is_wanted:
                self._unwritten[prefix] = task, prefix.kv_cache.nbytes
        for exported in exports:
            await exported.wait()

    async def load(
        self, caller: Caller, prefix: PrefixHashes, in_memory: Callable[[], int], on_loaded: Callable[[CachedPrefix], None]
    ) -> None:
        """Load the best match if it is longer than `in_memory`, and give it to `on_loaded`, even after a cancellation."""
        await asyncio.shield(self._tasks.start(self._load(caller, prefix, in_memory, on_loaded)))

    def expire(self, now: float) -> None:
        """Start deleting old entries, unless that was done lately."""
        if now - self._expired_at >= EXPIRY_INTERVAL_SECONDS:
            self._expired_at = now
            self._tasks.start(asyncio.to_thread(self._store.expire))

    async def close(self) -> None:
        """Wait for what is being written or loaded, but at most FLUSH_SECONDS."""
        if self._tasks and (late := (await asyncio.wait(self._tasks, timeout=FLUSH_SECONDS))[1]):
            log.warning("%d cached prefixes were not written within %.0f s", len(self._unwritten), FLUSH_SECONDS)
            await cancel_all(late)

    def _on_the_way(self, caller: Caller, prefix: PrefixHashes) -> list[tuple[int, asyncio.Task[None]]]:
        """Return the match length and the task of each of the caller's unwritten prefixes."""
        return [(each.text.match_length(prefix), task) for each, (task, _) in self._unwritten.items() if each.caller == caller]

    async def _save(self, prefix: CachedPrefix, exported: asyncio.Event, *, is_wanted: bool) -> None:
        export = None
        try:
            if is_wanted:
                export = await self._scheduler.run(partial(self._archive.export, prefix.kv_cache, len(prefix.text)))
            if export is not None:
                exported.set()
                async with self._writing:
                    await self._write(prefix, export)
        except (DsdError, OSError, TimeoutError) as error:
            log.log(logging.DEBUG if self._has_warned else logging.WARNING, "a cached prefix was not saved: %s", error)
            self._has_warned = True
        finally:
            self._unwritten.pop(prefix, None)
            try:
                await self._scheduler.release(export or prefix.kv_cache)
            finally:
                exported.set()

    async def _write(self, prefix: CachedPrefix, export: Export) -> None:
        pending = await asyncio.to_thread(self._store.begin, _hash_of(prefix.caller), prefix.text, export.saved)
        if pending is None:
            return
        nbytes = sum(export.saved.blocks[index].nbytes for index in pending.paths)
        try:
            digests = await self._until_done(partial(export.write, pending.paths), nbytes)
            await asyncio.to_thread(self._store.commit, pending, digests)
        except (DsdError, TimeoutError):
            await asyncio.to_thread(self._store.abort, pending)
            raise
        log.info("saved a prefix of %d tokens to the disk, with %d new bytes", pending.entry.saved.length, nbytes)

    async def _load(
        self, caller: Caller, prefix: PrefixHashes, in_memory: Callable[[], int], on_loaded: Callable[[CachedPrefix], None]
    ) -> None:
        length, writing = max(self._on_the_way(caller, prefix), key=lambda each: each[0], default=(0, None))
        if writing is not None and length > self._store.match(_hash_of(caller), prefix)[1]:
            await asyncio.wait([writing])
        async with self._loading:
            entry, length = self._store.match(_hash_of(caller), prefix)
            if entry is None or not is_worth_loading(length, in_memory(), prefix):
                return
            saved, files = await asyncio.to_thread(self._store.files_of, entry, length)
            try:
                nbytes = sum(file.nbytes for file in files)
                kv_cache: SessionKvCache = await self._until_done(partial(self._archive.read, saved, files), nbytes)
            except (DsdError, TimeoutError) as error:
                log.warning("a cached prefix was not loaded: %s", error)
                if isinstance(error, InvalidWeights):
                    await asyncio.to_thread(self._store.discard, entry)
                return
            text = HashedTokens(entry.text.tokens[: saved.length])
            on_loaded(CachedPrefix(caller, text, kv_cache, asyncio.get_running_loop().time()))
            log.info("loaded a prefix of %d tokens from the disk", saved.length)

    async def _until_done(self, start: Callable[[], Poll[Result]], nbytes: int) -> Result:
        """Start a job on the compute thread, and poll it there. Raises its DsdError, or TimeoutError."""
        poll, pause = await self._scheduler.run(start), FIRST_POLL_SECONDS
        now = asyncio.get_running_loop().time
        deadline = now() + DISK_PATIENCE_SECONDS + nbytes / MIN_DISK_BYTES_PER_SECOND
        while (result := await self._scheduler.run(poll)) is None:
            if now() > deadline:
                raise TimeoutError("the disk does not answer")
            await asyncio.sleep(pause)
            pause = min(2 * pause, MAX_POLL_SECONDS)
        return result


def is_worth_loading(on_disk: int, in_memory: int, prefix: PrefixHashes) -> bool:
    """Return whether to load a match of `on_disk` tokens. A whole one always is: the client may expect it."""
    return on_disk >= in_memory + MIN_TOKENS or in_memory < on_disk == len(prefix)


def _hash_of(caller: Caller) -> str:
    return hashlib.sha256(f"{caller.peer} ".encode() + caller.tag).hexdigest()
